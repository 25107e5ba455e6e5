//! Runs Azurite, Microsoft's emulator of Azure Blob Storage, and `gcp-storage-emulator`.

use crate::http::{HttpResponse, request};
use crate::port::Port;
use crate::process::{Guarded, scratch};
use crate::venv;
use anyhow::Result;
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use std::process::Command;
use tempfile::TempDir;

/// The account of an Azurite server, and its key.
pub const AZURE_KEY: (&str, &str) = ("efc", "ZWZjc2VjcmV0");

/// A running emulator with the empty bucket or container `bucket`. It stops on drop.
#[derive(Debug)]
pub struct Emulator {
    /// The value for the option `endpoint`.
    pub endpoint: String,
    is_azure: bool,
    _child: Guarded,
    _held: (Port, TempDir),
}

/// Returns a shared access signature for everything in the account [`AZURE_KEY`].
pub fn azure_sas() -> String {
    let (rights, expiry, version) = ("rwdlac", "2999-01-01", "2019-12-12");
    let key = hmac::Key::new(hmac::HMAC_SHA256, &BASE64_STANDARD.decode(AZURE_KEY.1).unwrap_or_default());
    let signature =
        hmac::sign(&key, format!("{}\n{rights}\nb\nsco\n\n{expiry}\n\n\n{version}\n", AZURE_KEY.0).as_bytes());
    let signature = BASE64_STANDARD.encode(signature);
    format!(
        "sv={version}&ss=b&srt=sco&sp={rights}&se={expiry}&sig={}",
        percent_encode(signature.as_bytes(), NON_ALPHANUMERIC)
    )
}

impl Emulator {
    /// Starts Azurite.
    ///
    /// # Errors
    /// Fails if it is not installed or does not become ready. The error includes its log.
    pub fn azure() -> Result<Emulator> {
        let (dir, port) = (scratch("azurite")?, Port::lease()?);
        let mut command = Command::new(venv::tool("azurite-blob")?);
        command.args([
            "--silent",
            "--inMemoryPersistence",
            "--disableTelemetry",
            "--skipApiVersionCheck",
            "--blobPort",
        ]);
        command.arg(port.number().to_string()).env("AZURITE_ACCOUNTS", format!("{}:{}", AZURE_KEY.0, AZURE_KEY.1));
        let mut child = Guarded::spawn("azurite", command, dir.path())?;
        child.wait_port(port.number())?;
        let endpoint = format!("http://127.0.0.1:{}/{}", port.number(), AZURE_KEY.0);
        request("PUT", &format!("{endpoint}/bucket?restype=container&{}", azure_sas()), b"")?.ok()?;
        Ok(Emulator { endpoint, is_azure: true, _child: child, _held: (port, dir) })
    }

    /// Starts the emulator of Google Cloud Storage. It checks neither credentials nor conditions.
    ///
    /// # Errors
    /// See [`Emulator::azure`].
    pub fn google() -> Result<Emulator> {
        let (dir, port) = (scratch("gcs")?, Port::lease()?);
        let mut command = Command::new(venv::program("python")?);
        // The emulator would serve one request at a time, and save all its metadata after each
        // write.
        let script = "import http.server
from gcp_storage_emulator import __main__ as m, storage as s
s.Storage._write_config_to_file = lambda _: None
http.server.HTTPServer = http.server.ThreadingHTTPServer
http.server.HTTPServer.request_queue_size = 256
m.main()";
        command.args(["-c", script, "start", "-q", "--in-memory", "--default-bucket=bucket", "-H127.0.0.1"]);
        command.arg(format!("--port={}", port.number()));
        let mut child = Guarded::spawn("gcs", command, dir.path())?;
        child.wait_port(port.number())?;
        Ok(Emulator {
            endpoint: format!("http://127.0.0.1:{}", port.number()),
            is_azure: false,
            _child: child,
            _held: (port, dir),
        })
    }

    /// Sends a request for a blob to Azurite.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn blob(&self, method: &str, key: &[u8], body: &[u8]) -> Result<HttpResponse> {
        let url = format!("{}{}?{}", self.endpoint, crate::target::object_path("bucket", key), azure_sas());
        crate::http::request_with(method, &url, &[("x-ms-blob-type", "BlockBlob")], body)
    }

    /// Stores an object.
    ///
    /// # Errors
    /// Fails unless the emulator confirms it.
    pub fn put(&self, key: &[u8], body: &[u8]) -> Result<()> {
        if self.is_azure {
            return self.blob("PUT", key, body)?.ok().map(drop);
        }
        // The emulator's simple upload fails for an empty object, and its forms must be ASCII.
        let name = String::from_iter(str::from_utf8(key)?.encode_utf16().map(|unit| format!("\\u{unit:04x}")));
        let name = format!(r#"{{"name": "{name}"}}"#);
        let head = format!(
            "--efc\r\ncontent-type: application/json\r\n\r\n{name}\r\n--efc\r\ncontent-transfer-encoding: base64\r\n\r\n"
        );
        let form = format!("{head}{}\r\n--efc--", BASE64_STANDARD.encode(body));
        let url = format!("{}/upload/storage/v1/b/bucket/o?uploadType=multipart", self.endpoint);
        crate::http::request_with(
            "POST",
            &url,
            &[("content-type", "multipart/related; boundary=efc")],
            form.as_bytes(),
        )?
        .ok()
        .map(drop)
    }
}
