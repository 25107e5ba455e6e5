//! Keeps packs and manifests in one directory of a bucket, an NFS export or a local disk.
//!
//! All these files are immutable. A pack stays while any manifest names it. A build *pins* the
//! packs that it shares, with a copy of their manifest, so that no deletion can take them from it.

use super::damaged;
use super::manifest::Manifest;
use super::page::{PAGE_BYTES_MAX, Page, hash};
use bytes::Bytes;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::object::options_from_env;
use efc_backend::objects::{Condition, Metadata};
use efc_backend::tree::{NewKind, NewNode, RenameMode};
use efc_client::peers::{Peers, ReadFlags, concat};
use efc_common::block::{SEGMENT_BYTES, split_blocks};
use efc_common::error::Context as _;
use efc_common::id::hex;
use efc_common::node::{Entry, Node, Time};
use efc_common::own_names::INDEX_DIR;
use efc_common::snapshot::{check_name, select};
use efc_common::source::{SecretRef, SourceSpec, kind_of};
use efc_common::user::User;
use efc_common::{Error, Kind, Result};
use efc_proto::index::Place;
use futures::{StreamExt, TryStreamExt, stream};
use moka::sync::Cache;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::OnceCell;

const MANIFEST: &str = ".snapshot";
const PACK: &str = ".pack";
const PIN: &str = ".pin";
/// A file that is being written to a file system.
const PART: &str = ".part";
const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// What a build has left this long ago belongs to none that still runs.
const LEFTOVER_SECS: i64 = 7 * 86_400;
const CONCURRENT_REQUESTS: usize = 16;
/// The number of segments kept by a reader that has no workers.
const SEGMENTS_KEPT: u64 = 16;
/// The owner of what root creates on an export with `root_squash`.
const SQUASHED_ROOT: u32 = 65_534;

/// The directory that holds the snapshots of a source.
pub struct IndexStore {
    location: SourceSpec,
    /// Starts the names of the URL's manifests. Several sources can share a place outside them.
    scope: String,
    origin: Connected,
    workers: Option<Peers>,
    dir: OnceCell<Bytes>,
    /// By pack and offset.
    segments: Cache<(u64, u64), Bytes>,
}

pub(super) fn pack_name(id: u64) -> String {
    format!("{id:016x}{PACK}")
}

/// Fails if another user can have written `node`. An index says who may read each file, so its
/// author could open any of them.
fn check_owner(node: &Node) -> Result<()> {
    let owner = node.attr.uid.unwrap_or(0);
    let mode = node.attr.mode.unwrap_or(0) & 0o7777;
    if [0, SQUASHED_ROOT, User::own().uid].contains(&owner) && mode & 0o022 == 0 {
        return Ok(());
    }
    let text = "another user can write the index; if you trust it, run `chown -R root` and `chmod -R go-w` on it";
    Err(Error::new(Kind::PermissionDenied, text).with("owner", owner).with("mode", format!("{mode:o}")))
}

fn new_node(kind: NewKind, mode: u32) -> NewNode {
    NewNode { kind, mode, uid: User::own().uid, gid: User::own().gid }
}

impl IndexStore {
    /// Parses the `url` of another place than `source` for its index. A store of the same kind gets
    /// the source's options and credentials, and any other those of the environment.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the URL is malformed.
    pub fn location(source: &SourceSpec, url: &str) -> Result<SourceSpec> {
        let parsed = match kind_of(url) == Some(source.kind) {
            true => SourceSpec::parse(url, source.options.clone(), source.secret.clone()),
            false => SourceSpec::parse(url, options_from_env(url, &Default::default())?, SecretRef::Env),
        };
        parsed.context("the location of the index")
    }

    /// Returns the store at `location`, or else in `source`, to which `origin` is connected. Pages
    /// are read through `workers`, if there are any. This sends no request to the store.
    ///
    /// # Errors
    /// Fails if an option or a credential of `location` is invalid.
    pub async fn new(
        source: &SourceSpec,
        origin: &Connected,
        location: Option<SourceSpec>,
        workers: Option<&Peers>,
    ) -> Result<Arc<IndexStore>> {
        let (location, origin, workers) = match location {
            None => (source.clone(), origin.clone(), workers.cloned()),
            Some(other) => {
                let origin = connect_counted(&other, None).await.context("the location of the index")?;
                let keys = origin.keys_to_send().await?;
                let workers =
                    if other.kind.is_local() { None } else { workers.map(|w| w.for_source(other.clone(), keys)) };
                (other, origin, workers)
            }
        };
        let scope = hex(&hash(source.url().as_bytes())[..8]);
        Ok(Arc::new(IndexStore {
            scope: if location.url() == source.url() { String::new() } else { format!("~{scope}@") },
            location,
            origin,
            workers,
            dir: OnceCell::new(),
            segments: Cache::new(SEGMENTS_KEPT),
        }))
    }

    /// Returns the URL of the directory.
    pub fn url(&self) -> String {
        format!("{}/{INDEX_DIR}", self.location.url().trim_end_matches('/'))
    }

    fn manifest_name(&self, dataset: &str, name: &str) -> String {
        if dataset.is_empty() {
            format!("{}{name}{MANIFEST}", self.scope)
        } else {
            format!("{dataset}@{name}{MANIFEST}")
        }
    }

    /// Returns the locator of the directory, or [`Kind::NotFound`] unless it `creates` that.
    async fn dir(&self, creates: bool) -> Result<&Bytes> {
        let find = async || {
            let Some(tree) = &self.origin.tree else { return Ok(format!("{}{INDEX_DIR}/", self.location.path).into()) };
            let top = self.origin.backend.root().await?.locator;
            let name = INDEX_DIR.as_bytes();
            // The index names the files of private directories too.
            if creates
                && let Err(e) = tree.create(&top, name, &new_node(NewKind::Directory, 0o700)).await
                && !e.is(Kind::AlreadyExists)
            {
                return Err(e);
            }
            let dir = self.origin.backend.lookup(&top, name).await?;
            check_owner(&dir).map(|()| dir.locator).map_err(|e| e.with("directory", self.url()))
        };
        self.dir.get_or_try_init(find).await
    }

    pub(super) async fn find_file(&self, name: &str) -> Result<Node> {
        let dir = self.dir(false).await?;
        match &self.origin.objects {
            Some(objects) => Ok(objects.head(&objects.child(dir, name.as_bytes(), false)?).await?.0),
            None => self.origin.backend.lookup(dir, name.as_bytes()).await,
        }
    }

    async fn files(&self) -> Result<Vec<Entry>> {
        let list = async {
            crate::Catalog::at_origin(self.origin.backend.clone())
                .list_at_origin(self.dir(false).await?, u32::MAX)
                .await
        };
        match list.await {
            Err(e) if e.is(Kind::NotFound) && e.context("code") != Some("NoSuchBucket") => Ok(Vec::new()),
            listed => Ok(listed.context(format!("cannot list {}", self.url()))?.entries.iter().collect()),
        }
    }

    async fn read(&self, file: &Node, range: Range<u64>) -> Result<Bytes> {
        let pieces: Vec<Bytes> =
            self.origin.backend.read(&file.locator, &file.version, range).await?.try_collect().await?;
        Ok(pieces.concat().into())
    }

    /// Writes a new file, which appears whole or not at all.
    pub(super) async fn write(&self, name: &str, bytes: Bytes) -> Result<Node> {
        let dir = self.dir(true).await?;
        let name = name.as_bytes();
        let Some(tree) = &self.origin.tree else {
            let objects =
                self.origin.objects.as_ref().ok_or_else(|| Error::new(Kind::Unsupported, "it is read-only"))?;
            return objects
                .put(&objects.child(dir, name, false)?, vec![bytes], &Metadata::default(), &Condition::Absent)
                .await;
        };
        let part = format!("{:016x}{PART}", rand::random::<u64>()).into_bytes();
        let write = async {
            let file = tree.create(dir, &part, &new_node(NewKind::File, 0o644)).await?;
            tree.open(&file.locator, true).await?.write_durably(&[(0, bytes)]).await?;
            tree.rename((dir, &part), (dir, name), RenameMode::NoReplace).await
        };
        let written = write.await;
        if written.is_err() {
            // A later deletion removes what this leaves.
            _ = tree.remove(dir, &part, false).await;
        }
        written
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        let dir = match self.dir(false).await {
            Err(e) if e.is(Kind::NotFound) => return Ok(()),
            dir => dir?,
        };
        let removed = match (&self.origin.tree, &self.origin.objects) {
            (Some(tree), _) => tree.remove(dir, name.as_bytes(), false).await,
            (_, Some(objects)) => {
                let failed = objects.delete(&[objects.child(dir, name.as_bytes(), false)?]).await?;
                failed.into_iter().next().map_or(Ok(()), |(_, e)| Err(e))
            }
            _ => Err(Error::new(Kind::Unsupported, "it is read-only")),
        };
        removed.or_else(|e| if e.is(Kind::NotFound) { Ok(()) } else { Err(e.with("file", name)) })
    }

    async fn read_manifest(&self, name: &[u8], file: &Node) -> Result<Manifest> {
        if self.origin.tree.is_some() {
            // The owner of the source can swap the directory after it has been checked.
            check_owner(file).map_err(|e| e.with("file", name.escape_ascii()))?;
        }
        let bytes = self.read(file, 0..file.attr.size.min(MANIFEST_BYTES_MAX)).await;
        bytes.and_then(|json| Manifest::decode(&json)).map_err(|e| e.with("file", name.escape_ascii()))
    }

    async fn read_manifests(&self, files: Vec<Entry>) -> Vec<Result<Manifest>> {
        let read = async |file: Entry| self.read_manifest(&file.name, &file.node).await;
        stream::iter(files).map(read).buffered(CONCURRENT_REQUESTS).collect().await
    }

    /// Returns the manifest of each snapshot here, whatever its source, or why it cannot be read.
    pub(super) async fn manifests(&self) -> Result<Vec<Result<Manifest>>> {
        let mut files = self.files().await?;
        files.retain(|file| file.name.ends_with(MANIFEST.as_bytes()));
        Ok(self.read_manifests(files).await)
    }

    /// Returns the manifest of each snapshot of the source's URL, or why it cannot be read.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub async fn list(&self) -> Result<Vec<Result<Manifest>>> {
        let mut files = self.files().await?;
        let is_own = |rest: &[u8]| rest.ends_with(MANIFEST.as_bytes()) && !rest.contains(&b'@');
        files.retain(|file| file.name.strip_prefix(self.scope.as_bytes()).is_some_and(is_own));
        Ok(self.read_manifests(files).await)
    }

    /// Returns a snapshot of the source's URL. `wanted` is a name, a digest or `latest`.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if there is none, or the error of the store.
    pub async fn find(&self, wanted: &str) -> Result<Manifest> {
        let found = if check_name(wanted).is_ok() {
            let name = self.manifest_name("", wanted);
            match self.find_file(&name).await {
                Err(e) if e.is(Kind::NotFound) => None,
                file => Some(self.read_manifest(name.as_bytes(), &file.context(self.url())?).await?),
            }
        } else {
            // The newest one may be the one that cannot be read.
            let all = self.list().await?.into_iter().collect::<Result<Vec<_>>>()?;
            select(all, wanted, |m| (&m.name, &m.digest, m.created_ms))
        };
        let missing = || format!("{} has no snapshot `{wanted}`; `efc snapshot list` shows all", self.url());
        found.ok_or_else(|| Error::new(Kind::NotFound, missing()))
    }

    /// Returns whether `dataset`, which may be empty, has a manifest of this name here.
    ///
    /// # Errors
    /// Returns the error of the store.
    pub async fn has(&self, dataset: &str, name: &str) -> Result<bool> {
        match self.find_file(&self.manifest_name(dataset, name)).await {
            Err(e) if e.is(Kind::NotFound) => Ok(false),
            found => found.map(|_| true),
        }
    }

    pub(super) async fn publish(&self, manifest: &Manifest) -> Result<()> {
        self.write(&self.manifest_name(&manifest.dataset, &manifest.name), manifest.encode()?.into()).await.map(drop)
    }

    /// Keeps the packs of `manifest` until the file whose name this returns is removed. They are
    /// safe only if the snapshot still exists afterwards.
    pub(super) async fn pin(&self, manifest: &Manifest) -> Result<String> {
        let name = format!("{:016x}{PIN}", rand::random::<u64>());
        self.write(&name, manifest.encode()?.into()).await.map(|_| name)
    }

    /// Returns whether every pack of `manifest` is there, with its full size.
    pub(super) async fn is_complete(&self, manifest: &Manifest) -> Result<bool> {
        let files = self.files().await?;
        let there = HashSet::<_>::from_iter(files.iter().map(|file| (&file.name[..], file.node.attr.size)));
        let has_packs = manifest.packs.iter().all(|(id, pack)| there.contains(&(pack_name(*id).as_bytes(), pack.size)));
        Ok(has_packs && self.has(&manifest.dataset, &manifest.name).await?)
    }

    /// Deletes a snapshot and the packs that no other one needs. Returns the freed bytes.
    ///
    /// # Errors
    /// Returns the error of the store. If another manifest cannot be read, all packs stay.
    pub async fn delete(&self, dataset: &str, name: &str) -> Result<u64> {
        let name = self.manifest_name(dataset, name);
        let own = match async { self.read_manifest(name.as_bytes(), &self.find_file(&name).await?).await }.await {
            Err(e) if e.is(Kind::Corrupt) || e.is(Kind::NotFound) => HashSet::new(),
            manifest => manifest?.packs.into_keys().map(pack_name).collect(),
        };
        self.remove(&name).await?;
        let files = self.files().await?;
        let now = Time::now().secs;
        let is = |file: &Entry, kind: &str| file.name.ends_with(kind.as_bytes());
        let is_old = |file: &Entry| now.saturating_sub(file.node.attr.mtime.secs) > LEFTOVER_SECS;
        let roots = files.iter().filter(|file| is(file, MANIFEST) || is(file, PIN) && !is_old(file)).cloned().collect();
        let mut needed = HashSet::new();
        for manifest in self.read_manifests(roots).await {
            let text = "the snapshot is deleted, but its index stays, because another one cannot be read";
            needed.extend(manifest.context(text)?.packs.into_keys().map(pack_name));
        }
        let mut freed = 0;
        for file in files.iter().filter(|file| [PACK, PIN, PART].iter().any(|kind| is(file, kind))) {
            let name = String::from_utf8_lossy(&file.name).into_owned();
            if !needed.contains(&name) && (own.contains(&name) || is_old(file)) {
                self.remove(&name).await?;
                freed += file.node.attr.size;
            }
        }
        Ok(freed)
    }

    /// Reads the page with this `hash`, through the workers if possible.
    pub(super) async fn read_page(&self, manifest: &Manifest, place: &Place, hash: &[u8]) -> Result<Page> {
        let range = place.offset..place.offset.saturating_add(place.length.into());
        let name = pack_name(place.pack);
        let fits = |size| !range.is_empty() && range.end <= size && place.length as usize <= PAGE_BYTES_MAX;
        let named = |e: Error| e.with("snapshot", &manifest.name).with("file", format!("{}/{name}", self.url()));
        let pack = manifest.packs.get(&place.pack).filter(|pack| fits(pack.size));
        let pack = pack.ok_or_else(|| named(damaged("a page lies outside its pack")))?.node();
        match self.read_known(place.pack, pack, range.clone()).await.and_then(|bytes| Page::decode(&bytes, hash)) {
            Ok(page) => return Ok(page),
            Err(e) => tracing::debug!(error = %e, "looking up a pack of the index again"),
        }
        // The workers may be down, and a copy of the index has other versions.
        let pack = match self.find_file(&name).await {
            Err(e) if e.is(Kind::NotFound) => return Err(named(damaged("a pack is missing"))),
            Ok(pack) if !fits(pack.attr.size) => return Err(named(damaged("a pack is truncated"))),
            found => found.map_err(named)?,
        };
        self.read(&pack, range).await.and_then(|bytes| Page::decode(&bytes, hash)).map_err(named)
    }

    /// Reads from a pack as its manifest describes it.
    async fn read_known(&self, id: u64, pack: Node, range: Range<u64>) -> Result<Bytes> {
        if let Some(workers) = &self.workers {
            let dir = if workers.needs_places() { self.dir(false).await? } else { &Bytes::new() };
            let file = workers.file(pack, dir, pack_name(id).as_bytes());
            let mut chunks = Vec::new();
            for piece in split_blocks(range) {
                chunks.extend(workers.read(&file, piece, ReadFlags::default())?.collect().await?);
            }
            return Ok(concat(&chunks));
        }
        // The next pages are probably needed too.
        let start = range.start / u64::from(SEGMENT_BYTES) * u64::from(SEGMENT_BYTES);
        let end = range.end.max(start + u64::from(SEGMENT_BYTES)).min(pack.attr.size);
        let bytes = match self.segments.get(&(id, start)).filter(|bytes| bytes.len() as u64 >= end - start) {
            Some(bytes) => bytes,
            None => self.read(&pack, start..end).await?,
        };
        self.segments.insert((id, start), bytes.clone());
        let inside = bytes.get((range.start - start) as usize..(range.end - start) as usize);
        inside.map(|inside| bytes.slice_ref(inside)).ok_or_else(|| damaged("a pack is truncated"))
    }
}
