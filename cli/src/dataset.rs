//! Walks the files under a [`DataPath`](crate::data_path::DataPath).
//!
//! A dataset consists of *mounts*, each of which attaches a source at a path. A URL is like a
//! dataset with one mount. Directories of object stores are listed through the workers, so the
//! whole cluster shares one LIST. NAS directories are listed directly at the origin.
//!
//! A walk guarantees the following:
//!
//! - It holds at most [`CONCURRENT_LISTINGS`] listings in memory, plus its output queue.
//! - It reports a path that fails and continues with the rest.
//! - It does not follow symbolic links, so it always terminates.
//! - A mount hides anything that another source has at the same path.

mod origin;
mod walk;

pub(crate) use origin::DatasetSource;
pub(crate) use walk::{DatasetFile, DatasetTree, check_exists, cluster_of, each_file};

/// The maximum number of directories that a walk lists concurrently.
const CONCURRENT_LISTINGS: usize = 8;
