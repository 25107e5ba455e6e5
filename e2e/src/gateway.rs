//! Runs `efc gateway`.

use crate::cluster::ready_line;
use crate::{READY_TIMEOUT, program};
use anyhow::{Context, Result};
use efc_testkit::http::{HttpResponse, request};
use efc_testkit::{Guarded, scratch};
use std::process::Command;
use tempfile::TempDir;

/// A gateway process on a loopback port.
pub struct Gateway {
    /// The `host:port` of both protocols.
    pub addr: String,
    /// The process.
    pub child: Guarded,
    _dir: TempDir,
}

impl Gateway {
    /// Starts a gateway with further arguments and variables. Without `--keys`, it is anonymous.
    ///
    /// # Errors
    /// Fails with its log if it does not become ready.
    pub fn start(args: &[&str], env: &[(&str, &str)]) -> Result<Gateway> {
        Gateway::start_as(0, args, env)
    }

    /// Like [`Gateway::start`], as the user and the group `id`.
    ///
    /// # Errors
    /// See [`Gateway::start`].
    pub fn start_as(id: u32, args: &[&str], env: &[(&str, &str)]) -> Result<Gateway> {
        let (dir, mut command) = (scratch("gateway")?, Command::new("setpriv"));
        let home = dir.path().display();
        std::os::unix::fs::chown(dir.path(), Some(id), Some(id))?;
        // The kernel forgets the signal for the parent's death when the ids change.
        command.args([&format!("--reuid={id}"), &format!("--regid={id}"), "--clear-groups", "--pdeathsig=keep"]);
        command.arg(program("efc")?);
        command.args(["gateway", "--listen=127.0.0.1:0", "-o", &format!("staging={home}/staging")]).args(args);
        if !args.contains(&"--keys") {
            command.arg("--anonymous");
        }
        command.envs([crate::NO_HEDGES]).envs(env.iter().copied());
        let mut child = Guarded::spawn("gateway", command, dir.path())?;
        let log = child.log_path().to_path_buf();
        child.wait_until("ready", READY_TIMEOUT, || ready_line(&log, "listen").is_some())?;
        let addr = ready_line(&log, "listen").context("ready line")?["listen"].as_str().unwrap_or_default().into();
        Ok(Gateway { addr, child, _dir: dir })
    }

    /// Sends an unsigned request. `target` is the path and the query.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn send(&self, method: &str, target: &str, body: &[u8]) -> Result<HttpResponse> {
        request(method, &format!("http://{}{target}", self.addr), body)
    }
}
