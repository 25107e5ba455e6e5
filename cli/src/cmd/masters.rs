//! `efc masters`: lists, adds and removes the members of the masters' Raft group.

use super::status::{self, MasterRow, masters_table};
use crate::context::Context;
use clap::{Args, Subcommand};
use efc_common::{Error, Kind, Result};
use efc_proto::control::StatusReply;
use serde::Serialize;

/// Arguments of `efc masters`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  efc masters\n  efc masters add 4 10.0.0.4:7480")]
pub(crate) struct MastersArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add the master running at ADDR as a voter, and wait until it has caught up.
    #[command(after_help = "A master started with `efc master --join` adds itself. Adding it again is \
            harmless.\n\nExample: efc masters add 4 10.0.0.4:7480")]
    Add(AddArgs),
    /// Remove a master from the group; stop its process afterwards.
    #[command(after_help = "Example: efc masters remove 4")]
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The master's node id.
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// The host:port of the master's gRPC service.
    addr: String,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// The master's node id.
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
}

/// The JSON output of `efc masters`.
#[derive(Debug, Serialize)]
struct MastersReport {
    /// Node id of the leader.
    leader: u64,
    /// The members of the group after any change.
    masters: Vec<MasterRow>,
}

pub(crate) async fn run(context: &Context, args: MastersArgs) -> Result<()> {
    let master = context.master()?;
    let group: StatusReply = match args.action {
        None => master.status().await?,
        Some(Action::Add(a)) => master.add_master(a.id, &a.addr).await?,
        Some(Action::Remove(a)) => match master.remove_master(a.id).await {
            Err(e) if e.is(Kind::NotFound) => {
                let what = format!("there is no master {}; `efc masters` lists them", a.id);
                return Err(Error::new(Kind::NotFound, what).caused_by(e));
            }
            other => other?,
        },
    };
    let masters = status::members(&master, &group).await;
    context.print(&MastersReport { leader: group.leader_node, masters }, |r| masters_table(&r.masters))
}
