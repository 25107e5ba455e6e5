//! Reads files. A response never mixes two versions, and breaks off instead.

use super::path::Names;
use super::{Attributes, ClientId, FileTree, IfMissing, Pinned, Status, while_stale};
use bytes::Bytes;
use efc_backend::Right;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_vfs::{Buffers, IO_BYTES, ReadAt};
use futures::future::try_join;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::ops::Range;
use std::sync::Arc;

/// A file handle, which dropping releases.
pub(super) struct OpenHandle {
    pub(super) tree: Arc<FileTree>,
    pub(super) node: Pinned,
    pub(super) fh: u64,
    pub(super) by: ClientId,
}

impl Drop for OpenHandle {
    fn drop(&mut self) {
        let vfs = self.tree.vfs.clone();
        let node = self.node.clone();
        let fh = self.fh;
        vfs.release(fh).deliver(move |_| drop(node));
    }
}

impl OpenHandle {
    pub(super) async fn open(tree: &Arc<FileTree>, node: Pinned, flags: i32, by: ClientId) -> Result<OpenHandle> {
        if !node.is(libc::S_IFREG) {
            return Err(if node.is(libc::S_IFDIR) {
                Error::new(Kind::IsADirectory, "the path is a directory")
            } else {
                super::not_found()
            });
        }
        let right = if flags & libc::O_ACCMODE == libc::O_RDONLY { Right::Read } else { Right::Write };
        tree.vfs.permit(node.id, right).await?;
        Ok(OpenHandle { fh: tree.vfs.open(&by.call(), node.id, flags).await?.fh, tree: tree.clone(), node, by })
    }

    /// Reads the start of `range`.
    pub(super) async fn read(&self, range: &Range<u64>) -> Result<Vec<Bytes>> {
        let at = ReadAt {
            offset: range.start,
            size: (range.end - range.start).min(IO_BYTES.into()) as u32,
            for_cache: false,
        };
        self.tree.vfs.read(&self.by.call(), self.node.id, self.fh, at, Buffers).for_thread(self.by.0).await
    }

    /// Like `read`, but fails with [`Kind::Stale`] unless the content is still that of `status`.
    async fn read_unchanged(&self, range: &mut Range<u64>, status: &Status) -> Result<Vec<Bytes>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let pieces = self.read(range).await?;
        let bytes = pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        // The version of a NAS file also changes when it loses its name.
        let is_same = |now: Node| {
            now.version == status.version
                || (now.attr.size, now.attr.mtime) == (status.attr.size, status.attr.mtime)
                    && !self.tree.kind.is_object_store()
        };
        if bytes == 0 || !self.tree.vfs.known(self.node.id).is_some_and(is_same) {
            return Err(Error::new(Kind::Stale, "the file has changed while it was read"));
        }
        range.start += bytes;
        Ok(pieces)
    }
}

/// A range of one version of a file.
pub(crate) struct FileBody {
    pub(crate) status: Status,
    pub(crate) attributes: Attributes,
    pub(crate) bytes: BoxStream<'static, Result<Bytes>>,
}

impl FileTree {
    /// Opens a file, and reads the range that `pick` chooses within it. The first piece is read at
    /// once, so that most failures come before a response begins.
    pub(crate) async fn read(
        self: &Arc<Self>,
        path: &Names,
        by: ClientId,
        pick: &(dyn Fn(&Status) -> Range<u64> + Sync),
    ) -> Result<FileBody> {
        let _complete = self.files.of(path.into()).read_owned().await;
        while_stale(|| async {
            let file = OpenHandle::open(self, self.walk(path, IfMissing::Fail).await?, libc::O_RDONLY, by).await?;
            let status = self.status_of(&file.node).await?;
            let mut range = pick(&status);
            let (first, attributes) =
                try_join(file.read_unchanged(&mut range, &status), file.attributes(path, &status)).await?;
            let rest = stream::try_unfold((file, range, status.clone()), |(file, mut left, status)| async move {
                let pieces = file.read_unchanged(&mut left, &status).await?;
                Ok::<_, Error>((!pieces.is_empty()).then(|| (stream::iter(pieces).map(Ok), (file, left, status))))
            });
            Ok(FileBody { status, attributes, bytes: stream::iter(first).map(Ok).chain(rest.try_flatten()).boxed() })
        })
        .await
    }
}
