//! Shows a new mount the NFS exports that are in use, so that it can recognise its own.
//!
//! Only mounts can ask a server, so they compare the exports. A session keeps its mount's export.
//! Until it is open, the leader remembers the export, so that two new mounts see each other.

use super::MasterService;
use super::convert::check_text;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{JoinExportReply, JoinExportRequest};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// How long a mount has to open its session.
const ARRIVAL_TIME: Duration = Duration::from_secs(30);
const ARRIVALS_MAX: usize = 10_000;

/// The exports that have been joined, but have no session yet.
#[derive(Default)]
pub(super) struct Arrivals(Mutex<HashMap<String, Instant>>);

impl Arrivals {
    /// Records that a session with this export is open.
    pub(super) fn end(&self, export: &str) {
        self.0.lock().remove(export);
    }
}

impl MasterService {
    pub(super) fn join(&self, JoinExportRequest { export, compared }: JoinExportRequest) -> Result<JoinExportReply> {
        self.node.require_leader()?;
        check_text("export", &export)?;
        let mut arrivals = self.arrivals.0.lock();
        arrivals.retain(|_, since| since.elapsed() < ARRIVAL_TIME);
        let mut others: BTreeSet<String> = self.node.read(|state| {
            let in_use = state.sessions().values().map(|session| &session.export).chain(arrivals.keys());
            BTreeSet::from_iter(in_use.filter(|other| !other.is_empty())).into_iter().cloned().collect()
        });
        for known in &compared {
            others.remove(known);
        }
        if others.is_empty() {
            if arrivals.len() >= ARRIVALS_MAX {
                return Err(Error::new(Kind::Exhausted, "too many mounts of NFS exports are starting"));
            }
            arrivals.insert(export, Instant::now());
        }
        Ok(JoinExportReply { others: others.into_iter().collect() })
    }
}
