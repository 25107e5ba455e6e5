//! What every command of one run shares: the masters, the way to print, and who we are to workers.

use crate::output;
use efc_client::master::MasterClient;
use efc_client::ring::{RingWatch, ring_of};
use efc_client::wire::Identity;
use efc_common::cli::Output;
use efc_common::id::RingEpoch;
use efc_common::ring::Ring;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_trust::{Trust, TrustArgs};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// What every command that asks a cluster takes.
#[derive(Debug, clap::Args)]
pub(crate) struct Context {
    /// Masters of the cluster; any of them will do
    #[arg(long = "master", env = "EFC_MASTER", value_name = "HOST:PORT,...", global = true)]
    masters: Vec<String>,
    #[command(flatten)]
    pub(crate) trust: TrustArgs,
    /// Format of the answer
    #[arg(short, long, value_enum, default_value = "table", global = true)]
    output: Output,
}

/// The cluster behind the masters.
pub(crate) struct Cluster {
    /// Its masters.
    pub(crate) master: MasterClient,
    /// The worker ring when it was asked.
    pub(crate) ring: Ring,
    /// Who we are to its workers.
    pub(crate) me: Identity,
}

impl Context {
    /// Of a cluster whose masters are known.
    pub(crate) fn of(masters: Vec<String>) -> Context {
        Context { masters, trust: TrustArgs::of_environment(), output: Output::Json }
    }

    /// Mount options separate the masters with `;`, because a comma ends an option there.
    fn addresses(&self) -> Vec<String> {
        let all = self.masters.iter().flat_map(|masters| masters.split([',', ';', ' ']));
        all.filter(|master| !master.is_empty()).map(Into::into).collect()
    }

    /// The masters' client.
    ///
    /// # Errors
    /// [`Kind::Invalid`] when none were given or an address is wrong.
    pub(crate) fn master(&self) -> Result<MasterClient> {
        let masters = self.addresses();
        if masters.is_empty() {
            return Err(Error::new(
                Kind::Invalid,
                "no master is given; write `--master host:port[,host:port]` or set EFC_MASTER",
            ));
        }
        MasterClient::new(masters, &self.trust.load()?)
    }

    /// The masters' client, with the certificate in `pki` in place of the usual one.
    ///
    /// # Errors
    /// As [`Context::master`], and when the certificate is of no use.
    pub(crate) fn master_with(&self, pki: &Path) -> Result<MasterClient> {
        MasterClient::new(self.addresses(), &Trust::load(pki)?)
    }

    /// Whether a person watches the output.
    pub(crate) fn is_interactive(&self) -> bool {
        self.output == Output::Table && std::io::IsTerminal::is_terminal(&std::io::stdout())
    }

    /// Prints `value` as JSON, or the text that `people` makes of it.
    ///
    /// # Errors
    /// When stdout cannot be written.
    pub(crate) fn print<T: Serialize>(&self, value: &T, people: impl FnOnce(&T) -> String) -> Result<()> {
        output::print(self.output, value, people)
    }

    /// The cluster with its ring.
    ///
    /// # Errors
    /// When no master answers.
    pub(crate) async fn cluster(&self) -> Result<Cluster> {
        let master = self.master()?;
        let reply = master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
        let ring = ring_of(&reply);
        let peer = format!("efc:{}", std::process::id());
        let trust = master.trust().clone();
        let me = Identity { cluster: reply.cluster, peer, epoch: reply.epoch, trust };
        Ok(Cluster { master, ring, me })
    }
}

impl Cluster {
    /// Follows the ring as long as `tasks` lives.
    pub(crate) fn watch(&self, tasks: &TaskGroup) -> Arc<RingWatch> {
        RingWatch::start(self.master.clone(), tasks, Some((self.ring.clone(), self.me.cluster.clone())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_are_separated_as_on_a_command_line_or_in_a_mount_option() {
        let addresses = |masters: &[&str]| {
            let masters = masters.iter().map(ToString::to_string).collect();
            Context::of(masters).addresses()
        };
        assert_eq!(addresses(&["a:1,b:2", "c:3"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(addresses(&["a:1;b:2 c:3;"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(addresses(&[""]), [""; 0]);
    }
}
