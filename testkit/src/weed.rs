//! Runs SeaweedFS as a real S3 server. One process contains its master, volume server, filer and S3
//! gateway.
//!
//! SeaweedFS verifies signatures. Unlike S3, it lists `d/x` before `d-x`, so tests that depend on
//! key order use [`crate::moto::Moto`] or [`crate::OssServer`].

use crate::port::Port;
use crate::process::{Guarded, START_TIMEOUT, connects, scratch};
use crate::{S3Target, http, venv};
use anyhow::Result;
use serde_json::json;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// A running SeaweedFS server. It stops on drop.
#[derive(Debug)]
pub struct Weed {
    child: Guarded,
    s3: Port,
    _others: [Port; 7],
    _data: TempDir,
}

impl Weed {
    /// Starts a server that gives full access to the key `efckey` with the secret `efcsecret`.
    /// Startup takes about three seconds.
    ///
    /// # Errors
    /// Fails if SeaweedFS is not installed or does not become ready. The error includes its log.
    pub fn start() -> Result<Weed> {
        let data = scratch("weed")?;
        let target = S3Target::default();
        let identity = json!({"name": "test", "actions": ["Admin", "Read", "Write", "List", "Tagging"],
            "credentials": [{"accessKey": target.key_id, "secretKey": target.secret}]});
        let config = data.path().join("s3.json");
        std::fs::write(&config, json!({"identities": [identity]}).to_string())?;
        let s3 = Port::lease()?;
        let others: [Port; 7] = Port::lease_many()?;
        let [master, master_grpc, volume, volume_grpc, filer, filer_grpc, s3_grpc] =
            others.each_ref().map(Port::number);
        let mut command = Command::new(venv::program("weed")?);
        command.args(["-logtostderr=true", "-v=0", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]);
        command.arg(format!("-dir={}", data.path().display()));
        command.args([format!("-master.port={master}"), format!("-master.port.grpc={master_grpc}")]);
        command.args(["-master.telemetry=false", "-master.volumeSizeLimitMB=1024"]);
        command.args([format!("-volume.port={volume}"), format!("-volume.port.grpc={volume_grpc}")]);
        command.args(["-volume.max=100", "-volume.index=memory"]);
        command.args(["-filer".into(), format!("-filer.port={filer}"), format!("-filer.port.grpc={filer_grpc}")]);
        command.args(["-s3".into(), format!("-s3.port={}", s3.number()), format!("-s3.port.grpc={s3_grpc}")]);
        // Disable the services with fixed ports, which would keep a second server from starting.
        command.args(["-s3.port.iceberg=0", "-s3.port.lance=0"]);
        command.arg(format!("-s3.config={}", config.display()));
        let child = Guarded::spawn("weed", command, data.path())?;
        let mut server = Weed { child, s3, _others: others, _data: data };
        server.wait_ready(volume)?;
        Ok(server)
    }

    /// Returns the server's endpoint, credentials and region.
    pub fn target(&self) -> S3Target {
        S3Target { endpoint: format!("http://127.0.0.1:{}", self.s3.number()), ..S3Target::default() }
    }

    /// Returns the server's pid.
    pub fn pid(&self) -> u32 {
        self.child.pid()
    }

    /// Simulates a crash with SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill_hard();
    }

    /// Waits until an object can be written. An open port is not enough, because the gateway
    /// returns errors until the filer and a volume server have found their master.
    fn wait_ready(&mut self, volume: u16) -> Result<()> {
        let s3 = self.s3.number();
        let target = self.target();
        self.child.wait_until("S3 answered", START_TIMEOUT, || connects(volume) && connects(s3))?;
        self.child.wait_until("an object could be written", START_TIMEOUT, || {
            let done = |response: Result<http::HttpResponse>| response.is_ok_and(|a| a.status < 300);
            let put =
                done(target.request("PUT", "/efc-ready", b"")) && done(target.request("PUT", "/efc-ready/x", b"x"));
            if !put {
                std::thread::sleep(Duration::from_millis(50));
            }
            put && done(target.request("DELETE", "/efc-ready/x", b""))
                && done(target.request("DELETE", "/efc-ready", b""))
        })
    }
}
