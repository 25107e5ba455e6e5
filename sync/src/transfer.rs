//! Copies one file, and verifies the copy.
//!
//! The file moves in chunks, each with a checksum. A store that answers with the same MD5 as its
//! ETag has those bytes. Every other copy is read back, on a file system before it gets its name.

use crate::attributes;
use crate::download::{CHUNK_BYTES, CONCURRENT_CHUNKS, FileDownload, crc, hashed, md5, sums_of};
use crate::gate::Gate;
use bytes::Bytes;
use efc_backend::connect::Connected;
use efc_backend::mirror;
use efc_backend::object::etag_of;
use efc_backend::objects::{Body, Condition, DynObjects, Metadata, UploadId, UploadedPart};
use efc_backend::payload::Payload;
use efc_backend::tree::{DynTree, NewKind, NewNode, RenameMode};
use efc_backend::upload::{Parts, Upload, or_abort};
use efc_common::id::{ContentId, hex};
use efc_common::node::{FileKind, Node};
use efc_common::own_names::SYNC_PREFIX;
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::{node_from_wire, node_to_wire, valid_name};
use efc_proto::data::{self, HeldCopy};
use futures::future::try_join;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use tokio_util::sync::CancellationToken;

/// The order to copy one file, link or special file.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// The original, with all its attributes.
    pub file: Node,
    /// The locator of the directory at the destination.
    pub dir: Bytes,
    pub(crate) name: Bytes,
    temporary: Bytes,
    /// Whether the copy is one of a mirror.
    pub(crate) is_bare: bool,
    pub(crate) ignores_checksums: bool,
    /// The ACLs of the file that the copy replaces. An order for a worker has none.
    pub(crate) kept_acls: Vec<(Bytes, Bytes)>,
    /// The content of a small file, if it has been read already.
    pub(crate) content: Option<Body>,
    /// What the copy must pass to become visible.
    pub(crate) gate: Gate,
    /// Whether the copy is left for [`Transfer::publish`] in another process.
    holds_back: bool,
}

/// What the steps of one attempt share.
struct CopyAttempt<'a> {
    from: &'a Connected,
    to: &'a Connected,
    download: FileDownload<'a>,
    stop: &'a CancellationToken,
    progress: &'a (dyn Fn(u64) + Sync),
}

/// Returns how the temporary names of all copies to `name` begin.
pub(crate) fn draft_prefix(name: &[u8]) -> String {
    format!("{SYNC_PREFIX}{}", hex(&ContentId::of(&[name]).0[..4]))
}

fn temporary_name(name: &[u8]) -> Bytes {
    format!("{}{:08x}", draft_prefix(name), rand::random::<u32>()).into()
}

fn differs() -> Error {
    Error::new(Kind::Corrupt, "the destination holds other bytes than were sent")
}

impl Transfer {
    pub(crate) fn new(file: Node, dir: Bytes, name: Bytes, is_bare: bool) -> Transfer {
        let temporary = temporary_name(&name);
        Transfer {
            file,
            dir,
            name,
            is_bare,
            temporary,
            ignores_checksums: false,
            kept_acls: Vec::new(),
            content: None,
            gate: Gate::default(),
            holds_back: false,
        }
    }

    /// Returns whether a worker can make this copy. It holds no leases, so in a dataset it cannot
    /// write an object with a single request.
    pub(crate) fn suits_worker(&self, to: &Connected) -> bool {
        let has_parts = self.file.attr.kind == FileKind::File && self.file.attr.size > CHUNK_BYTES;
        self.kept_acls.is_empty() && (self.gate.is_open() || to.tree.is_some() || has_parts)
    }

    /// Returns the same order with its own temporary name.
    pub(crate) fn another_attempt(&self) -> Transfer {
        Transfer { temporary: temporary_name(&self.name), ..self.clone() }
    }

    pub(crate) fn to_wire(&self, to: data::Attach) -> data::Transfer {
        let Transfer { file, dir, name, temporary, is_bare, ignores_checksums, .. } = self.clone();
        let file = Some(node_to_wire(&file));
        let to = Some(to);
        let holds_back = !self.gate.is_open();
        data::Transfer { slot: 0, file, to, dir, name, temporary, is_bare, ignores_checksums, holds_back }
    }

    /// Decodes an order from a peer.
    ///
    /// # Errors
    /// Fails if the node or a name is malformed.
    pub fn from_wire(order: data::Transfer) -> Result<Transfer> {
        let data::Transfer { file, dir, name, temporary, is_bare, ignores_checksums, holds_back, .. } = order;
        if !valid_name(&name) || !valid_name(&temporary) {
            return Err(Error::new(Kind::Invalid, "the name of a copy is malformed"));
        }
        let file = node_from_wire(file.unwrap_or_default())?;
        Ok(Transfer { temporary, ignores_checksums, holds_back, ..Transfer::new(file, dir, name, is_bare) })
    }

    /// Makes the copy, which replaces any file of its name. Calls `progress` with further bytes.
    /// Returns whether the source had a checksum for the download, and what has been held back.
    ///
    /// A call that is dropped can leave parts behind. One that is stopped removes them.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the original changes, [`Kind::Corrupt`] if the download or the
    /// copy differs from it, [`Kind::Cancelled`] after `stop`, or the error of either side.
    pub async fn run(
        &self,
        (from, to): (&Connected, &Connected),
        stop: &CancellationToken,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(bool, Option<HeldCopy>)> {
        let mut download = FileDownload::new(from, &self.file, stop, !self.ignores_checksums);
        download.content = self.content.as_ref();
        let attempt = CopyAttempt { from, to, download, stop, progress };
        let outcome = match (&to.tree, &to.objects) {
            (Some(tree), _) => self.to_tree(&attempt, tree).await.map(|()| Some(HeldCopy::default())),
            (_, Some(objects)) => self.to_bucket(&attempt, objects).await,
            _ => Err(Error::new(Kind::Unsupported, "the destination is read-only")),
        };
        if outcome.is_err() {
            self.remove_temporary(to).await;
        }
        let mut held = outcome?;
        if !self.holds_back
            && let Some(held) = held.take()
        {
            self.publish(to, held, stop).await?;
        }
        Ok((attempt.download.is_verified(), held))
    }

    /// Makes a finished copy visible, or else removes it.
    pub(crate) async fn publish(&self, to: &Connected, held: HeldCopy, stop: &CancellationToken) -> Result<()> {
        let Transfer { dir, name, temporary, gate, .. } = self;
        if let Some(tree) = &to.tree {
            let renamed = gate.pass(tree.rename((dir, temporary), (dir, name), RenameMode::Replace)).await;
            if renamed.is_err() {
                self.remove_temporary(to).await;
            }
            return renamed.map(drop);
        }
        let Some(objects) = &to.objects else { return Ok(()) };
        let key = &objects.child(dir, name, false)?;
        let id = &UploadId(held.upload);
        let parts =
            Vec::from_iter((1..).zip(&held.etags).map(|(number, etag)| UploadedPart { number, etag: etag.to_vec() }));
        let copy = gate.pass(objects.complete(key, id, &parts, &Condition::Any)).await;
        let copy = or_abort(&**objects, key, id, copy).await?;
        self.confirm(to, objects, copy, &held.md5s, &held.etags, stop).await
    }

    pub(crate) async fn remove_temporary(&self, to: &Connected) {
        if let Some(tree) = &to.tree {
            // The next run removes what this leaves.
            _ = tree.remove(&self.dir, &self.temporary, false).await;
        }
    }

    async fn to_tree(&self, attempt: &CopyAttempt<'_>, tree: &DynTree) -> Result<()> {
        let CopyAttempt { from, to, download, stop, progress } = attempt;
        let kind = match self.file.attr.kind {
            FileKind::File => NewKind::File,
            FileKind::Symlink => NewKind::Symlink(from.backend.readlink(&self.file.locator).await?),
            FileKind::Fifo => NewKind::Fifo,
            FileKind::Socket => NewKind::Socket,
            FileKind::CharDevice => NewKind::CharDevice(self.file.attr.rdev),
            FileKind::BlockDevice => NewKind::BlockDevice(self.file.attr.rdev),
            FileKind::Directory => return Err(Error::new(Kind::IsADirectory, "not a file")),
        };
        let new = NewNode { kind, mode: 0o600, uid: User::own().uid, gid: User::own().gid };
        let copy = tree.create(&self.dir, &self.temporary, &new).await?;
        if new.kind == NewKind::File && self.file.attr.size > 0 {
            let open = &tree.hold(&copy.locator, &copy.attr, true).await?;
            let write = |offset, body: Body| async move {
                // A body comes in small pieces, and a NAS prefers few writes.
                let data = hashed(&body, |body| Bytes::from(body.concat())).await?;
                let sum = try_join(crc(body), open.write_durably(&[(offset, data.clone())])).await?.0;
                progress(data.len() as u64);
                Ok(sum)
            };
            let sums = download.each(write).await?;
            let written = open.attr().await?;
            if FileDownload::new(to, &written, stop, false).each(|_, body| crc(body)).await? != sums {
                return Err(differs());
            }
        }
        let mut file = self.file.clone();
        file.attr.mode.get_or_insert(0o644);
        let extended = [attributes::extended(from, &file).await?, self.kept_acls.clone()].concat();
        attributes::apply(&file.attr, &extended, tree, &copy.locator, &copy.attr).await
    }

    /// Gives `store` the bytes for the chunk at `offset` and their MD5, which it also returns.
    async fn send<T, F>(
        &self,
        offset: u64,
        mut body: Body,
        store: impl FnOnce(Body, [u8; 16]) -> F,
    ) -> Result<(String, T)>
    where
        F: Future<Output = Result<T>>,
    {
        if self.is_bare {
            let name = self.name.clone();
            body = hashed(&body, move |body| mirror::seal(&name, offset, body)).await?;
        }
        let sum = md5(body.clone()).await?;
        Ok((hex(&sum), store(body, sum).await?))
    }

    /// Stores a small object, or the parts of a large one.
    async fn to_bucket(&self, attempt: &CopyAttempt<'_>, objects: &DynObjects) -> Result<Option<HeldCopy>> {
        let CopyAttempt { from, to, download, stop, progress } = attempt;
        let key = &objects.child(&self.dir, &self.name, false)?;
        let metadata = &if self.is_bare {
            Metadata::default()
        } else {
            let extended = [attributes::extended(from, &self.file).await?, self.kept_acls.clone()].concat();
            attributes::metadata(from, &self.file, &extended, objects, None).await?
        };
        let put = |body| self.gate.pass(objects.put(key, body, metadata, &Condition::Any));
        match self.file.attr.kind {
            FileKind::Symlink => put(vec![from.backend.readlink(&self.file.locator).await?]).await.map(|_| None),
            FileKind::File if self.file.attr.size <= CHUNK_BYTES => {
                let (sum, copy) =
                    download.chunk(0..self.file.attr.size, |body| self.send(0, body, |body, _| put(body))).await?;
                progress(self.file.attr.size);
                let etags = Vec::from_iter(etag_of(&copy.version).map(Bytes::from));
                self.confirm(to, objects, copy, &[sum], &etags, stop).await.map(|()| None)
            }
            FileKind::File => self.upload(attempt, (objects, key, metadata)).await.map(Some),
            _ => Err(Error::new(
                Kind::Unsupported,
                "a bucket cannot hold this kind of file; leave it out with --exclude",
            )),
        }
    }

    /// Deletes the object `copy` unless its chunks have these MD5s.
    async fn confirm(
        &self,
        to: &Connected,
        objects: &DynObjects,
        copy: Node,
        sums: &[String],
        etags: &[Bytes],
        stop: &CancellationToken,
    ) -> Result<()> {
        let is_confirmed = sums.len() == etags.len()
            && sums.iter().zip(etags).all(|(sum, etag)| sum.as_bytes().eq_ignore_ascii_case(etag));
        let is_right = match self.is_bare {
            _ if is_confirmed => true,
            true => {
                copy.attr.size == mirror::copy_bytes(self.file.attr.size)
                    && mirror::is_intact(&to.backend, &copy).await?
            }
            false => sums_of(to, &copy, stop).await? == sums,
        };
        if !is_right {
            // The next run would take it for a good copy.
            self.gate.for_removal().pass(objects.delete_unchanged(&[copy])).await?;
        }
        is_right.then_some(()).ok_or_else(differs)
    }

    async fn upload(
        &self,
        CopyAttempt { download, progress, .. }: &CopyAttempt<'_>,
        (objects, key, metadata): (&DynObjects, &Bytes, &Metadata),
    ) -> Result<HeldCopy> {
        let parts = Parts::new(self.file.attr.size, CHUNK_BYTES);
        let sums = &Mutex::new(BTreeMap::new());
        let send = |id, number, range: Range<u64>| async move {
            let offset = range.start;
            let bytes = range.end - range.start;
            let put = |body: Body, md5| objects.part(key, &id, number, Payload::from(body).with_md5(md5));
            let (sum, part) = download.chunk(range, |body| self.send(offset, body, put)).await?;
            sums.lock().insert(number, sum);
            progress(bytes);
            Ok(part)
        };
        let objects = &**objects;
        let condition = &Condition::Any;
        let concurrency = CONCURRENT_CHUNKS;
        let (id, sent) = Upload { objects, locator: key, metadata, condition, parts, concurrency }.send(send).await?;
        let md5s = std::mem::take(&mut *sums.lock()).into_values().collect();
        Ok(HeldCopy { upload: id.0, etags: sent.into_iter().map(|part| part.etag.into()).collect(), md5s })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_backend::connect::connect_counted;
    use efc_common::source::{SecretRef, SourceSpec};
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::path::Path;
    use std::time::Duration;

    async fn connect(dir: &Path, is_slow: bool) -> Connected {
        let options = BTreeMap::from_iter(is_slow.then(|| ("fault".into(), "latency=1s".into())));
        let spec = SourceSpec::parse(&format!("file://{}", dir.display()), options, SecretRef::Anonymous).unwrap();
        connect_counted(&spec, None).await.unwrap()
    }

    /// A slow destination lets the swap come before the file is opened, and a slow source after.
    #[tokio::test(start_paused = true)]
    async fn a_file_that_replaces_the_temporary_one_gets_neither_data_nor_rights() {
        for (content, is_source_slow) in [("secret", false), ("secret", true), ("", false), ("", true)] {
            let dir = tempfile::tempdir().unwrap();
            let [original, victim] = ["original", "victim"].map(|name| dir.path().join(name));
            for (path, text, mode) in [(&original, content, 0o4755), (&victim, "mine", 0o640)] {
                fs::write(path, text).unwrap();
                fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
            }
            let from = connect(dir.path(), is_source_slow).await;
            let to = connect(dir.path(), !is_source_slow).await;
            let top = from.backend.root().await.unwrap().locator;
            let file = from.backend.lookup(&top, b"original").await.unwrap();
            let order = Transfer::new(file, top, "copy".into(), false);
            let temporary = dir.path().join(str::from_utf8(&order.temporary).unwrap());
            let swap = async {
                // The clock stands still until the copy waits for its slow side.
                tokio::time::sleep(Duration::from_millis(if is_source_slow { 500 } else { 1500 })).await;
                fs::remove_file(&temporary).unwrap();
                fs::hard_link(&victim, &temporary).unwrap();
            };
            let stop = CancellationToken::new();
            let (copied, ()) = futures::future::join(order.run((&from, &to), &stop, &|_| ()), swap).await;
            let found = (fs::read_to_string(&victim).unwrap(), fs::metadata(&victim).unwrap().mode() & 0o7777);
            assert_eq!(found, ("mine".into(), 0o640), "{content:?}, {is_source_slow}");
            assert!(is_source_slow || copied.is_err_and(|e| e.is(Kind::Stale)));
        }
    }
}
