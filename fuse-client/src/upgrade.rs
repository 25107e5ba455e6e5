//! Another program in the place of a mount process (hot upgrade, decision 0011): what is looked at before the old one leaves.
//!
//! The new program is run with the arguments of the mount and [`PREFLIGHT`] set. Then it mounts nothing: it reads its options, reaches origin and masters, says in one line what it would agree on, and ends. What it cannot
//! do, or would do otherwise than the kernel was told, is refused while the old process serves on.

use crate::journal;
use crate::kernel::INIT_RECORD_FORMAT;
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// Tells a program that it is only to look.
pub const PREFLIGHT: &str = "EFC_PREFLIGHT";
/// For that.
const DEADLINE: Duration = Duration::from_secs(10);

/// What a mount's processes have to agree on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agreed {
    /// Format of the journal.
    pub journal: u32,
    /// Format of the INIT record.
    pub init: u32,
    /// Can it be written to?
    pub read_write: bool,
    /// Does it have leases?
    pub strict: bool,
}

impl Agreed {
    /// As this program does it.
    pub fn new(read_write: bool, strict: bool) -> Agreed {
        Agreed { journal: journal::FORMAT, init: INIT_RECORD_FORMAT, read_write, strict }
    }

    /// Why a program that would agree on `other` cannot take over, for people.
    fn why_not(&self, other: &Agreed) -> &'static str {
        if self.read_write != other.read_write {
            "a mount stays read-only or read-write"
        } else if self.strict != other.strict {
            "a mount keeps or lacks leases (consistency=strict) for as long as it lives"
        } else {
            "the two programs write down its state in different formats"
        }
    }
}

/// What a program says of itself.
#[derive(Debug, Serialize, Deserialize)]
pub struct Preflight {
    /// Its version.
    pub version: String,
    /// What it would agree on.
    pub agreed: Agreed,
}

/// Runs `program` as it would run for this mount, with further `options`, and looks whether it
/// agrees with `ours`.
///
/// # Errors
/// [`Kind::Unsupported`] when it does not, [`Kind::Timeout`] when it does not say; what it said when it cannot run.
pub async fn preflight(program: &Path, options: &[String], ours: &Agreed) -> Result<()> {
    let name = program.display();
    let mut command = tokio::process::Command::new(program);
    command.args(std::env::args_os().skip(1)).env(PREFLIGHT, "1").stdin(Stdio::null());
    options.iter().for_each(|o| {
        command.arg("-o").arg(o);
    });
    let run = command.kill_on_drop(true).output();
    let late = |_| Error::new(Kind::Timeout, format!("{name} did not say within {} s what it is", DEADLINE.as_secs()));
    let out = tokio::time::timeout(DEADLINE, run).await.map_err(late)?;
    let out = out.map_err(|e| Error::from(e).with("program", name.to_string()))?;
    let text = String::from_utf8_lossy(&out.stdout);
    let said = text.lines().last().and_then(|line| serde_json::from_str::<Preflight>(line).ok());
    let Some(said) = said.filter(|_| out.status.success()) else {
        let why = String::from_utf8_lossy(&out.stderr);
        // A wrong option is named first. The last line only points to the help.
        let reason = why.lines().find(|line| line.starts_with("error: ")).or(why.lines().last());
        let text = format!("{name} cannot serve this mount ({}): {}", out.status, reason.unwrap_or("it says nothing"));
        return Err(Error::new(Kind::Unsupported, text));
    };
    if said.agreed == *ours {
        return Ok(());
    }
    let (version, why) = (said.version, ours.why_not(&said.agreed));
    let text = format!("{name} (version {version}) cannot go on with this mount: {why}; unmount and mount instead");
    Err(Error::new(Kind::Unsupported, text))
}
