//! Copies one file, and verifies the copy.
//!
//! The file moves in chunks, each with an MD5. A store that answers with the same MD5 as its ETag
//! has those bytes. Every other copy is read back, on a file system before it gets its name.

use crate::attributes;
use bytes::Bytes;
use efc_backend::connect::Connected;
use efc_backend::object::etag_of;
use efc_backend::objects::{Body, Condition, DynObjects, Metadata, body_bytes};
use efc_backend::tree::{DynTree, NewKind, NewNode, RenameMode};
use efc_backend::upload::{PART_BYTES_MIN, Parts, Upload};
use efc_common::id::hex;
use efc_common::limit::ByteBudget;
use efc_common::node::{FileKind, Node};
use efc_common::own_names::SYNC_PREFIX;
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::{node_from_wire, node_to_wire, valid_name};
use efc_proto::data;
use futures::{StreamExt, TryStreamExt, stream};
use md5::{Digest, Md5};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

pub(crate) const CHUNK_BYTES: u64 = PART_BYTES_MIN;
const CONCURRENT_CHUNKS: usize = 8;
/// The memory for the chunks of all transfers in this process.
static MEMORY: LazyLock<ByteBudget> = LazyLock::new(|| ByteBudget::new(128 << 20));

/// The order to copy one file, link or special file.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// The original, with all its attributes.
    pub file: Node,
    /// The locator of the directory at the destination.
    pub dir: Bytes,
    pub(crate) name: Bytes,
    temporary: Bytes,
    pub(crate) is_bare: bool,
    /// The ACLs of the file that the copy replaces. An order for a worker has none.
    pub(crate) kept_acls: Vec<(Bytes, Bytes)>,
}

/// Reads one chunk of `file` and gives it to `take`. Returns its MD5 and the result.
async fn with_chunk<T, F: Future<Output = Result<T>>>(
    from: &Connected,
    file: &Node,
    range: Range<u64>,
    take: impl FnOnce(Body) -> F,
) -> Result<(String, T)> {
    let _memory = MEMORY.reserve((range.end - range.start).min(MEMORY.total())).await;
    let body: Body = match range.is_empty() {
        true => Vec::new(),
        false => from.backend.read(&file.locator, &file.version, range).await?.try_collect().await?,
    };
    let pieces = body.clone();
    let sum = tokio::task::spawn_blocking(move || hex(&pieces.iter().fold(Md5::new(), Md5::chain_update).finalize()));
    let taken = take(body).await?;
    Ok((sum.await.map_err(|e| Error::new(Kind::Cancelled, "the process is stopping").caused_by(e))?, taken))
}

/// Reads the chunks of `file`, and gives each to `take` with its offset. Returns their MD5s and the
/// results. An empty file has one empty chunk.
async fn each_chunk<T, F>(from: &Connected, file: &Node, take: impl Fn(u64, Body) -> F) -> Result<(Vec<String>, Vec<T>)>
where
    F: Future<Output = Result<T>>,
{
    let (take, size) = (&take, file.attr.size);
    let ranges = Parts::new(size, CHUNK_BYTES).iter().map(|(_, range)| range).chain((size == 0).then_some(0..0));
    let chunk =
        |range: Range<u64>| async move { with_chunk(from, file, range.clone(), |body| take(range.start, body)).await };
    stream::iter(Vec::from_iter(ranges)).map(chunk).buffered(CONCURRENT_CHUNKS).try_collect().await
}

/// Returns the MD5 of each chunk of a file.
pub(crate) async fn sums_of(from: &Connected, file: &Node) -> Result<Vec<String>> {
    Ok(each_chunk(from, file, |_, _| async { Ok(()) }).await?.0)
}

fn temporary_name() -> Bytes {
    format!("{SYNC_PREFIX}{:016x}", rand::random::<u64>()).into()
}

impl Transfer {
    pub(crate) fn new(file: Node, (dir, name): (Bytes, Bytes), is_bare: bool) -> Transfer {
        Transfer { file, dir, name, is_bare, temporary: temporary_name(), kept_acls: Vec::new() }
    }

    /// Returns the same order with its own temporary name.
    pub(crate) fn another_attempt(&self) -> Transfer {
        Transfer { temporary: temporary_name(), ..self.clone() }
    }

    pub(crate) fn to_wire(&self, to: data::Attach) -> data::Transfer {
        let Transfer { file, dir, name, temporary, is_bare, .. } = self.clone();
        data::Transfer { slot: 0, file: Some(node_to_wire(&file)), to: Some(to), dir, name, temporary, is_bare }
    }

    /// Decodes an order from a peer.
    ///
    /// # Errors
    /// Fails if the node or a name is malformed.
    pub fn from_wire(data::Transfer { file, dir, name, temporary, is_bare, .. }: data::Transfer) -> Result<Transfer> {
        if !valid_name(&name) || !valid_name(&temporary) {
            return Err(Error::new(Kind::Invalid, "the name of a copy is malformed"));
        }
        Ok(Transfer { temporary, ..Transfer::new(node_from_wire(file.unwrap_or_default())?, (dir, name), is_bare) })
    }

    /// Makes the copy, which replaces any file of its name. Calls `progress` with further bytes.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the original changes, [`Kind::Corrupt`] if the copy differs from
    /// it, or the error of either side.
    pub async fn run(&self, from: &Connected, to: &Connected, progress: &(dyn Fn(u64) + Sync)) -> Result<()> {
        match (&to.tree, &to.objects) {
            (Some(tree), _) => {
                let outcome = self.to_tree(from, (to, tree), progress).await;
                if outcome.is_err() {
                    self.remove_temporary(to).await;
                }
                outcome
            }
            (_, Some(objects)) => self.to_bucket(from, (to, objects), progress).await,
            _ => Err(Error::new(Kind::Unsupported, "the destination is read-only")),
        }
    }

    pub(crate) async fn remove_temporary(&self, to: &Connected) {
        if let Some(tree) = &to.tree {
            // The next run removes what this leaves.
            _ = tree.remove(&self.dir, &self.temporary, false).await;
        }
    }

    /// Reads a small object again if its ETag may be an MD5, but is not that of what has arrived.
    async fn check_original(&self, from: &Connected, sums: &[String]) -> Result<()> {
        let etag =
            etag_of(&self.file.version).filter(|etag| from.objects.is_some() && etag.len() == 32 && sums.len() == 1);
        if etag.is_none_or(|etag| etag.eq_ignore_ascii_case(&sums[0])) || sums_of(from, &self.file).await? == sums {
            return Ok(());
        }
        Err(Error::new(Kind::Corrupt, "two reads of the source have returned different bytes"))
    }

    async fn check_copy(&self, to: &Connected, copy: &Node, sums: &[String]) -> Result<()> {
        if copy.attr.size == self.file.attr.size && sums_of(to, copy).await? == sums {
            return Ok(());
        }
        Err(Error::new(Kind::Corrupt, "the destination holds other bytes than were sent"))
    }

    async fn to_tree(
        &self,
        from: &Connected,
        (to, tree): (&Connected, &DynTree),
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<()> {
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
                open.write_durably(&[(offset, body.concat().into())]).await.map(|_| progress(body_bytes(&body)))
            };
            let sums = each_chunk(from, &self.file, write).await?.0;
            self.check_original(from, &sums).await?;
            self.check_copy(to, &open.attr().await?, &sums).await?;
        }
        let mut file = self.file.clone();
        file.attr.mode.get_or_insert(0o644);
        let extended = [attributes::extended(from, &file).await?, self.kept_acls.clone()].concat();
        attributes::apply(&file.attr, &extended, tree, (&copy.locator, &copy.attr)).await?;
        tree.rename((&self.dir, &self.temporary), (&self.dir, &self.name), RenameMode::Replace).await.map(drop)
    }

    async fn to_bucket(
        &self,
        from: &Connected,
        (to, objects): (&Connected, &DynObjects),
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<()> {
        let key = &objects.child(&self.dir, &self.name, false)?;
        let metadata = &if self.is_bare {
            Metadata::default()
        } else {
            let extended = [attributes::extended(from, &self.file).await?, self.kept_acls.clone()].concat();
            attributes::metadata(from, &self.file, &extended, objects).await?
        };
        let (copy, sums, etags) = match self.file.attr.kind {
            FileKind::Symlink => {
                let target = from.backend.readlink(&self.file.locator).await?;
                return objects.put(key, vec![target], metadata, &Condition::Any).await.map(drop);
            }
            FileKind::File if self.file.attr.size <= CHUNK_BYTES => {
                let put = |_, body: Body| async move { objects.put(key, body, metadata, &Condition::Any).await };
                let (sums, mut copies) = each_chunk(from, &self.file, put).await?;
                let copy = copies.remove(0);
                progress(copy.attr.size);
                let etags = Vec::from_iter(etag_of(&copy.version).map(Vec::from));
                (copy, sums, etags)
            }
            FileKind::File => self.upload(from, (objects, key, metadata), progress).await?,
            _ => {
                return Err(Error::new(
                    Kind::Unsupported,
                    "a bucket cannot hold this kind of file; leave it out with --exclude",
                ));
            }
        };
        let is_confirmed = sums.len() == etags.len()
            && sums.iter().zip(&etags).all(|(sum, etag)| sum.as_bytes().eq_ignore_ascii_case(etag));
        let check = async {
            self.check_original(from, &sums).await?;
            if is_confirmed { Ok(()) } else { self.check_copy(to, &copy, &sums).await }
        };
        let checked = check.await;
        if checked.as_ref().is_err_and(|e| e.is(Kind::Corrupt)) {
            // The next run would take it for a good copy.
            objects.delete_unchanged(&[copy]).await?;
        }
        checked
    }

    /// Returns the new object, and the MD5 and the ETag of each part.
    async fn upload(
        &self,
        from: &Connected,
        (objects, key, metadata): (&DynObjects, &Bytes, &Metadata),
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(Node, Vec<String>, Vec<Vec<u8>>)> {
        let (parts, sums) = (Parts::new(self.file.attr.size, CHUNK_BYTES), &Mutex::new(BTreeMap::new()));
        let send = |id, number, range: Range<u64>| async move {
            let bytes = range.end - range.start;
            let (sum, part) =
                with_chunk(from, &self.file, range, |body| objects.part(key, &id, number, body.into())).await?;
            sums.lock().insert(number, sum);
            progress(bytes);
            Ok(part)
        };
        let (objects, condition, concurrency) = (&**objects, &Condition::Any, CONCURRENT_CHUNKS);
        let (copy, sent) = Upload { objects, locator: key, metadata, condition, parts, concurrency }.run(send).await?;
        let sums = std::mem::take(&mut *sums.lock()).into_values().collect();
        Ok((copy, sums, sent.into_iter().map(|part| part.etag).collect()))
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
            let (from, to) = (connect(dir.path(), is_source_slow).await, connect(dir.path(), !is_source_slow).await);
            let top = from.backend.root().await.unwrap().locator;
            let file = from.backend.lookup(&top, b"original").await.unwrap();
            let order = Transfer::new(file, (top, "copy".into()), false);
            let temporary = dir.path().join(str::from_utf8(&order.temporary).unwrap());
            let swap = async {
                // The clock stands still until the copy waits for its slow side.
                tokio::time::sleep(Duration::from_millis(if is_source_slow { 500 } else { 1500 })).await;
                fs::remove_file(&temporary).unwrap();
                fs::hard_link(&victim, &temporary).unwrap();
            };
            let (copied, ()) = futures::future::join(order.run(&from, &to, &|_| ()), swap).await;
            let found = (fs::read_to_string(&victim).unwrap(), fs::metadata(&victim).unwrap().mode() & 0o7777);
            assert_eq!(found, ("mine".into(), 0o640), "{content:?}, {is_source_slow}");
            assert!(is_source_slow || copied.is_err_and(|e| e.is(Kind::Stale)));
        }
    }
}
