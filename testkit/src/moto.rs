//! Runs moto, an in-memory S3 server. It is slow, but models the S3 API exactly, lists in key order
//! and accepts any key.

use crate::port::Port;
use crate::process::{Guarded, scratch};
use crate::{S3Target, venv};
use anyhow::Result;
use std::process::Command;
use tempfile::TempDir;

/// A running moto server. It stops on drop.
#[derive(Debug)]
pub struct Moto {
    child: Guarded,
    port: Port,
    _dir: TempDir,
}

impl Moto {
    /// Starts a server without buckets. Startup takes about two seconds.
    ///
    /// # Errors
    /// Fails if moto is not installed or does not become ready. The error includes its log.
    pub fn start() -> Result<Moto> {
        let dir = scratch("moto")?;
        let port = Port::lease()?;
        // Call the interpreter directly, because the shebang of `moto_server` breaks if the virtual
        // environment's path is long.
        let mut command = Command::new(venv::program("python")?);
        command.arg(venv::program("moto_server")?).args(["-H", "127.0.0.1", "-p", &port.number().to_string()]);
        let mut child = Guarded::spawn("moto", command, dir.path())?;
        child.wait_port(port.number())?;
        Ok(Moto { child, port, _dir: dir })
    }

    /// Returns the server's endpoint, credentials and region.
    pub fn target(&self) -> S3Target {
        S3Target { endpoint: format!("http://127.0.0.1:{}", self.port.number()), ..S3Target::default() }
    }

    /// Returns the server's pid.
    pub fn pid(&self) -> u32 {
        self.child.pid()
    }
}
