//! Snapshots, which are named and immutable versions of a source (decision 0043).
//!
//! A snapshot holds no file data. Its [`Index`] is a tree of sorted pages that lists every file
//! with its version, and the hash of the top page is the snapshot's *digest*. The pages lie in
//! *packs*, which an [`IndexStore`] keeps beside a [`Manifest`] for each name.
//!
//! A [`SnapshotBuilder`] lists the source (`scan`), sorts the result on disk (`sort`) and cuts it
//! into pages (`writer`). A [`SnapshotBackend`] then shows the index like any other origin.
//! It records `checksums` too, by which `stand_in` knows a file again whose version has changed.
//! `docs/reference/formats.md` describes the bytes.

mod backend;
mod build;
mod checksums;
mod diff;
mod index;
mod manifest;
mod open;
mod page;
mod scan;
mod sort;
mod split;
mod stand_in;
mod store;
#[cfg(test)]
mod tests;
mod writer;

pub use backend::SnapshotBackend;
pub use build::{BuildProgress, SnapshotBuilder};
pub use checksums::Checksums;
pub use diff::{Difference, diff};
pub use index::Index;
pub use manifest::Manifest;
pub use open::{index_store, open_index, open_tree};
pub use page::{BLOCK_BYTES, IndexEntry, Totals};
pub use store::IndexStore;

use efc_common::{Error, Kind};

/// Returns the error for an index that cannot be believed.
fn damaged(what: &str) -> Error {
    let text = format!("the snapshot's index is damaged: {what}; make a new one with `efc snapshot create --full`");
    Error::new(Kind::Corrupt, text)
}
