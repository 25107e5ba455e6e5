//! Bounds the memory for the listings and other documents that this process is receiving.
//!
//! A pod can name a server of its own, which sends long documents and never ends them. A limit for
//! each document is not enough, because it can ask for any number at once.

use efc_common::fair::{CallerId, FairShare, Portion};
use efc_common::{Error, Kind, Result, Retry};
use std::sync::LazyLock;

/// A page of a listing has about half a megabyte.
static MEMORY: LazyLock<FairShare> = LazyLock::new(|| FairShare::new(128 << 20));

/// Counts the bytes of the documents of one call, until it is dropped.
pub(crate) struct DocumentMemory(Portion);

impl DocumentMemory {
    pub(crate) fn new(caller: CallerId) -> DocumentMemory {
        DocumentMemory(MEMORY.nothing(caller))
    }

    /// Counts `bytes` more.
    ///
    /// # Errors
    /// Returns [`Kind::Exhausted`] if the caller has had its share. A later attempt may succeed.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        if self.0.try_grow(bytes as u64) {
            return Ok(());
        }
        Err(Error::new(Kind::Exhausted, "the store's unfinished answers take too much memory").with_retry(Retry::Later))
    }
}
