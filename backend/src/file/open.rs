//! Open files of a `file` source. Each holds a descriptor, so it keeps working after a rename or
//! unlink.
//!
//! A caller may time out and retry while the original call is still blocked in the kernel, for
//! example on a hung mount. The abandoned call must not overwrite newer data or swallow an error:
//!
//! - Changes to the file are serialized, as the kernel would do anyway, and so are syncs. Each call
//!   holds its lock until the system call returns, even if the caller has gone.
//! - The kernel reports a lost write only once. An abandoned sync that receives this error
//!   therefore saves it for the next sync.

use super::change::{apply, set_xattr};
use super::{blocking, error, node, read_full, stat};
use crate::tree::{Allocate, Change, OpenFile};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::{Errno, retry_on_intr};
use std::any::Any;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use tokio::sync::{Mutex as Turn, Semaphore};

/// The maximum number of bytes per copy call, so that a call finishes within its deadline. The
/// caller repeats the call for the rest.
const COPY_BYTES: u64 = 64 * 1024 * 1024;

/// An open file in a local directory.
pub(super) struct LocalFile {
    fd: Arc<OwnedFd>,
    locator: Bytes,
    /// See [`OpenFile::opened_node`].
    opened: Option<Node>,
    permits: Arc<Semaphore>,
    /// Serializes changes to the file.
    changing: Arc<Turn<()>>,
    /// Serializes syncs.
    syncing: Arc<Turn<()>>,
    /// A sync error that has not been reported yet.
    lost: Arc<Mutex<Option<Error>>>,
}

impl LocalFile {
    pub(super) fn new(fd: OwnedFd, locator: Bytes, permits: Arc<Semaphore>) -> LocalFile {
        LocalFile {
            fd: Arc::new(fd),
            locator,
            opened: None,
            permits,
            changing: Arc::default(),
            syncing: Arc::default(),
            lost: Arc::default(),
        }
    }

    pub(super) fn opened_as(self, found: Node) -> LocalFile {
        LocalFile { opened: Some(found), ..self }
    }

    /// Runs `work` on a blocking thread.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&OwnedFd, &Bytes) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let fd = self.fd.clone();
        let locator = self.locator.clone();
        blocking(&self.permits, move || work(&fd, &locator)).await
    }

    /// Runs blocking `work` while holding `lock`. Returns its result and the updated node.
    async fn run_locked<T: Send + 'static>(
        &self,
        lock: &Arc<Turn<()>>,
        work: impl FnOnce(&OwnedFd, &Bytes) -> Result<T> + Send + 'static,
    ) -> Result<(T, Node)> {
        let turn = lock.clone().lock_owned().await;
        self.run(move |fd, locator| {
            let _turn = turn;
            let done = work(fd, locator)?;
            Ok((done, current_node(fd, locator)?))
        })
        .await
    }
}

#[async_trait]
impl OpenFile for LocalFile {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        self.run(move |fd, locator| {
            let size = stat(fd).map_err(|e| error(e, locator))?.stx_size;
            let end = range.end.min(size);
            if range.start >= end {
                return Ok(Bytes::new());
            }
            read_full(fd, locator, range.start..end).map(Bytes::from)
        })
        .await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        let write = move |fd: &OwnedFd, locator: &Bytes| {
            let mut done = 0;
            while done < data.len() {
                match rustix::io::pwrite(fd, &data[done..], offset + done as u64) {
                    Ok(0) => return Err(Error::new(Kind::Io, "the file system accepted no bytes of a write")),
                    Ok(n) => done += n,
                    Err(Errno::INTR) => {}
                    Err(e) => return Err(error(e, locator)),
                }
            }
            Ok(())
        };
        Ok(self.run_locked(&self.changing, write).await?.1)
    }

    fn opened_node(&self) -> Option<&Node> {
        self.opened.as_ref()
    }

    async fn sync(&self, data_only: bool) -> Result<Node> {
        let lost = self.lost.clone();
        let sync = move |fd: &OwnedFd, locator: &Bytes| {
            let done = if data_only { rustix::fs::fdatasync(fd) } else { rustix::fs::fsync(fd) };
            if let Err(e) = done {
                *lost.lock() = Some(error(e, locator));
            }
            Ok(())
        };
        let (_, node) = self.run_locked(&self.syncing, sync).await?;
        match self.lost.lock().take() {
            Some(e) => Err(e),
            None => Ok(node),
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.fd.as_fd())
    }

    async fn attr(&self) -> Result<Node> {
        self.run(current_node).await
    }

    async fn set_xattr(&self, name: &[u8], value: &[u8]) -> Result<()> {
        let name = name.to_vec();
        let value = value.to_vec();
        self.run(move |fd, locator| set_xattr(fd, &name, &value, 0).map_err(|e| error(e, locator))).await
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        let change = *change;
        let set = move |fd: &OwnedFd, locator: &Bytes| apply(fd.as_fd(), &change, locator).map(drop);
        Ok(self.run_locked(&self.changing, set).await?.1)
    }

    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node> {
        let keep = |keep| if keep { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
        let flags = match how {
            Allocate::Reserve { keep_size } => keep(keep_size),
            Allocate::PunchHole => FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            Allocate::Zero { keep_size } => FallocateFlags::ZERO_RANGE | keep(keep_size),
        };
        let Some(len) = range.end.checked_sub(range.start) else {
            return Err(Error::new(Kind::Invalid, "the range ends before it starts"));
        };
        let allocate = move |fd: &OwnedFd, locator: &Bytes| {
            retry_on_intr(|| rustix::fs::fallocate(fd, flags, range.start, len)).map_err(|e| error(e, locator))
        };
        Ok(self.run_locked(&self.changing, allocate).await?.1)
    }

    async fn copy(&self, source: &dyn OpenFile, from: Range<u64>, offset: u64) -> Result<(u64, Node)> {
        let Some(source) = source.as_any().downcast_ref::<LocalFile>() else {
            return Err(Error::new(Kind::Unsupported, "the files belong to different origins"));
        };
        let source = source.fd.clone();
        let copy = move |fd: &OwnedFd, locator: &Bytes| {
            let mut at = from.start;
            let mut to = offset;
            let end = from.end.min(from.start.saturating_add(COPY_BYTES));
            while at < end {
                let len = (end - at) as usize;
                // This call advances `at` and `to`.
                match rustix::fs::copy_file_range(&source, Some(&mut at), fd, Some(&mut to), len) {
                    Ok(0) => break,
                    Ok(_) | Err(Errno::INTR) => {}
                    Err(Errno::XDEV) => {
                        return Err(Error::new(Kind::Unsupported, "the files are in different file systems"));
                    }
                    Err(_) if at > from.start => break,
                    Err(e) => return Err(error(e, locator)),
                }
            }
            Ok(at - from.start)
        };
        self.run_locked(&self.changing, copy).await
    }

    async fn seek(&self, offset: u64, hole: bool) -> Result<u64> {
        self.run(move |fd, locator| {
            let to = if hole { SeekFrom::Hole(offset) } else { SeekFrom::Data(offset) };
            rustix::fs::seek(fd, to).map_err(|e| match e {
                Errno::NXIO => Error::new(Kind::NotFound, "there is no further data or hole after this offset"),
                e => error(e, locator),
            })
        })
        .await
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

fn current_node(fd: &OwnedFd, locator: &Bytes) -> Result<Node> {
    let stat = stat(fd).map_err(|e| error(e, locator))?;
    Ok(node(locator.clone(), &stat))
}
