//! The names that EFC uses for itself at an origin.
//!
//! Any directory can be the top of somebody's source, so they are hidden at every depth. Other
//! names that begin alike, such as `.efcrc`, belong to users.

use crate::node::HIDDEN_PREFIX;

/// The directory of a bucket that holds the journals of mounts.
pub const JOURNAL_DIR: &str = ".efc";
/// The directory that holds the indexes of snapshots.
pub const INDEX_DIR: &str = ".efc-index";
/// Starts the name of a recorded trace.
pub const TRACE_PREFIX: &str = ".efc-trace-";
/// Marks a directory as a mirror, and names its owner. If it is empty, anybody may claim it.
pub const OWNER_FILE: &[u8] = b".efc-mirror";
/// Starts the name of a copy that `efc sync` has not completed. 16 hexadecimal digits follow.
pub const SYNC_PREFIX: &str = ".efc-sync-";

/// Has the attributes of its directory for a moment, so that a bucket's history keeps them.
pub const DIRECTORY_RECORD: &[u8] = b".efc-removed-directory";

/// Returns whether no mount, gateway, snapshot or copy may show `name`.
pub fn is_own_name(name: &[u8]) -> bool {
    // In a bucket, a name with this suffix stands for the same key.
    let name = name.strip_suffix(b"%efc-file").unwrap_or(name);
    [JOURNAL_DIR.as_bytes(), INDEX_DIR.as_bytes(), OWNER_FILE].contains(&name)
        || name.starts_with(HIDDEN_PREFIX)
        || is_disposable(name)
}

/// Returns whether `name` is a file of EFC's that is worthless once its directory is removed.
pub fn is_disposable(name: &[u8]) -> bool {
    name.starts_with(TRACE_PREFIX.as_bytes()) || is_sync_draft(name) || name == DIRECTORY_RECORD
}

/// Returns whether `name` is that of a copy that `efc sync` has not completed.
pub fn is_sync_draft(name: &[u8]) -> bool {
    name.strip_prefix(SYNC_PREFIX.as_bytes()).is_some_and(|id| id.len() == 16 && id.iter().all(u8::is_ascii_hexdigit))
}

/// Returns the name from which the conflict file `name` was made, which may have been shortened.
pub fn original_of_conflict(name: &[u8]) -> Option<&[u8]> {
    let position = |mark: &[u8]| name.windows(mark.len()).position(|bytes| bytes == mark);
    position(b".efc-conflict-").or_else(|| position(b".efc-unordered-")).map(|end| &name[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_belong_to_users() {
        for name in [".efc", ".efc-index", ".efc-mirror%efc-file", ".efc-trace-a", ".efc-sync-0123456789abcdef"] {
            assert!(is_own_name(name.as_bytes()), "{name}");
        }
        for name in [".efcrc", ".efc.toml", ".efc-indexes", ".efc-sync-notes", "a.efc", "a.efc-conflict-h-1-2"] {
            assert!(!is_own_name(name.as_bytes()), "{name}");
        }
    }
}
