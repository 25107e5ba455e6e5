//! Shows a snapshot as the bytes of one EROFS image (decision 0043).
//!
//! The kernel that mounts the image answers lookups and listings itself. When it reads file data,
//! the image looks that file up and reads it like any other user of the [`Vfs`]. Read-ahead,
//! prefetching and telemetry therefore work as they do for a FUSE mount.

use super::Vfs;
use super::answer::{Answer, Held};
use super::leases::freshness::RequestGuards;
use crate::erofs::Layout;
use crate::waits::Call;
use crate::{Buffers, Caller, ReadAt};
use bytes::Bytes;
use efc_catalog::snapshot::{BLOCK_BYTES, Index};
use efc_common::node::FileKind;
use efc_common::{Error, Kind, Result};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use std::ops::Range;
use std::sync::Arc;

/// The number of files and directories that keep their inode, and with it their read-ahead.
const NODES_MAX: u64 = 4096;
static ZEROS: [u8; BLOCK_BYTES as usize] = [0; _];

/// One lookup of a node, which is undone on drop.
struct Lookup {
    vfs: Vfs,
    node: u64,
    _parent: Option<Arc<Lookup>>,
}

impl Drop for Lookup {
    fn drop(&mut self) {
        self.vfs.forget(self.node, 1);
    }
}

/// The EROFS image of a snapshot.
pub struct Image {
    vfs: Vfs,
    layout: Layout,
    /// By path.
    nodes: Cache<Vec<u8>, Arc<Lookup>>,
}

impl Image {
    /// Returns the image of `index`, which `vfs` must show for as long as the image exists.
    ///
    /// # Errors
    /// Returns [`Kind::Unsupported`] if the snapshot is too large for EROFS, or a name too long.
    pub fn new(vfs: Vfs, index: Arc<Index>) -> Result<Arc<Image>> {
        let layout = Layout::new(index, vfs.shared.meta.ownership.clone())?;
        let nodes = Cache::builder().max_capacity(NODES_MAX).eviction_policy(EvictionPolicy::lru()).build();
        Ok(Arc::new(Image { vfs, layout, nodes }))
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.layout.end * BLOCK_BYTES
    }

    /// Reads consecutive buffers. Only the end of the image makes the result short.
    pub fn read(self: &Arc<Self>, by: &Caller, at: ReadAt) -> Answer<Vec<Bytes>> {
        let image = self.clone();
        let by = *by;
        Answer::later(&self.vfs.shared, Some(Call::new("read", Vfs::ROOT)), |_| async move {
            let mut rest = at.offset..at.offset.saturating_add(at.size.into()).min(image.size());
            let mut buffers = Vec::new();
            while !rest.is_empty() {
                for buffer in image.read_some(&by, rest.clone()).await? {
                    rest.start += buffer.len() as u64;
                    buffers.push(buffer);
                }
            }
            Ok(Held::new(buffers, RequestGuards::none()))
        })
    }

    /// Reads at least the first byte of `range`, and at most to the end of one file or block.
    async fn read_some(&self, by: &Caller, range: Range<u64>) -> Result<Vec<Bytes>> {
        let layout = &self.layout;
        let block = range.start / BLOCK_BYTES;
        let failed = |e: &Error| tracing::warn!(block, error = %e, "cannot read the snapshot's index");
        let inside = (range.start % BLOCK_BYTES) as usize..(range.end - block * BLOCK_BYTES).min(BLOCK_BYTES) as usize;
        let mut bytes = match block.checked_sub(layout.data) {
            None => Box::pin(layout.metadata(block)).await.inspect_err(failed)?,
            Some(of_data) => {
                let entry = layout.index.entry_at(of_data).await.inspect_err(failed)?;
                let attr = &entry.node.attr;
                let start = (layout.data + entry.before.blocks) * BLOCK_BYTES;
                match attr.kind {
                    FileKind::File if range.start - start < attr.size => {
                        return self
                            .read_file(by, &entry.path(), range.start - start..attr.size.min(range.end - start))
                            .await;
                    }
                    FileKind::Directory => {
                        let children = layout.index.children(&entry.path(), b"").await.inspect_err(failed)?;
                        Box::pin(layout.directory(&entry, children, 0)).await.inspect_err(failed)?
                    }
                    FileKind::Symlink => entry.target.to_vec(),
                    _ => return Ok(vec![Bytes::from_static(&ZEROS[inside])]),
                }
            }
        };
        bytes.resize(BLOCK_BYTES as usize, 0);
        Ok(vec![Bytes::from(bytes).slice(inside)])
    }

    async fn read_file(&self, by: &Caller, path: &[u8], range: Range<u64>) -> Result<Vec<Bytes>> {
        let at = ReadAt { offset: range.start, size: (range.end - range.start) as u32, for_cache: true };
        let file = self.look_up(path).await?;
        // The workers may hold a file that the origin refuses to this process.
        self.vfs.open(by, file.node, libc::O_RDONLY).held().await?;
        let buffers = self.vfs.read(by, file.node, 0, at, Buffers).held().await?.value;
        if buffers.iter().map(Bytes::len).sum::<usize>() == at.size as usize {
            return Ok(buffers);
        }
        Err(Error::new(Kind::Io, "a file has another size than its entry in the index")
            .with("path", path.escape_ascii()))
    }

    /// Looks up `path`, starting at the nearest directory that has an inode.
    async fn look_up(&self, path: &[u8]) -> Result<Arc<Lookup>> {
        let mut ends = (1..=path.len()).rev().filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/'));
        let (mut end, mut found) =
            ends.find_map(|end| Some((end, Some(self.nodes.get(&path[..end])?)))).unwrap_or_default();
        let missing =
            || Error::new(Kind::Corrupt, "the snapshot's index lacks a directory").with("path", path.escape_ascii());
        for name in path[end..].split(|byte| *byte == b'/').skip(1) {
            let node = self.vfs.lookup(found.as_ref().map_or(Vfs::ROOT, |dir| dir.node), name).held().await?.value.node;
            if node == 0 {
                return Err(missing());
            }
            let lookup = Arc::new(Lookup { vfs: self.vfs.clone(), node, _parent: found });
            end += 1 + name.len();
            self.nodes.insert(path.get(..end).ok_or_else(missing)?.to_vec(), lookup.clone());
            found = Some(lookup);
        }
        found.ok_or_else(missing)
    }
}
