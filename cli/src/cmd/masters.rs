//! `efc masters`: lists, adds and removes the members of the masters' Raft group, and rebuilds it.

use super::status::{self, MasterRow, masters_table};
use crate::context::Context;
use clap::{Args, Subcommand};
use efc_client::master::MasterClient;
use efc_common::{Error, Kind, Result};
use efc_proto::control::StatusReply;
use futures::future::join_all;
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
    /// Rebuild the group from a survivor, after a majority of the masters has lost its disks.
    #[command(after_help = "The survivor with the newest data becomes the leader, and the other masters join it \
            again. Changes that had not reached it are lost.\n\nExample: efc masters rebuild")]
    Rebuild {
        /// Count masters that do not answer as lost. If they are only cut off, the cluster then has
        /// two leaders, so make sure that they are switched off
        #[arg(long)]
        assume_lost: bool,
    },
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

/// Returns the address of the master that has the newest data.
async fn survivor(master: &MasterClient) -> Result<String> {
    let ask_all = async || {
        let answers = master.addrs().into_iter().map(async |addr| Some((master.status_of(&addr).await.ok()?, addr)));
        join_all(answers).await.into_iter().flatten()
    };
    // The first answers name the masters that the command line does not.
    let _ = ask_all().await;
    let with_data = ask_all().await.filter(|(status, _)| !status.cluster.is_empty());
    let newest = with_data.max_by_key(|(status, _)| (status.applied, status.last_log));
    let text = "none of these masters has data; name every master in --master, because an empty one may not know \
        the others. Only if all disks are lost, start the masters anew and run `efc restore`";
    newest
        .map(|(_, addr)| addr)
        .ok_or_else(|| Error::new(Kind::Unavailable, text).with("masters", master.addrs().join(",")))
}

pub(crate) async fn run(context: &Context, args: MastersArgs) -> Result<()> {
    let master = context.master()?;
    let group: StatusReply = match args.action {
        None => master.status().await?,
        Some(Action::Add(a)) => master.add_master(a.id, &a.addr).await?,
        Some(Action::Rebuild { assume_lost }) => master.rebuild_at(&survivor(&master).await?, assume_lost).await?,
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
