//! Reads files through a mount and verifies every byte, either once or in a loop while a test
//! injects faults.
//!
//! Each file is evicted from the kernel's page cache before it is read, so that every read reaches
//! the mount process.

use anyhow::{Context, Result, bail, ensure};
use efc_testkit::data::{difference, fill, seed_of};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Reads a file and compares it with the content that `efc_testkit::data` generates for the path
/// `relative`.
///
/// # Errors
/// Fails if the file cannot be read, or if its size or content is wrong.
pub fn check_file(root: &Path, relative: &Path, size: u64) -> Result<()> {
    let at = root.join(relative);
    let mut file = File::open(&at).with_context(|| format!("open {}", at.display()))?;
    let advice = nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED;
    nix::fcntl::posix_fadvise(&file, 0, 0, advice).context("drop the kernel's pages")?;
    let seed = seed_of(relative);
    let (mut got, mut want) = (vec![0; 256 << 10], vec![0; 256 << 10]);
    let mut offset = 0u64;
    loop {
        let n = file.read(&mut got).with_context(|| format!("read {} at {offset}", at.display()))?;
        if n == 0 {
            break;
        }
        fill(seed, offset, &mut want[..n]);
        if let Some(i) = difference(&got[..n], &want[..n]) {
            bail!("{}: wrong byte at offset {}", at.display(), offset + i as u64);
        }
        offset += n as u64;
    }
    ensure!(offset == size, "{}: {offset} bytes instead of {size}", at.display());
    Ok(())
}

/// The files to read, as pairs of a path relative to the mount point and a size.
pub type FileList = Arc<Vec<(PathBuf, u64)>>;

/// Reads every file once with `readers` threads.
///
/// # Errors
/// Returns the first error from [`check_file`].
pub fn check_all(root: &Path, files: &FileList, readers: usize) -> Result<()> {
    let next = AtomicU64::new(0);
    let work = || -> Result<()> {
        while let Some((path, size)) = files.get(next.fetch_add(1, Relaxed) as usize) {
            check_file(root, path, *size)?;
        }
        Ok(())
    };
    std::thread::scope(|s| {
        let all: Vec<_> = (0..readers).map(|_| s.spawn(work)).collect();
        all.into_iter().try_for_each(|t| t.join().expect("a reader panicked"))
    })
}

/// The statistics of a finished [`ReadLoop`].
#[derive(Debug, Clone, Copy)]
pub struct ReadLoopStats {
    /// The number of files that were read.
    pub files: u64,
    /// The longest time that reading one file took.
    pub slowest: Duration,
}

/// A set of threads that read and verify files repeatedly until they are stopped.
pub struct ReadLoop {
    stop: Arc<AtomicBool>,
    files: Arc<AtomicU64>,
    slowest_ms: Arc<AtomicU64>,
    results: mpsc::Receiver<Result<()>>,
    readers: usize,
}

impl ReadLoop {
    /// Starts `readers` threads that cycle through `files` under `root`.
    pub fn start(root: &Path, files: &FileList, readers: usize) -> ReadLoop {
        let (tx, ends) = mpsc::channel();
        let l = ReadLoop {
            stop: Arc::default(),
            files: Arc::default(),
            slowest_ms: Arc::default(),
            results: ends,
            readers,
        };
        for reader in 0..readers {
            let (root, list, tx) = (root.to_path_buf(), files.clone(), tx.clone());
            let (stop, count, slowest) = (l.stop.clone(), l.files.clone(), l.slowest_ms.clone());
            std::thread::spawn(move || {
                let work = || -> Result<()> {
                    for i in reader * list.len() / readers.max(1).. {
                        if stop.load(Relaxed) {
                            break;
                        }
                        let (path, size) = &list[i % list.len()];
                        let begun = Instant::now();
                        check_file(&root, path, *size)?;
                        let took = begun.elapsed();
                        slowest.fetch_max(took.as_millis() as u64, Relaxed);
                        count.fetch_add(1, Relaxed);
                        // Leave some CPU time for the processes under test.
                        std::thread::sleep(took);
                    }
                    Ok(())
                };
                // The receiver is gone if the test has already failed.
                let _ = tx.send(work());
            });
        }
        l
    }

    /// Returns the number of files read so far.
    pub fn files(&self) -> u64 {
        self.files.load(Relaxed)
    }

    /// Waits until `more` more files have been read.
    ///
    /// # Errors
    /// Fails if a reader fails or `timeout` elapses.
    pub fn advance(&self, more: u64, timeout: Duration) -> Result<()> {
        let (goal, deadline) = (self.files() + more, Instant::now() + timeout);
        while self.files() < goal {
            match self.results.recv_timeout(Duration::from_millis(20)) {
                Ok(ended) => return ended.and_then(|()| bail!("a reader ended early")),
                Err(_) => ensure!(Instant::now() < deadline, "the readers stalled after {} files", self.files()),
            }
        }
        Ok(())
    }

    /// Stops the readers and returns their statistics.
    ///
    /// # Errors
    /// Fails if a reader has failed or does not stop within `timeout`.
    pub fn stop(self, timeout: Duration) -> Result<ReadLoopStats> {
        self.stop.store(true, Relaxed);
        for _ in 0..self.readers {
            self.results.recv_timeout(timeout).context("a reader hangs")??;
        }
        Ok(ReadLoopStats { files: self.files(), slowest: Duration::from_millis(self.slowest_ms.load(Relaxed)) })
    }
}
