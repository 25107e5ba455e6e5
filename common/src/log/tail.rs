//! Keeps the most recent log lines, because a process usually cannot read back its own stderr.
//!
//! A process that has successors also keeps them in a file in memory. Its last words then precede
//! the lines of the next one.

use crate::Result;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::VecDeque;
use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

const TAIL_BYTES: usize = 64 << 10;

struct Tail {
    lines: VecDeque<u8>,
    /// The shared copy, and its length.
    file: Option<(File, u64)>,
}

static TAIL: Mutex<Tail> = Mutex::new(Tail { lines: VecDeque::new(), file: None });

impl Tail {
    fn trim(&mut self) {
        while self.lines.len() > TAIL_BYTES {
            let first_line = self.lines.iter().position(|b| *b == b'\n').map_or(self.lines.len(), |end| end + 1);
            self.lines.drain(..first_line);
        }
    }

    fn append_to_file(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let Some((file, len)) = self.file.as_mut() else { return Ok(()) };
        if *len > 2 * TAIL_BYTES as u64 {
            return self.rewrite_file();
        }
        file.write_all_at(bytes, *len)?;
        *len += bytes.len() as u64;
        Ok(())
    }

    fn rewrite_file(&mut self) -> std::io::Result<()> {
        let Some((file, len)) = self.file.as_mut() else { return Ok(()) };
        *len = self.lines.len() as u64;
        file.write_all_at(self.lines.make_contiguous(), 0)?;
        file.set_len(*len)
    }
}

pub(super) struct TailWriter;

impl Write for TailWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut tail = TAIL.lock();
        tail.lines.extend(bytes);
        tail.trim();
        // There is no place left to report this failure.
        let _ = tail.append_to_file(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns the last 64 KiB of the log.
pub fn tail() -> String {
    String::from_utf8_lossy(TAIL.lock().lines.make_contiguous()).into_owned()
}

/// Creates the file for [`share_tail`].
///
/// # Errors
/// Returns the system's error.
pub fn create_tail_file() -> Result<OwnedFd> {
    Ok(memfd_create("efc-log", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?)
}

/// Puts the lines that earlier processes have left in `file` before this one's, and keeps the file
/// up to date from now on. A panic goes there too.
///
/// # Errors
/// Returns the system's error.
pub fn share_tail(file: OwnedFd) -> Result<()> {
    let file = File::from(file);
    let mut earlier = vec![0; (file.metadata()?.len() as usize).min(4 * TAIL_BYTES)];
    let read = file.read_at(&mut earlier, 0)?;
    earlier.truncate(read);
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !TAIL.is_locked() {
            let _ = TailWriter.write_all(format!("{panic}\n").as_bytes());
        }
        print(panic);
    }));
    let mut tail = TAIL.lock();
    tail.lines = earlier.into_iter().chain(tail.lines.drain(..)).collect();
    tail.trim();
    tail.file = Some((file, 0));
    Ok(tail.rewrite_file()?)
}
