//! A log file that stays bounded, and that other programs can rotate.

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// A longer file becomes `NAME.1`, and replaces the previous one of that name.
const BYTES_MAX: i64 = 64 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct LogFile {
    file: File,
    /// The directory and the name, unless the log is a device, a pipe or a link. A path could lead
    /// through this process's own mount later, and the check would then wait for itself.
    place: Option<(OwnedFd, OsString)>,
    checked: Instant,
}

impl LogFile {
    pub(super) fn open(path: &Path) -> io::Result<LogFile> {
        let file = fs_err::File::options().create(true).append(true).open(path)?.into_file();
        let mut place = None;
        if let (Some(dir), Some(name)) = (path.parent(), path.file_name())
            && fs_err::symlink_metadata(path)?.is_file()
        {
            let dir = rustix::fs::open(Path::new(".").join(dir), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            place = Some((dir, name.into()));
        }
        Ok(LogFile { file, place, checked: Instant::now() })
    }

    /// Goes on in a new file if this one is too long, or has lost its name. Several processes of a
    /// mount share one log, and each follows the one that has rotated it.
    fn follow_name(&mut self) -> io::Result<()> {
        let Some((dir, name)) = &self.place else { return Ok(()) };
        let own = rustix::fs::fstat(&self.file)?;
        let has_name =
            rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|named| named.st_ino == own.st_ino);
        if has_name && own.st_size < BYTES_MAX {
            return Ok(());
        }
        if has_name {
            let mut old = name.clone();
            old.push(".1");
            rustix::fs::renameat(dir, name, dir, &old)?;
        }
        let flags =
            OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let next = rustix::fs::openat(dir, name, flags, Mode::from_raw_mode(own.st_mode & 0o666))?;
        if FileType::from_raw_mode(rustix::fs::fstat(&next)?.st_mode) != FileType::RegularFile {
            return Ok(());
        }
        // A daemon's panics go to the same file through stderr.
        if rustix::fs::fstat(io::stderr())
            .is_ok_and(|errors| (errors.st_dev, errors.st_ino) == (own.st_dev, own.st_ino))
        {
            rustix::stdio::dup2_stderr(&next)?;
        }
        self.file = next.into();
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.checked.elapsed() >= CHECK_INTERVAL {
            self.checked = Instant::now();
            // If that fails, the present file is still the best place for the line.
            drop(self.follow_name());
        }
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_goes_on_under_its_name_after_a_rotation_by_anyone() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [path, old, moved] = ["log", "log.1", "moved"].map(|name| dir.path().join(name));
        let mut log = LogFile::open(&path)?;
        log.write_all(b"first")?;
        fs_err::rename(&path, &moved)?;
        log.follow_name()?;
        log.write_all(b"second")?;
        assert_eq!([fs_err::read_to_string(&moved)?, fs_err::read_to_string(&path)?], ["first", "second"]);
        log.file.set_len(BYTES_MAX.unsigned_abs())?;
        log.follow_name()?;
        log.write_all(b"third")?;
        assert_eq!(fs_err::read_to_string(&path)?, "third");
        assert_eq!(fs_err::metadata(&old)?.len(), BYTES_MAX.unsigned_abs());
        Ok(())
    }
}
