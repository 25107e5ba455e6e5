//! Simulates the Kubernetes service account of a pod, and provides a matching certificate for a
//! fake API server.

use anyhow::Result;
use efc_testkit::scratch;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The directory in which kubelet mounts the service account.
const ACCOUNT_DIR: &str = "/run/secrets/kubernetes.io/serviceaccount";

/// The files of a service account, stored in a temporary directory.
pub struct Account {
    dir: TempDir,
}

impl Account {
    /// The `authorization` header that the pod's requests to the API server carry.
    pub const BEARER: &str = "Bearer of the pod";

    /// Creates the token and certificate files.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn new() -> Result<Account> {
        let dir = scratch("account")?;
        let at = |name: &str| dir.path().join(name);
        for name in ["account", "api"] {
            fs::create_dir(at(name))?;
        }
        let known = Path::new(env!("CARGO_MANIFEST_DIR")).join("../backend/tests/data");
        for (from, to) in
            [("ca.pem", "account/ca.crt"), ("server.pem", "api/tls.crt"), ("server.key.pem", "api/tls.key")]
        {
            fs::copy(known.join(from), at(to))?;
        }
        fs::write(at("account/token"), Account::BEARER.trim_start_matches("Bearer "))?;
        Ok(Account { dir })
    }

    /// Returns the directory that holds the API server's `tls.crt` and `tls.key`.
    pub fn certificate(&self) -> PathBuf {
        self.dir.path().join("api")
    }

    /// Returns the environment in which `efc` uses this account with an API server at
    /// `localhost:port`. Unlike [`Account::pod`], it needs no mount namespace.
    pub fn env(&self, port: u16) -> Vec<(&'static str, String)> {
        vec![
            ("EFC_SERVICE_ACCOUNT_DIR", self.dir.path().join("account").display().to_string()),
            ("KUBERNETES_SERVICE_HOST", "localhost".into()),
            ("KUBERNETES_SERVICE_PORT", port.to_string()),
        ]
    }

    /// Returns a command that runs the shell `script` with the service account mounted as in a pod.
    /// Its environment points to an API server at `localhost:port`.
    pub fn pod(&self, port: u16, script: &str) -> Command {
        let account = self.dir.path().join("account");
        let mount_account = format!(
            "mount -t tmpfs none /run && mkdir -p {ACCOUNT_DIR} && mount --bind {} {ACCOUNT_DIR}",
            account.display()
        );
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &format!("{mount_account} && {script}")]);
        command.env("KUBERNETES_SERVICE_HOST", "localhost").env("KUBERNETES_SERVICE_PORT", port.to_string());
        command
    }
}
