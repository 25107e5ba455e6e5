//! Checks the logs of an end-to-end test. Any WARN or ERROR line that the test does not expect
//! fails the test.

use anyhow::{Result, ensure};
use std::path::Path;

/// The maximum number of log lines to include in an error.
const SHOWN: usize = 10;

/// Checks that [`unexpected`] finds no lines. A timeout is expected if the NFS server has logged
/// that it dropped a call.
///
/// # Errors
/// The error contains the number of unexpected lines and the first few of them.
pub fn check(dir: &Path, expected: &[&str]) -> Result<()> {
    let mut expected = expected.to_vec();
    // That can happen in any test in which one client removes a file that another one uses.
    if efc_testkit::ganesha::has_dropped_a_call() {
        expected.push("did not answer within");
    }
    let found = unexpected(dir, &expected);
    ensure!(
        found.is_empty(),
        "{} unexpected lines in logs:\n{}",
        found.len(),
        found[..found.len().min(SHOWN)].join("\n")
    );
    Ok(())
}

/// Returns the WARN and ERROR lines that contain none of `expected`, from all `.log` files under
/// `dir`.
pub fn unexpected(dir: &Path, expected: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    let Ok(entries) = std::fs::read_dir(dir) else { return found };
    for entry in entries.flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(unexpected(&path, expected));
        } else if path.extension().is_some_and(|e| e == "log") {
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            // Tests give the same options to all kinds of source, and mount prefixes that are new.
            // A summary of folded warnings follows lines that are checked themselves.
            let expected = [expected, &["efc_source::review: ", "efc_common::log::fold: "]].concat();
            let bad =
                |l: &&str| (l.contains(" WARN ") || l.contains(" ERROR ")) && !expected.iter().any(|e| l.contains(e));
            found.extend(text.lines().filter(bad).map(|l| format!("{}: {l}", path.display())));
        }
    }
    found
}
