//! A file for the full-size ("whole") segments of a memory tier. Each segment occupies one 256 KiB
//! folio (a group of pages that the kernel manages as a unit) instead of 64 separate pages.
//!
//! The kernel allocates, accounts and maps a folio about as fast as a single page. Compared with a
//! memfd, writes cost a fifth as much and reads a quarter (decision 0009).
//!
//! The file is divided into slots of one segment each. It is on a private, detached tmpfs with
//! `huge=within_size`. By default, the kernel would create folios of up to 2 MiB there. That would
//! break [the slab's invariant](super::slab) that no folio spans more than one slot. However, the
//! kernel never creates a folio over an existing page or past the end of the file.
//!
//! Segments therefore use only the odd slots, and each even slot starts with a *marker*. A marker
//! is a single page that is appended to the file and never freed. Every aligned range larger than a
//! slot contains a marker, so it cannot become one folio.
//!
//! See `shmem_get_orders_within_size` and `shmem_alloc_and_add_folio` in Linux's `mm/shmem.c`.

use std::fs::File;
use std::io;

use efc_common::block::SEGMENT_BYTES;
use efc_proto::shared::in_whole_file;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};

use super::segment::slot_offset;
use super::slab::punch;

/// The size of a marker, which is one page.
pub(super) const MARKER_BYTES: u64 = 4096;

/// Creates an unnamed file on a private tmpfs that uses large folios. This requires
/// `CAP_SYS_ADMIN`.
pub(super) fn large_folio_file() -> io::Result<File> {
    let fs = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&fs, "huge", "within_size")?;
    // Size 0 means unlimited. The slab enforces the quota.
    fsconfig_set_string(&fs, "size", "0")?;
    fsconfig_set_string(&fs, "mode", "700")?;
    fsconfig_create(&fs)?;
    let root = fsmount(&fs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    Ok(openat(&root, ".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

/// Returns the space that the kernel has allocated to `file`.
pub(super) fn allocated_bytes(file: &File) -> io::Result<u64> {
    Ok(rustix::fs::fstat(file)?.st_blocks as u64 * 512)
}

/// The tmpfs file that holds a memory tier's full-size segments.
pub(super) struct WholeFile {
    file: File,
    /// The number of markers written so far.
    markers: Mutex<u32>,
}

impl WholeFile {
    /// Creates an empty file and checks that the kernel allocates its folios as expected.
    ///
    /// # Errors
    /// Fails if a private tmpfs cannot be created, which requires `CAP_SYS_ADMIN`, or if the folios
    /// are larger than a slot.
    pub(super) fn create() -> io::Result<WholeFile> {
        let whole = WholeFile { file: large_folio_file()?, markers: Mutex::new(0) };
        whole.check()?;
        Ok(whole)
    }

    /// Checks that a segment allocates exactly 256 KiB, and that punching its slot frees all of it.
    fn check(&self) -> io::Result<()> {
        let taken = || allocated_bytes(&self.file);
        self.prepare(1)?;
        rustix::io::pwrite(&self.file, &vec![0; SEGMENT_BYTES as usize], slot_offset(1))?;
        let full = taken()?;
        punch(&self.file, slot_offset(1), 1)?;
        let empty = taken()?;
        let want = MARKER_BYTES + SEGMENT_BYTES as u64;
        if (full, empty) != (want, MARKER_BYTES) {
            return Err(io::Error::other(format!(
                "a test segment used {full} bytes (expected {want}), and {empty} remained after it was freed"
            )));
        }
        Ok(())
    }

    /// Returns whether `slot` belongs in this file.
    pub(super) fn has(slot: u32) -> bool {
        in_whole_file(slot as u64)
    }

    /// Returns the file. Slots have the same offsets as in a regular data file.
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Appends all missing markers up to `slot`, in order. Call this before writing the slot.
    ///
    /// # Errors
    /// Fails if the system is out of memory.
    pub(super) fn prepare(&self, slot: u32) -> io::Result<()> {
        let mut markers = self.markers.lock();
        while *markers * 2 < slot {
            rustix::io::pwrite(&self.file, &[0; MARKER_BYTES as usize], slot_offset(*markers * 2))?;
            *markers += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a file, or returns `None` if that fails because the tests are not running as root.
    fn whole() -> Option<WholeFile> {
        let made = WholeFile::create();
        let denied = made.is_err() && !rustix::process::geteuid().is_root();
        (!denied).then(|| made.expect("the kernel should keep each folio within one slot"))
    }

    fn taken(f: &WholeFile) -> u64 {
        allocated_bytes(f.file()).expect("stat")
    }

    #[test]
    fn slots_are_allocated_and_freed_individually_in_any_order() {
        let Some(f) = whole() else { return };
        let segment = |n: u8| vec![n; SEGMENT_BYTES as usize];
        let write = |slot: u32, n: u8| {
            f.prepare(slot).expect("markers");
            rustix::io::pwrite(f.file(), &segment(n), slot_offset(slot)).expect("write");
        };
        // Scatter the writes, so that they hit 2 MiB ranges that hold no segment yet. Without the
        // markers, the kernel would fill such a range with one large folio.
        for slot in [33, 1, 17, 3, 15] {
            write(slot, slot as u8);
        }
        let markers = 17 * MARKER_BYTES;
        assert_eq!(taken(&f), markers + 5 * SEGMENT_BYTES as u64);
        for slot in [1, 3, 33, 15] {
            punch(f.file(), slot_offset(slot), 1).expect("punch");
        }
        assert_eq!(taken(&f), markers + SEGMENT_BYTES as u64);
        for slot in [3, 15, 31] {
            write(slot, slot as u8);
        }
        assert_eq!(taken(&f), markers + 4 * SEGMENT_BYTES as u64);
        for slot in [3, 15, 17, 31] {
            let mut got = segment(0);
            rustix::io::pread(f.file(), &mut got, slot_offset(slot)).expect("read");
            assert!(got == segment(slot as u8), "{slot}");
        }
    }

    #[test]
    fn pages_that_a_pipe_refers_to_keep_their_bytes() {
        let Some(f) = whole() else { return };
        f.prepare(1).expect("marker");
        rustix::io::pwrite(f.file(), &vec![1; SEGMENT_BYTES as usize], slot_offset(1)).expect("write");
        let (out, into) = rustix::pipe::pipe().expect("pipe");
        let mut at = slot_offset(1) + 8192;
        let flags = rustix::pipe::SpliceFlags::empty();
        let n = rustix::pipe::splice(f.file(), Some(&mut at), &into, None, 32768, flags).expect("splice");
        assert_eq!(n, 32768);
        punch(f.file(), slot_offset(1), 1).expect("punch");
        rustix::io::pwrite(f.file(), &vec![2; SEGMENT_BYTES as usize], slot_offset(1)).expect("write again");
        let mut got = vec![0; n];
        let mut have = 0;
        while have < n {
            have += rustix::io::read(&out, &mut got[have..]).expect("read");
        }
        assert!(got.iter().all(|b| *b == 1));
    }
}
