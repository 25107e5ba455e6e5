//! Keeps a file of a snapshot readable when its version is gone but its content is not (decision
//! 0043).

use crate::errors::gone;
use crate::inodes::Inode;
use crate::read::Reader;
use crate::read::source::DataSource;
use efc_backend::ByteStream;
use efc_client::peers::FileRef;
use efc_common::Result;
use efc_common::block::BLOCK_BYTES;
use efc_common::id::ContentId;
use efc_common::node::Node;
use futures::{StreamExt, stream};
use std::sync::Arc;

const CONCURRENT_BLOCKS: usize = 4;

/// Gives `inode` the origin's current version, if that is proven to have the same content. The file
/// keeps the attributes that the snapshot has recorded.
///
/// # Errors
/// Returns [`efc_common::Kind::Stale`] if there is no such proof, or the origin's error.
pub(super) async fn renew(source: &DataSource, reader: &Arc<Reader>, inode: &Inode) -> Result<()> {
    let mut path = Vec::new();
    for name in inode.names_from_root() {
        path.push(b'/');
        path.extend_from_slice(&name);
    }
    // Through the workers, the origin sends the file once for all proofs and the reads after them.
    let content = |Node { locator, version, attr }| {
        let content = ContentId::new(source.id(), &locator, &version, attr.size);
        blocks(reader.clone(), FileRef { content, version, ..source.file(inode) })
    };
    let old = inode.current().node();
    let version = source.stand_in(&path, &old, &content).await?;
    if version == old.version {
        // The origin has just refused that one.
        return gone();
    }
    inode.set_version(version);
    Ok(())
}

fn blocks(reader: Arc<Reader>, file: FileRef) -> ByteStream {
    let starts = (0..file.size).step_by(BLOCK_BYTES as usize);
    let read = move |start: u64| {
        let reader = reader.clone();
        let file = file.clone();
        async move { reader.copy(&file, start..file.size.min(start + u64::from(BLOCK_BYTES))).await }
    };
    stream::iter(starts).map(read).buffered(CONCURRENT_BLOCKS).boxed()
}
