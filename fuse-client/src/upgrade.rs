//! The compatibility check that runs before a hot upgrade replaces a mount process (see
//! docs/design/failover.md).
//!
//! The running process starts the new program with the mount's arguments and with [`PREFLIGHT`]
//! set. In this mode, the program mounts nothing. It parses its options, contacts the origin and
//! the masters, prints its [`MountContract`] in one line of JSON, and exits. If it fails or its
//! contract differs, the upgrade is refused and the old process keeps serving.

use crate::kernel::INIT_RECORD_FORMAT;
use efc_common::{Error, Kind, Result};
use efc_source::options::MountOptions;
use efc_vfs::journal;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// The environment variable that makes a program run the check instead of mounting.
pub const PREFLIGHT: &str = "EFC_PREFLIGHT";
/// How long the check may take.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);

const LEASES_STAY: &str = "a running mount cannot switch leases (consistency=strict) on or off";

/// The settings that must be the same in every process that serves a given mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountContract {
    /// The format version of the journal.
    pub journal: u32,
    /// The format version of the saved FUSE INIT record.
    pub init: u32,
    /// Whether the mount is writable.
    pub read_write: bool,
    /// Whether the mount needs the masters (`consistency=strict`).
    pub strict: bool,
    /// The options `snapshot`, `index` and `erofs`.
    pub snapshot: (Option<String>, Option<String>, bool),
}

impl MountContract {
    /// Returns a contract with this program's format versions.
    pub fn new(options: &MountOptions, read_write: bool, strict: bool) -> MountContract {
        let snapshot = (options.snapshot.clone(), options.index.clone(), options.erofs);
        MountContract { journal: journal::FORMAT, init: INIT_RECORD_FORMAT, read_write, strict, snapshot }
    }

    /// Explains to the user why a program with the contract `other` cannot take over.
    fn mismatch_reason(&self, other: &MountContract) -> &'static str {
        if self.read_write != other.read_write {
            "a mount stays read-only or read-write"
        } else if self.snapshot != other.snapshot {
            "a running mount keeps its options `snapshot`, `index` and `erofs`"
        } else if self.strict != other.strict {
            LEASES_STAY
        } else {
            "the two programs record the mount's state in different formats"
        }
    }
}

/// The report that a program prints in preflight mode.
#[derive(Debug, Serialize, Deserialize)]
pub struct Preflight {
    /// The program's version.
    pub version: String,
    /// The settings with which the program would serve the mount.
    pub agreed: MountContract,
    /// Whether it would take leases. A read-only mount can begin that, but the kernel would go on
    /// sending the locks of one that stops.
    pub has_leases: bool,
}

/// Runs `program` in preflight mode with this mount's arguments plus `options`, and checks that its
/// contract equals `ours`. If this process `has_leases`, it must take them too.
///
/// # Errors
/// Returns [`Kind::Unsupported`] if the program fails or its contract differs, [`Kind::Timeout`] if
/// it takes too long, or the I/O error if it cannot be started.
pub async fn preflight(program: &Path, options: &[String], ours: &MountContract, has_leases: bool) -> Result<()> {
    let name = program.display();
    let mut command = tokio::process::Command::new(program);
    command.args(std::env::args_os().skip(1)).env(PREFLIGHT, "1").stdin(Stdio::null());
    for o in options {
        command.arg("-o").arg(o);
    }
    let run = command.kill_on_drop(true).output();
    let late = |_| {
        Error::new(
            Kind::Timeout,
            format!("{name} did not say within {} s whether it can serve this mount", PREFLIGHT_TIMEOUT.as_secs()),
        )
    };
    let out = tokio::time::timeout(PREFLIGHT_TIMEOUT, run).await.map_err(late)?;
    let out = out.map_err(|e| Error::from(e).with("program", name.to_string()))?;
    let text = String::from_utf8_lossy(&out.stdout);
    let report = text.lines().last().and_then(|line| serde_json::from_str::<Preflight>(line).ok());
    let report = if out.status.success() { report } else { None };
    let Some(report) = report else {
        let why = String::from_utf8_lossy(&out.stderr);
        // For an invalid option, the reason comes first and the last line only refers to `--help`.
        let reason = why.lines().find(|line| line.starts_with("error: ")).or(why.lines().last());
        let text = format!("{name} cannot serve this mount ({}): {}", out.status, reason.unwrap_or("no error output"));
        return Err(Error::new(Kind::Unsupported, text));
    };
    let why = if report.agreed != *ours {
        ours.mismatch_reason(&report.agreed)
    } else if has_leases && !report.has_leases && !ours.strict {
        LEASES_STAY
    } else {
        return Ok(());
    };
    let version = report.version;
    let text = format!("{name} (version {version}) cannot continue with this mount: {why}; unmount and mount instead");
    Err(Error::new(Kind::Unsupported, text))
}
