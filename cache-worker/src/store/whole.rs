//! The files for the full-size ("whole") segments of a memory tier. Each segment takes one 256 KiB
//! folio (a group of pages that the kernel manages as a unit) instead of 64 separate pages.
//!
//! The kernel allocates, accounts and maps a folio about as fast as a single page. Compared with a
//! memfd, writes cost a fifth as much and reads a quarter (decision 0009).
//!
//! Each file is divided into slots of one segment each. It is on a private, detached tmpfs with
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
use efc_proto::shared::{WHOLE_FILES, in_whole_file, whole_place};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};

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

/// The tmpfs files that hold a memory tier's full-size segments.
pub(super) struct WholeFiles {
    files: Vec<File>,
    /// The number of markers written so far.
    markers: Mutex<u32>,
}

impl WholeFiles {
    /// Creates empty files and checks that the kernel allocates their folios as expected.
    ///
    /// # Errors
    /// Fails if a private tmpfs cannot be created, which requires `CAP_SYS_ADMIN`, or if the folios
    /// are larger than a slot.
    pub(super) fn create() -> io::Result<WholeFiles> {
        let files = (0..WHOLE_FILES).map(|_| large_folio_file()).collect::<io::Result<_>>()?;
        let whole = WholeFiles { files, markers: Mutex::new(0) };
        whole.check()?;
        Ok(whole)
    }

    /// Checks that a segment allocates exactly 256 KiB, and that punching its slot frees all of it.
    fn check(&self) -> io::Result<()> {
        let (file, at) = self.place(1);
        let taken = || allocated_bytes(file);
        self.prepare(1)?;
        rustix::io::pwrite(file, &vec![0; SEGMENT_BYTES as usize], at)?;
        let full = taken()?;
        punch(file, at, 1)?;
        let empty = taken()?;
        let want = MARKER_BYTES + SEGMENT_BYTES as u64;
        if (full, empty) != (want, MARKER_BYTES) {
            return Err(io::Error::other(format!(
                "a test segment used {full} bytes (expected {want}), and {empty} remained after it was freed"
            )));
        }
        Ok(())
    }

    /// Returns whether `slot` belongs in these files.
    pub(super) fn has(slot: u32) -> bool {
        in_whole_file(slot as u64)
    }

    pub(super) fn files(&self) -> &[File] {
        &self.files
    }

    /// Returns the file and the offset of `slot`.
    pub(super) fn place(&self, slot: u32) -> (&File, u64) {
        let (file, at) = whole_place(slot.into());
        (&self.files[file], at)
    }

    /// Appends all missing markers up to `slot`, in order. Call this before writing the slot.
    ///
    /// # Errors
    /// Fails if the system is out of memory.
    pub(super) fn prepare(&self, slot: u32) -> io::Result<()> {
        let mut markers = self.markers.lock();
        while *markers * 2 < slot {
            let (file, at) = self.place(*markers * 2 + 1);
            rustix::io::pwrite(file, &[0; MARKER_BYTES as usize], at - u64::from(SEGMENT_BYTES))?;
            *markers += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a file, or returns `None` if that fails because the tests are not running as root.
    fn whole() -> Option<WholeFiles> {
        let made = WholeFiles::create();
        let denied = made.is_err() && !rustix::process::geteuid().is_root();
        (!denied).then(|| made.expect("the kernel should keep each folio within one slot"))
    }

    fn taken(f: &WholeFiles) -> u64 {
        f.files().iter().map(|file| allocated_bytes(file).expect("stat")).sum()
    }

    #[test]
    fn slots_are_allocated_and_freed_individually_in_any_order() {
        let Some(f) = whole() else { return };
        let segment = |n: u8| vec![n; SEGMENT_BYTES as usize];
        let write = |slot: u32, n: u8| {
            f.prepare(slot).expect("markers");
            rustix::io::pwrite(f.place(slot).0, &segment(n), f.place(slot).1).expect("write");
        };
        // Scatter the writes, so that they hit 2 MiB ranges that hold no segment yet. Without the
        // markers, the kernel would fill such a range with one large folio.
        for slot in [33, 1, 17, 3, 15] {
            write(slot, slot as u8);
        }
        let markers = 17 * MARKER_BYTES;
        assert_eq!(taken(&f), markers + 5 * SEGMENT_BYTES as u64);
        for slot in [1, 3, 33, 15] {
            punch(f.place(slot).0, f.place(slot).1, 1).expect("punch");
        }
        assert_eq!(taken(&f), markers + SEGMENT_BYTES as u64);
        for slot in [3, 15, 31] {
            write(slot, slot as u8);
        }
        assert_eq!(taken(&f), markers + 4 * SEGMENT_BYTES as u64);
        for slot in [3, 15, 17, 31] {
            let mut got = segment(0);
            rustix::io::pread(f.place(slot).0, &mut got, f.place(slot).1).expect("read");
            assert!(got == segment(slot as u8), "{slot}");
        }
    }

    #[test]
    fn pages_that_a_pipe_refers_to_keep_their_bytes() {
        let Some(f) = whole() else { return };
        f.prepare(1).expect("marker");
        rustix::io::pwrite(f.place(1).0, &vec![1; SEGMENT_BYTES as usize], f.place(1).1).expect("write");
        let (out, into) = rustix::pipe::pipe().expect("pipe");
        let mut at = f.place(1).1 + 8192;
        let flags = rustix::pipe::SpliceFlags::empty();
        let n = rustix::pipe::splice(f.place(1).0, Some(&mut at), &into, None, 32768, flags).expect("splice");
        assert_eq!(n, 32768);
        punch(f.place(1).0, f.place(1).1, 1).expect("punch");
        rustix::io::pwrite(f.place(1).0, &vec![2; SEGMENT_BYTES as usize], f.place(1).1).expect("write again");
        let mut got = vec![0; n];
        let mut have = 0;
        while have < n {
            have += rustix::io::read(&out, &mut got[have..]).expect("read");
        }
        assert!(got.iter().all(|b| *b == 1));
    }
}
