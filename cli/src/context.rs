//! The options and connections shared by all commands that talk to a cluster.

use crate::output;
use efc_backend::object::options_from_env;
use efc_client::cluster::ClusterView;
use efc_client::master::MasterClient;
use efc_common::cli::{LogArgs, Output};
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result, log};
use efc_source::RunningSource;
use efc_source::cluster::MountCluster;
use efc_source::options::{MountOptions, escaped};
use efc_source::spec::MountSpec;
use efc_trust::{Trust, TrustArgs};
use serde::Serialize;
use std::path::Path;

/// The options shared by all commands that talk to a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct Context {
    /// Addresses of the cluster's masters; one is enough
    #[arg(long = "master", env = "EFC_MASTER", value_name = "HOST:PORT,...", global = true)]
    masters: Vec<String>,
    #[command(flatten)]
    pub(crate) trust: TrustArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table", global = true)]
    output: Output,
}

/// The options for a source that a command names by its URL.
#[derive(Debug, clap::Args)]
pub(crate) struct StoreArgs {
    /// An option of the source (see `efc mount --help`); may be repeated
    #[arg(short = 'O', long = "option", value_name = "KEY=VALUE")]
    options: Vec<String>,
    /// Where a bucket's credentials are: env, dir:/path, role[:NAME], oidc or anonymous
    #[arg(long, value_name = "REF")]
    secret: Option<String>,
}

impl StoreArgs {
    pub(crate) fn new(options: Vec<String>, secret: Option<String>) -> StoreArgs {
        StoreArgs { options, secret }
    }

    pub(crate) fn parse(&self) -> Result<MountOptions> {
        let secret = self.secret.iter().map(|secret| format!("secret={secret}"));
        MountOptions::parse(&Vec::from_iter(self.options.iter().cloned().chain(secret)), (0, 0))
    }

    /// Returns the source at `url`, with these options and those of the environment.
    pub(crate) fn source(&self, url: &str) -> Result<SourceSpec> {
        let mut options = self.parse()?;
        options.source.extend(options_from_env(url, &options.source)?);
        SourceSpec::parse(url, options.source, options.secret)
    }
}

impl Context {
    /// Returns whether the command was given a cluster.
    pub(crate) fn has_masters(&self) -> bool {
        !self.addresses().is_empty()
    }

    /// Returns the individual master addresses, by default those of this Pod's Fluid runtime. Also
    /// splits at `;`, which mount options use because a comma would end the option.
    fn addresses(&self) -> Vec<String> {
        let given = if self.masters.is_empty() { efc_k8s::masters_of_pod() } else { self.masters.clone() };
        let all = given.iter().flat_map(|masters| masters.split([',', ';', ' ']));
        all.filter(|master| !master.is_empty()).map(Into::into).collect()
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

    /// Returns whether `-o json` was given.
    pub(crate) fn is_json(&self) -> bool {
        self.output == Output::Json
    }

    /// Returns whether human-readable output is going to a terminal.
    pub(crate) fn is_interactive(&self) -> bool {
        self.output == Output::Table && std::io::IsTerminal::is_terminal(&std::io::stdout())
    }

    /// Prints `value` in the chosen format: as JSON, or as the text that `to_text` returns.
    ///
    /// # Errors
    /// Fails if stdout cannot be written.
    pub(crate) fn print<T: Serialize>(&self, value: &T, to_text: impl FnOnce(&T) -> String) -> Result<()> {
        output::print(self.output, value, to_text)
    }

    /// Starts the sources of a dataset, read-only and without a mount. See
    /// [`RunningSource::start_all`].
    pub(crate) async fn start_sources(&self, url: &str) -> Result<Vec<(String, RunningSource)>> {
        let (masters, TrustArgs { pki, insecure, .. }) = (self.addresses(), &self.trust);
        let mut options = vec!["ro".into(), format!("master={}", masters.join(";"))];
        options.extend(pki.iter().map(|dir| format!("pki={}", escaped(&dir.display().to_string()))));
        options.extend(insecure.then(|| "insecure".into()));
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
            Context { masters, trust: TrustArgs::from_env(), output: Output::Json }.addresses()
        };
        assert_eq!(addresses(&["a:1,b:2", "c:3"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(addresses(&["a:1;b:2 c:3;"]), ["a:1", "b:2", "c:3"]);
        assert_eq!(addresses(&[""]), [""; 0]);
    }
}
