//! Encodes replies as the `fuse_*_out` structures of the kernel's `include/uapi/linux/fuse.h`, in
//! native byte order.
//!
//! Each source of a mount numbers its nodes independently. The [`NodeSpace`] argument converts
//! those numbers to the mount-wide node ids that the kernel sees.

use std::time::Duration;

use super::types::{
    AttrOut, CreateOut, EntryOut, LockOut, LseekOut, NodeAttr, NodeSpace, OpenOut, StatfsOut, WriteOut,
};

/// The size of `fuse_entry_out`.
pub(super) const ENTRY_BYTES: usize = 128;
/// The size of `fuse_dirent` without the name.
pub(super) const DIRENT_BYTES: usize = 24;

/// An output buffer. Fixed-size replies use the stack, and directory pages use a `Vec`.
pub(super) trait Sink {
    fn put(&mut self, bytes: &[u8]);

    fn u32(&mut self, v: u32) {
        self.put(&v.to_ne_bytes());
    }

    fn u64(&mut self, v: u64) {
        self.put(&v.to_ne_bytes());
    }
}

impl Sink for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// A stack buffer for a fixed-size reply. The largest one (CREATE) has 144 bytes.
pub(super) struct StackBuf {
    bytes: [u8; 144],
    len: usize,
}

impl StackBuf {
    pub(super) fn new() -> StackBuf {
        StackBuf { bytes: [0; 144], len: 0 }
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Sink for StackBuf {
    fn put(&mut self, bytes: &[u8]) {
        self.bytes[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }
}

/// Encodes `fuse_attr` (88 bytes).
pub(super) fn attr(out: &mut impl Sink, a: &NodeAttr, space: NodeSpace) {
    for v in [space.node(a.ino), a.size, a.blocks] {
        out.u64(v);
    }
    let times = [a.atime, a.mtime, a.ctime];
    for t in &times {
        out.put(&t.secs.to_ne_bytes());
    }
    for t in &times {
        out.u32(t.nanos);
    }
    // The last word is `flags`. It is zero because EFC uses neither submounts nor DAX.
    for v in [a.mode, a.nlink, a.uid, a.gid, a.rdev, a.blksize, 0] {
        out.u32(v);
    }
}

/// Splits a time to live into seconds and nanoseconds. The kernel clamps very large values.
fn ttl(d: Duration) -> (u64, u32) {
    (d.as_secs(), d.subsec_nanos())
}

/// Encodes `fuse_entry_out`.
pub(super) fn entry(out: &mut impl Sink, e: &EntryOut, space: NodeSpace) {
    let (entry_secs, entry_nanos) = ttl(e.entry_ttl);
    let (attr_secs, attr_nanos) = ttl(e.attr_ttl);
    // The generation is zero, because node ids are never reused.
    for v in [space.node(e.node), 0, entry_secs, attr_secs] {
        out.u64(v);
    }
    out.u32(entry_nanos);
    out.u32(attr_nanos);
    attr(out, &e.attr, space);
}

/// Encodes `fuse_attr_out`.
pub(super) fn attr_out(out: &mut impl Sink, a: &AttrOut, space: NodeSpace) {
    let (secs, nanos) = ttl(a.ttl);
    out.u64(secs);
    out.u32(nanos);
    out.u32(0);
    attr(out, &a.attr, space);
}

/// Encodes `fuse_open_out`.
pub(super) fn open(out: &mut impl Sink, o: &OpenOut) {
    out.u64(o.fh);
    // FOPEN_DIRECT_IO, FOPEN_KEEP_CACHE, FOPEN_NOFLUSH and FOPEN_PASSTHROUGH.
    let flags = [(o.direct, 0), (o.keeps_pages, 1), (o.skips_flush, 5), (o.backing != 0, 7)];
    out.u32(flags.into_iter().map(|(is_set, bit)| u32::from(is_set) << bit).sum());
    out.u32(o.backing);
}

/// Encodes the reply to CREATE: `fuse_entry_out` followed by `fuse_open_out`.
pub(super) fn create(out: &mut impl Sink, c: &CreateOut, space: NodeSpace) {
    entry(out, &c.entry, space);
    open(out, &c.open);
}

/// Encodes `fuse_statfs_out`.
pub(super) fn statfs(out: &mut impl Sink, s: &StatfsOut) {
    for v in [s.blocks, s.blocks_free, s.blocks_available, s.files, s.files_free] {
        out.u64(v);
    }
    for v in [s.block_size, s.name_max, s.fragment_size, 0, 0, 0, 0, 0, 0, 0] {
        out.u32(v);
    }
}

/// Encodes `fuse_lseek_out`.
pub(super) fn lseek(out: &mut impl Sink, l: LseekOut) {
    out.u64(l.0);
}

/// Encodes `fuse_lk_out`.
pub(super) fn lock(out: &mut impl Sink, l: &LockOut) {
    out.u64(l.start);
    out.u64(l.end);
    out.u32(l.kind as u32);
    out.u32(l.pid);
}

/// Encodes `fuse_write_out`.
///
/// On the little-endian machines that EFC supports, these bytes are also the
/// `fuse_copy_file_range_out` that answers COPY_FILE_RANGE_64.
pub(super) fn write(out: &mut impl Sink, w: WriteOut) {
    out.u32(w.0);
    out.u32(0);
}

/// Encodes `fuse_getxattr_out`, which reports the size of a value.
pub(super) fn xattr_size(out: &mut impl Sink, bytes: u32) {
    out.u32(bytes);
    out.u32(0);
}

/// Encodes `fuse_dirent` and the name, padded to a multiple of 8 bytes.
pub(super) fn dirent(out: &mut Vec<u8>, ino: u64, next_offset: u64, mode: u32, name: &[u8]) {
    out.u64(ino);
    out.u64(next_offset);
    out.u32(name.len() as u32);
    // The `d_type` values are the type bits of the mode, shifted down.
    out.u32((mode & libc::S_IFMT) >> 12);
    out.put(name);
    out.resize(out.len().next_multiple_of(8), 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn len(f: impl FnOnce(&mut StackBuf)) -> usize {
        let mut out = StackBuf::new();
        f(&mut out);
        out.as_slice().len()
    }

    #[test]
    fn encoded_sizes_match_the_kernel_header() {
        let space = NodeSpace::default();
        assert_eq!(len(|o| attr(o, &NodeAttr::default(), space)), 88);
        assert_eq!(len(|o| entry(o, &EntryOut::default(), space)), ENTRY_BYTES);
        assert_eq!(len(|o| attr_out(o, &AttrOut::default(), space)), 104);
        assert_eq!(len(|o| open(o, &OpenOut::default())), 16);
        assert_eq!(len(|o| create(o, &CreateOut::default(), space)), 144);
        assert_eq!(len(|o| statfs(o, &StatfsOut::default())), 80);
        assert_eq!(len(|o| lock(o, &LockOut::default())), 24);
    }

    #[test]
    fn nodes_are_numbered_by_source() {
        let word = |f: &dyn Fn(&mut StackBuf), at: usize| {
            let mut out = StackBuf::new();
            f(&mut out);
            u64::from_ne_bytes(out.as_slice()[at..at + 8].try_into().expect("a word"))
        };
        let space = NodeSpace(3);
        let known = EntryOut { node: 7, attr: NodeAttr { ino: 7, ..NodeAttr::default() }, ..EntryOut::default() };
        let node = word(&|o| entry(o, &known, space), 0);
        assert_eq!((NodeSpace::split(node), word(&|o| entry(o, &known, space), 40)), ((space, 7), node));
        assert_eq!(word(&|o| entry(o, &EntryOut::default(), space), 0), 0, "a negative entry has no node");
        assert_eq!(word(&|o| entry(o, &known, NodeSpace::default()), 0), 7);
    }

    #[test]
    fn directory_entries_are_padded_and_typed() {
        let mut out = Vec::new();
        dirent(&mut out, 7, 1, libc::S_IFDIR | 0o755, b"abc");
        assert_eq!(out.len(), DIRENT_BYTES + 8);
        assert_eq!(out[20..24], (libc::DT_DIR as u32).to_ne_bytes());
        assert_eq!(&out[24..], b"abc\0\0\0\0\0");
    }
}
