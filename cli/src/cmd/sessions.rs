//! `efc sessions`: lists the clients and what they have mounted.
//!
//! A session is a mount's registration with the masters.

use crate::context::Context;
use crate::output::span;
use crate::table::TextTable;
use efc_common::Result;
use serde::Serialize;

/// The JSON output of `efc sessions`.
#[derive(Debug, Serialize)]
struct SessionsReport {
    /// Open sessions.
    sessions: Vec<SessionRow>,
}

/// The session of one mount.
#[derive(Debug, Serialize)]
struct SessionRow {
    /// The session id.
    session: u64,
    /// A number that increases each time the session is opened or resumed.
    incarnation: u64,
    /// `host:pid:mountpoint`.
    client: String,
    /// Dataset name, or the source URL of a mount without one.
    dataset: String,
    /// Milliseconds since the mount last contacted the masters.
    silent_ms: u64,
}

pub(crate) async fn run(context: &Context) -> Result<()> {
    let mut sessions: Vec<SessionRow> = context.master()?.list_sessions().await?.into_iter().map(session).collect();
    sessions.sort_by_key(|s| s.session);
    context.print(&SessionsReport { sessions }, |r| {
        let mut t = TextTable::new(&["SESSION", "CLIENT", "DATASET", "SILENT"]);
        for s in &r.sessions {
            t.row([s.session.to_string(), s.client.clone(), s.dataset.clone(), span(s.silent_ms)]);
        }
        t.to_string()
    })
}

fn session(s: efc_proto::control::Session) -> SessionRow {
    SessionRow {
        session: s.session,
        incarnation: s.incarnation,
        client: s.client,
        dataset: s.dataset,
        silent_ms: s.silent_ms,
    }
}
