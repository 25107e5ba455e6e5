//! The report with which a new mount answers the command that started it.

use efc_common::error::Gist;
use efc_common::{Error, Result};
use serde::{Deserialize, Serialize};

/// The result of starting a mount. It is sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StartupReport {
    /// The mount is serving requests.
    Ready {
        /// The pid of the mount's supervisor, or of the mount process if there is no supervisor.
        pid: u32,
    },
    /// Startup failed, and nothing is mounted.
    Failed {
        /// The exit code, as returned by [`efc_common::Kind::exit_code`].
        code: u8,
        /// The error message.
        message: String,
        /// What programs need to know about the error.
        gist: Gist,
    },
}

impl StartupReport {
    /// Creates the report for an error.
    pub(crate) fn failed(e: &Error) -> StartupReport {
        StartupReport::Failed { code: e.kind().exit_code(), message: e.to_string(), gist: e.gist() }
    }

    /// Returns the error that the report describes, if any.
    pub(crate) fn into_result(self) -> Result<()> {
        match self {
            StartupReport::Ready { .. } => Ok(()),
            StartupReport::Failed { code, message, gist } => Err(Error::from_exit(code, message, gist)),
        }
    }
}
