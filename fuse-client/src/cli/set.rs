//! `efc set`, which changes the options of a running mount.

use super::SetArgs;
use crate::control::{self, Request};
use efc_common::source::RATES;
use efc_common::{Error, Kind, Result};
use efc_source::options::{self, MountOptions};
use efc_source::spec::absolute;

/// Validates the options and sends them to the mount process.
pub fn set(args: &SetArgs) -> Result<()> {
    let mountpoint = absolute(&args.report.mountpoint)?;
    // Each argument is a single option, even if it contains commas.
    let options: Vec<String> = args.options.iter().map(|o| options::escaped(o)).collect();
    let options = options::with_absolute_paths(&options)?;
    // Validate locally, so that the exit code reflects the kind of error.
    let parsed = MountOptions::parse(&options, (0, 0))?;
    options::check_live(&options)?;
    if RATES.iter().any(|rate| parsed.source.contains_key(*rate))
        && let Some(shared) = control::shared_with_others(&mountpoint)
    {
        let text = format!(
            "the limit would also hold for the other `subpath=` mounts of this process; mount it again with the \
             limit as an option, or limit them all with `efc set {}`",
            shared.display()
        );
        return Err(Error::new(Kind::Invalid, text));
    }
    control::ask::<serde_json::Value>(&mountpoint, &Request::Set { options })?;
    let done = serde_json::json!({ "mountpoint": mountpoint, "set": args.options });
    args.report.output.print(&done, |_| format!("{}: {}", mountpoint.display(), args.options.join(" ")))
}
