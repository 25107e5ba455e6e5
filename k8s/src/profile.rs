//! Chooses mount options for a StorageClass with a `profile` of training, serving or checkpoint.
//!
//! The controller chooses once, when it creates the volume. It stores the options and the reasons
//! for them in the PersistentVolume, where `kubectl describe pv` shows them.

use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use std::str::FromStr;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The memory that a mount needs for each file known to the kernel (see `memory=` in
/// `docs/guides/sizing.md`).
const NAME_BYTES: u64 = 300;
/// The lower bounds for `memory=` and `staging_size=`, which equal their defaults.
const MEMORY_MIN: u64 = GIB;
const STAGING_MIN: u64 = 10 * GIB;

/// The kind of workload that uses a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Many files, read again in each epoch.
    Training,
    /// A few large files, which each new pod reads once from start to end.
    Serving,
    /// Large files that are written in bursts and rarely read.
    Checkpoint,
}

/// The properties of the volume and cluster on which the options depend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProfileInputs {
    /// The volume's quota in bytes, or 0 if unknown.
    pub(crate) size: u64,
    /// The larger of the volume's current file count and its file quota, or 0 if unknown.
    pub(crate) files: u64,
    /// The number of live workers.
    pub(crate) workers: u64,
    /// The total cache capacity of those workers, in bytes.
    pub(crate) cache: u64,
    /// The memory limit for all processes of a mount combined, in bytes, or 0 if unknown.
    pub(crate) memory_limit: u64,
}

/// Mount options, and the reasons for them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) options: String,
    pub(crate) reasons: String,
}

impl FromStr for Profile {
    type Err = Error;

    fn from_str(name: &str) -> Result<Profile> {
        Ok(match name {
            "training" => Profile::Training,
            "serving" => Profile::Serving,
            "checkpoint" => Profile::Checkpoint,
            _ => {
                let text = format!("profile `{name}` is unknown; use training, serving or checkpoint");
                return Err(Error::new(Kind::Invalid, text));
            }
        })
    }
}

impl Profile {
    pub(crate) fn choose(self, facts: &ProfileInputs) -> Choice {
        // The limit also covers the supervisor process and the crash recovery journal, which is in
        // shared memory. Leave half of the limit for those two.
        let memory_max = (facts.memory_limit / 2).max(MEMORY_MIN);
        let (options, reasons) = match self {
            Profile::Training => {
                let names = facts.files * NAME_BYTES;
                // Volumes of one source share a mount only if their options are identical. Rounding
                // to a power of two makes that likely.
                let memory = (MEMORY_MIN / 2 + names).next_power_of_two().clamp(MEMORY_MIN, memory_max);
                let of_files = match facts.files {
                    0 => "the number of files is unknown".to_string(),
                    files if MEMORY_MIN / 2 + names > memory => {
                        format!("{files} files do not all fit there: raise mounts.memoryLimit")
                    }
                    files => format!("it holds the names of {files} files"),
                };
                (format!("memory={}", mib(memory)), format!("memory={}: {of_files}", mib(memory)))
            }
            Profile::Serving => {
                let memory = mib(memory_max);
                let options = format!("readahead=128MiB,memory={memory}");
                (
                    options,
                    format!(
                        "readahead=128MiB: a model is read by one stream, and object stores have high latency; \
                         memory={memory}: enough for several such streams"
                    ),
                )
            }
            Profile::Checkpoint => {
                let on_a_node = facts.cache / facts.workers.max(1);
                let most = if facts.size == 0 { u64::MAX } else { facts.size.max(STAGING_MIN) };
                let staging = mib(on_a_node.clamp(STAGING_MIN, most));
                let memory = mib(memory_max);
                let options = format!("staging_size={staging},memory={memory}");
                (
                    options,
                    format!(
                        "staging_size={staging}: the smaller of a node's cache and the volume's size, but at \
                         least {}; memory={memory}: buffers the parts of large files during upload",
                        mib(STAGING_MIN)
                    ),
                )
            }
        };
        Choice { options, reasons: format!("{reasons}; {}", cached(facts)) }
    }
}

fn mib(bytes: u64) -> String {
    format!("{}MiB", bytes / MIB)
}

fn cached(facts: &ProfileInputs) -> String {
    let cache = format!("the cache of {} workers has {}", facts.workers, show_bytes(facts.cache));
    match facts.size {
        0 => cache,
        size if size <= facts.cache => format!("{cache}, enough for all of the volume"),
        size => format!("{cache} and the volume {}: the excess is read from the store each time", show_bytes(size)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTS: ProfileInputs =
        ProfileInputs { size: 100 * GIB, files: 0, workers: 4, cache: 400 * GIB, memory_limit: 8 * GIB };

    #[test]
    fn training_has_memory_for_the_names_of_its_files() {
        let choose = |files| Profile::Training.choose(&ProfileInputs { files, ..FACTS });
        assert_eq!(choose(0).options, "memory=1024MiB");
        assert_eq!(choose(4_000_000).options, "memory=2048MiB");
        assert!(choose(4_000_000).reasons.contains("names of 4000000 files"));
        let many = choose(100_000_000);
        assert_eq!(many.options, "memory=4096MiB");
        assert!(many.reasons.contains("mounts.memoryLimit"), "{}", many.reasons);
    }

    #[test]
    fn checkpoint_staging_matches_the_cache_size_of_a_node() {
        let choose = |size| Profile::Checkpoint.choose(&ProfileInputs { size, ..FACTS }).options;
        assert_eq!(choose(0), "staging_size=102400MiB,memory=4096MiB");
        assert_eq!(choose(50 * GIB), "staging_size=51200MiB,memory=4096MiB");
        assert_eq!(choose(GIB), "staging_size=10240MiB,memory=4096MiB");
    }

    #[test]
    fn reasons_mention_a_cache_that_is_too_small() {
        let reasons = |size| Profile::Serving.choose(&ProfileInputs { size, ..FACTS }).reasons;
        assert!(reasons(GIB).contains("enough for all"));
        assert!(reasons(1000 * GIB).contains("from the store each time"));
    }
}
