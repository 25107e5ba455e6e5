//! Checks EFC's environment variables. A misspelt one would otherwise be ignored in silence, and a
//! mount without `EFC_MASTER` starts a cluster of its own.

use efc_common::cli::{LogArgs, warn};
use efc_common::spelling::closest;
use std::env;

/// The variables that users set.
pub(crate) const VARIABLES: [&str; 11] = [
    "EFC_AUTHORITY",
    "EFC_EVENTS_TOKEN",
    efc_common::hedge::AFTER_VARIABLE,
    "EFC_INLINE_SOURCES",
    "EFC_INSECURE",
    LogArgs::VARIABLE,
    "EFC_MASTER",
    "EFC_NODE_ID",
    "EFC_PKI",
    "EFC_RUN_DIR",
    "EFC_TOKEN",
];

/// Returns the variable that `name` is a misspelling of.
fn intended_variable(name: &str) -> Option<&'static str> {
    if VARIABLES.contains(&name) {
        return None;
    }
    let known = VARIABLES.iter().filter_map(|variable| variable.strip_prefix("EFC_"));
    closest(name.strip_prefix("EFC_")?, known)
}

/// Warns of misspelt variables.
pub(crate) fn check() {
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if let Some(meant) = intended_variable(&name).filter(|meant| env::var_os(format!("EFC_{meant}")).is_none()) {
            warn(&format!("the variable {name} has no effect; did you mean EFC_{meant}?"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_misses_are_reported() {
        assert_eq!(["EFC_MASTERS", "EFC_LOGLEVEL"].map(intended_variable), [Some("MASTER"), Some("LOG_LEVEL")]);
        // Kubernetes sets the second one for a Service called efc-master.
        for name in ["EFC_MASTER", "EFC_MASTER_PORT", "EFC_BIN", "EFC_SERVER", "MASTER"] {
            assert_eq!(intended_variable(name), None, "{name}");
        }
    }
}
