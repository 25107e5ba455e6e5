//! Computes the metadata of an EROFS image from the index of a snapshot, one block at a time.
//!
//! Every address follows from an entry's position in the index, so nothing is built in advance:
//!
//! ```text
//! superblock    1 block
//! inodes        64 bytes for each entry, in the order of their ranks, after one unused slot
//! directories   1 block for each entry; a directory starts at that of its first child
//! data          the entries laid end to end; an empty directory lives here too
//! ```
//!
//! All directory blocks hold the same number of names, which the snapshot's longest name decides.
//! The format is that of Linux's `fs/erofs/erofs_fs.h`, without any optional feature.

use crate::attr::{Ownership, type_bits};
use bytes::BufMut;
use efc_catalog::snapshot::{BLOCK_BYTES, Index, IndexEntry};
use efc_common::node::FileKind;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;

const MAGIC: u32 = 0xE0F5_E1E2;
const SUPERBLOCK_AT: usize = 1024;
/// The `i_format` of an extended inode whose data lies in consecutive blocks.
const EXTENDED_AND_FLAT: u16 = 1;
const INODE_BYTES: u64 = 64;
const INODES_PER_BLOCK: u64 = BLOCK_BYTES / INODE_BYTES;
const DIRENT_BYTES: u64 = 12;
const NAME_BYTES_MAX: u32 = 255;

/// The places of the parts of one image. All numbers are blocks.
pub(crate) struct Layout {
    pub(crate) index: Arc<Index>,
    ownership: Ownership,
    names_per_block: u64,
    directories: u64,
    pub(crate) data: u64,
    pub(crate) end: u64,
}

/// Returns the number of the inode with this rank, which is its offset in units of 32 bytes.
fn nid(entry: &IndexEntry) -> u64 {
    (entry.before.entries + 1) * INODE_BYTES / 32
}

fn file_type(kind: FileKind) -> u8 {
    match kind {
        FileKind::File => 1,
        FileKind::Directory => 2,
        FileKind::CharDevice => 3,
        FileKind::BlockDevice => 4,
        FileKind::Fifo => 5,
        FileKind::Socket => 6,
        FileKind::Symlink => 7,
    }
}

impl Layout {
    /// Fails with [`Kind::Unsupported`] if EROFS cannot hold the snapshot.
    pub(crate) fn new(index: Arc<Index>, ownership: Ownership) -> Result<Layout> {
        let totals = index.totals();
        let directories = 2 + totals.entries / INODES_PER_BLOCK;
        let data = directories.saturating_add(totals.entries);
        let end = data.saturating_add(totals.blocks);
        let refuse = |what: String| Err(Error::new(Kind::Unsupported, format!("{what}; mount it without -o erofs")));
        if totals.name_bytes_max > NAME_BYTES_MAX {
            return refuse(format!("the snapshot has a name of {} bytes, and EROFS allows 255", totals.name_bytes_max));
        }
        if end > u32::MAX.into() {
            return refuse(format!(
                "the snapshot needs {}, and EROFS holds 16 TiB",
                show_bytes(end.saturating_mul(BLOCK_BYTES))
            ));
        }
        let names_per_block = BLOCK_BYTES / (DIRENT_BYTES + u64::from(totals.name_bytes_max.max(2)));
        Ok(Layout { index, ownership, names_per_block, directories, data, end })
    }

    /// Returns a block before [`Layout::data`], without its trailing zeros.
    pub(crate) async fn metadata(&self, block: u64) -> Result<Vec<u8>> {
        if block == 0 {
            return Ok(self.superblock());
        }
        if block < self.directories {
            let slots = (block - 1) * INODES_PER_BLOCK..block * INODES_PER_BLOCK;
            let entries = self.index.entries(slots.start.saturating_sub(1)..slots.end - 1).await?;
            let unused = vec![0; if block == 1 { INODE_BYTES as usize } else { 0 }];
            return Ok([unused, try_join_all(entries.iter().map(|entry| self.inode(entry))).await?.concat()].concat());
        }
        let rank = block - self.directories;
        let Some(child) = self.index.entries(rank..rank + 1).await?.pop() else {
            return Ok(Vec::new());
        };
        if rank == 0 {
            return Ok(Vec::new());
        }
        let dir = self.index.directory(child.dir()).await?;
        let children = self.index.children(child.dir(), b"").await?;
        self.directory(&dir, children.clone(), rank.saturating_sub(children.start)).await
    }

    fn superblock(&self) -> Vec<u8> {
        let mut out = vec![0; SUPERBLOCK_AT];
        let manifest = self.index.manifest();
        out.put_u32_le(MAGIC);
        // There is no checksum, and no compatible feature.
        out.put_bytes(0, 8);
        out.extend([BLOCK_BYTES.ilog2() as u8, 0]);
        // The top directory has the second slot, because programs skip an inode number of 0.
        out.put_u16_le((INODE_BYTES / 32) as u16);
        out.put_u64_le(self.index.totals().entries);
        out.put_u64_le(manifest.created_ms / 1000);
        // The nanoseconds, the size, and the first blocks of the inodes and of extended attributes.
        for field in [0, self.end as u32, 1, 0] {
            out.put_u32_le(field);
        }
        out
    }

    async fn inode(&self, entry: &IndexEntry) -> Result<Vec<u8>> {
        let attr = &entry.node.attr;
        let own = &self.ownership;
        let own_block = self.data + entry.before.blocks;
        let (size, address) = match attr.kind {
            FileKind::File => (attr.size, if attr.size == 0 { 0 } else { own_block }),
            FileKind::Symlink => (entry.target.len() as u64, own_block),
            FileKind::Directory => {
                let children = self.index.children(&entry.path(), b"").await?;
                let blocks = (children.end.saturating_sub(children.start) + 2).div_ceil(self.names_per_block);
                (blocks * BLOCK_BYTES, if children.is_empty() { own_block } else { self.directories + children.start })
            }
            _ => (0, attr.rdev.into()),
        };
        let mut out = Vec::with_capacity(INODE_BYTES as usize);
        let mode = (type_bits(attr.kind) | own.permissions(attr)) as u16;
        for field in [EXTENDED_AND_FLAT, 0, mode, 0] {
            out.put_u16_le(field);
        }
        out.put_u64_le(size);
        for field in [address as u32, nid(entry) as u32, own.uid(attr), own.gid(attr)] {
            out.put_u32_le(field);
        }
        out.put_i64_le(attr.mtime.secs);
        out.put_u32_le(attr.mtime.nanos);
        // One link tells `find` that a directory's subdirectories are not counted.
        out.put_u32_le(1);
        out.resize(INODE_BYTES as usize, 0);
        Ok(out)
    }

    /// Returns the block `number` of `dir`, whose entries have the ranks `children`.
    pub(crate) async fn directory(&self, dir: &IndexEntry, children: Range<u64>, number: u64) -> Result<Vec<u8>> {
        // The kernel searches by bisection, so `.` and `..` must stand where they sort.
        let path = dir.path();
        let parent = self.index.directory(dir.dir()).await?;
        let mut dots = [(0, &b"."[..], dir), (1, b"..", &parent)];
        for (at, name, _) in &mut dots {
            *at += self.index.children(&path, name).await?.start;
        }
        let start = children.start + number * self.names_per_block;
        let places = start..(start + self.names_per_block).min(children.end + 2);
        let rank = |place: u64| place - dots.iter().filter(|(at, ..)| *at < place).count() as u64;
        let entries = self.index.entries(rank(places.start)..rank(places.end)).await?;
        let mut all = Vec::from_iter(entries.iter().map(|entry| (entry.name(), entry)));
        all.extend(dots.iter().filter(|(at, ..)| places.contains(at)).map(|(_, name, entry)| ((*name).into(), *entry)));
        all.sort_by(|a, b| a.0.cmp(&b.0));
        let mut out = Vec::new();
        let mut names = Vec::new();
        for (name, entry) in &all {
            out.put_u64_le(nid(entry));
            out.put_u16_le((all.len() * DIRENT_BYTES as usize + names.len()) as u16);
            out.extend([file_type(entry.node.attr.kind), 0]);
            names.extend_from_slice(name);
        }
        Ok([out, names].concat())
    }
}
