//! The options and connections shared by all commands that talk to a cluster.

use efc_client::cluster::ClusterView;
use efc_client::master::MasterClient;
use efc_common::cli::{LogArgs, OutputArgs};
use efc_common::{Error, Kind, Result, log};
use efc_source::RunningSource;
use efc_source::cluster::MountCluster;
use efc_source::options::{master_option, split_masters, trust_option};
use efc_source::spec::MountSpec;
use efc_trust::{Trust, TrustArgs};
use serde::Serialize;
use std::path::Path;

/// The options shared by all commands that talk to a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct Context {
    /// Addresses of the cluster's masters; one is enough
    #[arg(long = "master", env = "EFC_MASTER", value_name = "HOST:PORT,...", global = true, display_order = 100)]
    masters: Vec<String>,
    #[command(flatten)]
    pub(crate) trust: TrustArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl Context {
    /// Returns whether the command was given a cluster.
    pub(crate) fn has_masters(&self) -> bool {
        !self.addresses().is_empty()
    }

    /// Returns this context for the cluster of `masters`, unless there are none.
    pub(crate) fn in_cluster(self, masters: Vec<String>) -> Context {
        if masters.is_empty() { self } else { Context { masters, ..self } }
    }

    /// Returns the individual master addresses, by default those of this Pod's Fluid runtime.
    fn addresses(&self) -> Vec<String> {
        let given = if self.masters.is_empty() { efc_k8s::masters_of_pod() } else { self.masters.clone() };
        split_masters(&given.join(","))
    }

    /// Returns a client for the masters.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if no master was given or an address is malformed.
    pub(crate) fn master(&self) -> Result<MasterClient> {
        let masters = self.addresses();
        if masters.is_empty() {
            return Err(Error::new(
                Kind::Invalid,
                "no master was specified; pass `--master host:port[,host:port]` or set EFC_MASTER",
            ));
        }
        MasterClient::new(masters, &self.trust.load()?)
    }

    /// Returns a client for the masters that uses the certificate in `pki` instead of the
    /// configured one.
    ///
    /// # Errors
    /// Fails like [`Context::master`], or if the certificate cannot be loaded.
    pub(crate) fn master_with(&self, pki: &Path) -> Result<MasterClient> {
        MasterClient::new(self.addresses(), &Trust::load(pki)?.without_expiry_warning())
    }

    /// Returns whether `--json` was given.
    pub(crate) fn is_json(&self) -> bool {
        self.output.json
    }

    /// Returns whether human-readable output is going to a terminal.
    pub(crate) fn is_interactive(&self) -> bool {
        !self.output.json && std::io::IsTerminal::is_terminal(&std::io::stdout())
    }

    /// Prints `value` in the chosen format: as JSON, or as the text that `to_text` returns.
    ///
    /// # Errors
    /// Fails if stdout cannot be written.
    pub(crate) fn print<T: Serialize>(&self, value: &T, to_text: impl FnOnce(&T) -> String) -> Result<()> {
        self.output.print(value, to_text)
    }

    /// Starts the sources at `url`, read-only and without a mount. See
    /// [`RunningSource::start_all`].
    pub(crate) async fn start_sources(&self, url: &str, more: &[String]) -> Result<Vec<(String, RunningSource)>> {
        let masters = self.addresses();
        let mut options = vec!["ro".into(), master_option(&masters.join(","))];
        options.extend(trust_option(&self.trust));
        options.extend_from_slice(more);
        let log = LogArgs { log_level: String::new(), log_format: log::Format::Text, log_file: None };
        let spec = MountSpec::new(url, Path::new("/command"), &options, log, &efc_k8s::Fluid)?;
        RunningSource::start_all(&spec, &MountCluster::external(masters, self.trust.load()?)).await
    }

    /// Connects to the masters and fetches the current ring.
    ///
    /// # Errors
    /// Fails if no master responds.
    pub(crate) async fn cluster(&self) -> Result<ClusterView> {
        ClusterView::connect(self.master()?).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_are_split_at_commas_semicolons_and_spaces() {
        let addresses = |masters: &[&str]| {
            let masters = masters.iter().map(ToString::to_string).collect();
            Context { masters, trust: TrustArgs::from_env(), output: OutputArgs { json: true } }.addresses()
        };
        assert_eq!(addresses(&["a:1,b:2", "c:3"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(addresses(&["a:1;b:2 c:3;"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(addresses(&[""]), [""; 0]);
    }
}
