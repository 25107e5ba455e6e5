//! Creates a snapshot: lists the source, completes its entries and stores the new pages.

use super::checksums::{Checksums, Recorder};
use super::index::Index;
use super::manifest::{FORMAT, Manifest, Pack, TopPlace};
use super::page::{Content, Hash, Totals, decode_record, encode_record, key_in, locate, path_of, split_key};
use super::scan::{CONCURRENT_REQUESTS, Scanner, cannot_show};
use super::sort::Sorter;
use super::store::{IndexStore, pack_name};
use super::writer::TreeWriter;
use bytes::Bytes;
use efc_backend::connect::Connected;
use efc_backend::names;
use efc_client::peers::Peers;
use efc_common::acl::{Acl, Whom};
use efc_common::error::Context as _;
use efc_common::id::hex;
use efc_common::node::{FileKind, Node};
use efc_common::snapshot::check_name;
use efc_common::source::SourceSpec;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::index::Place;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The number of entries that are completed together.
const BATCH_ENTRIES: usize = 4096;
/// A snapshot with more packs is not shared, so that no manifest grows without end.
const PACKS_MAX: usize = 2000;

/// The memory for the pages of the previous snapshot, which is read in order.
const BASE_CACHE_BYTES: u64 = 16 << 20;

/// How far a build has come.
#[derive(Debug, Default)]
pub struct BuildProgress {
    /// The files that have been listed.
    pub found_files: AtomicU64,
    /// Their size.
    pub found_bytes: AtomicU64,
    /// The files that are in the index.
    pub files: AtomicU64,
    /// Their size.
    pub bytes: AtomicU64,
}

/// The settings for creating snapshots of one source.
pub struct SnapshotBuilder<'a> {
    /// The source.
    pub source: &'a SourceSpec,
    /// The connection to it.
    pub origin: &'a Connected,
    /// The workers that share the listing.
    pub workers: Option<&'a Peers>,
    /// Where the index goes.
    pub store: &'a Arc<IndexStore>,
    /// Whether to share the unchanged pages of the source's latest snapshot in `store`.
    pub shares_pages: bool,
    /// Whether to look for ACLs. On a NAS, that costs a request for each file.
    pub reads_acls: bool,
    /// Which files get a checksum.
    pub checksums: Checksums,
    /// Is updated as the build goes on.
    pub progress: &'a BuildProgress,
}

/// An entry on its way into the index.
struct Draft {
    key: Bytes,
    record: Bytes,
    node: Node,
    is_gone: bool,
}

/// Returns a mode that gives nobody more than `acl` does. A snapshot holds no ACLs.
fn narrowed(mode: u32, acl: &Acl) -> u32 {
    let mask = acl.bits(Whom::Mask).unwrap_or(7);
    let mut group = acl.bits(Whom::OwningGroup).unwrap_or(0) & mask;
    let mut others = mode & 7;
    for (whom, bits) in acl.rules() {
        group &= if matches!(whom, Whom::User(_)) { *bits } else { 7 };
        others &= if matches!(whom, Whom::User(_) | Whom::Group(_)) { bits & mask } else { 7 };
    }
    mode & !0o77 | group << 3 | others
}

/// Returns the pages of `base` that a new index may refer to.
async fn known_pages(base: &Index) -> Result<HashMap<Hash, Place>> {
    let mut known = HashMap::new();
    let fits = |place: &Place| base.manifest().packs.contains_key(&place.pack);
    base.each_page(|hash, place| known.extend(hash.try_into().ok().zip(Some(place).filter(fits)))).await?;
    Ok(known)
}

impl SnapshotBuilder<'_> {
    /// Creates the snapshot `name` of `dataset`, which is empty for a source without one.
    ///
    /// Sorting blocks the calling thread for fractions of a second at a time.
    ///
    /// # Errors
    /// Returns [`Kind::AlreadyExists`] if the name is taken, or the error of the source or the
    /// store. An error with the context `index` means that the store takes no files.
    pub async fn build(&self, dataset: &str, name: &str) -> Result<Manifest> {
        check_name(name)?;
        let store = self.store;
        let source = self.source.url();
        let created_ms = now_us() / 1000;
        let dataset = dataset.to_string();
        let name = name.to_string();
        let new = Manifest {
            format: FORMAT,
            dataset,
            name,
            digest: hex(&Hash::default()),
            source,
            created_ms,
            ..Manifest::default()
        };
        let taken = || {
            let text = format!("{} has a snapshot `{}`; choose another name, or delete it", store.url(), new.name);
            Error::new(Kind::AlreadyExists, text)
        };
        if store.has(&new.dataset, &new.name).await? {
            return Err(taken());
        }
        let earlier = if self.shares_pages { store.manifests().await? } else { Vec::new() };
        let shared = earlier.into_iter().flatten().filter(|m| m.source == new.source && m.packs.len() <= PACKS_MAX);
        let base = shared.max_by_key(|m| m.created_ms);
        let pin = store.pin(base.as_ref().unwrap_or(&new)).await;
        let pin = pin
            .context("cannot write the index; choose another place with --index URL")
            .map_err(|e| e.with("index", store.url()))?;
        let mut written = Vec::new();
        let built = self.write_index(new.clone(), base, &mut written).await;
        let published = match &built {
            Ok(manifest) => store.publish(manifest).await,
            Err(_) => Ok(()),
        };
        let is_taken = published.as_ref().is_err_and(|e| matches!(e.kind(), Kind::Conflict | Kind::AlreadyExists));
        // After any other error, the manifest may be there. A later deletion removes leftovers.
        let unused = if built.is_err() || is_taken { written } else { Vec::new() };
        for name in unused.into_iter().map(pack_name).chain([pin]) {
            if store.remove(&name).await.is_err() {
                break;
            }
        }
        if is_taken { Err(taken()) } else { published.and(built) }
    }

    /// Opens the previous snapshot, unless it has lost a pack.
    async fn open_base(&self, base: Option<Manifest>) -> Result<Option<Index>> {
        match base {
            Some(base) if self.store.is_complete(&base).await? => {
                Index::open(self.store.clone(), self.source.clone(), base, BASE_CACHE_BYTES).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Stores the index for `manifest`, and adds the id of each new pack to `written`.
    async fn write_index(
        &self,
        mut manifest: Manifest,
        base: Option<Manifest>,
        written: &mut Vec<u64>,
    ) -> Result<Manifest> {
        let base = self.open_base(base).await?;
        let known = match &base {
            Some(base) => known_pages(base).await?,
            None => HashMap::new(),
        };
        manifest.packs = base.as_ref().map(|base| base.manifest().packs.clone()).unwrap_or_default();
        if let Some(objects) = &self.origin.objects {
            // A key that may not ask cannot read old versions either.
            manifest.is_versioned = objects.keeps_versions().await.unwrap_or(false);
        }
        let scanner = Scanner::new(self.source.clone(), self.origin.clone(), self.workers.cloned());
        let mut sorter = scanner.scan(self.progress).await?;
        let recorder = Recorder::new(self, base, manifest.is_versioned);
        let mut writer = TreeWriter::new(known)?;
        let mut with_attributes = None;
        let mut top = None;
        while top.is_none() {
            let mut batch = self.next_batch(&mut sorter, &mut with_attributes)?;
            let incomplete =
                Vec::from_iter(batch.iter_mut().filter(|draft| self.is_incomplete(&draft.node, &recorder)));
            let complete = |draft| self.complete(draft, &recorder);
            stream::iter(incomplete).map(Ok).try_for_each_concurrent(CONCURRENT_REQUESTS, complete).await?;
            top = batch.is_empty().then(|| writer.finish()).transpose()?;
            for Draft { key, record, node: Node { attr, .. }, .. } in batch.into_iter().filter(|draft| !draft.is_gone) {
                let is_dir = attr.kind == FileKind::Directory;
                manifest.directories += u64::from(is_dir && !key.is_empty());
                manifest.files += u64::from(!is_dir);
                manifest.bytes = manifest.bytes.saturating_add(if attr.kind == FileKind::File { attr.size } else { 0 });
                let totals = Totals::of_entry(&key, attr.kind, attr.size);
                writer.add(key, record, totals)?;
            }
            for (id, bytes) in std::mem::take(&mut writer.full) {
                written.push(id);
                let node = self.store.write(&pack_name(id), bytes.into()).await.context("cannot write the index")?;
                manifest.added_bytes += node.attr.size;
                manifest.packs.insert(id, Pack::of(&node));
            }
            self.progress.files.store(manifest.files, Relaxed);
            self.progress.bytes.store(manifest.bytes, Relaxed);
            tokio::task::yield_now().await;
        }
        let (hash, place) = top.unwrap_or_default();
        manifest.packs.retain(|id, _| writer.used.contains(id));
        Ok(Manifest { digest: hex(&hash), top: TopPlace(place.pack, place.offset, place.length), ..manifest })
    }

    /// Returns the next entries, each once. `with_attributes` is the key of the latest directory
    /// whose objects have attributes, followed by its NUL.
    fn next_batch(&self, sorter: &mut Sorter, with_attributes: &mut Option<Bytes>) -> Result<Vec<Draft>> {
        let mut batch = Vec::with_capacity(BATCH_ENTRIES);
        while batch.len() < BATCH_ENTRIES
            && let Some((key, mut record)) = sorter.next()?
        {
            if record.is_empty() {
                *with_attributes = Some(key);
                continue;
            }
            let mut node = decode_record(record.clone())?.0;
            while let Some(other) = sorter.next_with(&key)? {
                // A directory keeps its name, and its longest record is that of its marker.
                let mut loser = (decode_record(other.clone())?.0, other);
                let rank = |node: &Node, record: &Bytes| (node.attr.kind == FileKind::Directory, record.len());
                if rank(&loser.0, &loser.1) > rank(&node, &record) {
                    loser = (std::mem::replace(&mut node, loser.0), std::mem::replace(&mut record, loser.1));
                }
                if self.origin.objects.is_some() && loser.0.attr.kind != node.attr.kind {
                    self.rename_beside_dir(sorter, &key, loser.0)?;
                }
            }
            let has_attributes = with_attributes.as_ref().is_some_and(|dir| key.starts_with(dir));
            node.attr.partial |= has_attributes && node.attr.kind == FileKind::File;
            batch.push(Draft { key, record, node, is_gone: false });
        }
        Ok(batch)
    }

    /// Gives an object the name that it has beside a directory of its own name.
    fn rename_beside_dir(&self, sorter: &mut Sorter, key: &[u8], mut node: Node) -> Result<()> {
        let (dir, name) = split_key(key);
        let Some(segment) = names::decode(name) else { return Ok(()) };
        locate(self.source, key, &mut node);
        let name = names::encode(&segment.bytes, true);
        if name.len() > names::NAME_BYTES_MAX {
            return Err(cannot_show(&path_of(key), "its name is too long"));
        }
        let key = key_in(dir, &name);
        let record = encode_record(self.source, &key, &node, Content::default());
        sorter.insert((key.into(), record.into()));
        Ok(())
    }

    fn may_have_acl(&self, node: &Node) -> bool {
        let can = self.origin.backend.capabilities();
        self.reads_acls
            && can.acl
            && (node.attr.has_xattrs || !can.shared_listing)
            && node.attr.kind != FileKind::Symlink
    }

    fn is_incomplete(&self, node: &Node, recorder: &Recorder<'_>) -> bool {
        node.attr.partial || node.attr.kind == FileKind::Symlink || self.may_have_acl(node) || recorder.wants(node)
    }

    /// Fetches what listings lack: an object's attributes, a file's checksum, a link's target and
    /// the effect of an ACL.
    async fn describe(&self, path: &[u8], node: &mut Node, recorder: &Recorder<'_>) -> Result<Content> {
        let backend = &self.origin.backend;
        if node.attr.partial {
            *node = node.clone().with_attributes(backend.getattr(&node.locator).await?);
        }
        let mut content = Content { checksum: recorder.checksum(path, node).await?, ..Content::default() };
        if node.attr.kind == FileKind::Symlink {
            content.target = backend.readlink(&node.locator).await?;
        }
        if self.may_have_acl(node)
            && let Some(acl) = backend.acls(&node.locator).await?.access.filter(|acl| !acl.is_minimal())
        {
            node.attr.mode = Some(narrowed(node.attr.mode.unwrap_or(acl.mode()), &acl));
        }
        Ok(content)
    }

    /// Describes the file that has taken the place of a listed one, which can be hours ago.
    async fn describe_again(&self, path: &[u8], node: &mut Node, recorder: &Recorder<'_>) -> Result<Content> {
        let backend = &self.origin.backend;
        let mut found = backend.root().await?;
        for name in path.split(|byte| *byte == b'/').skip(1) {
            found = backend.lookup(&found.locator, name).await?;
        }
        if found.attr.kind == FileKind::Directory {
            return Err(Error::new(Kind::NotFound, "a directory has taken the file's place"));
        }
        *node = found;
        self.describe(path, node, recorder).await
    }

    async fn complete(&self, draft: &mut Draft, recorder: &Recorder<'_>) -> Result<()> {
        let is_gone = |e: &Error| matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotADirectory);
        let node = &mut draft.node;
        let path = path_of(&draft.key);
        locate(self.source, &draft.key, node);
        // A directory stays, because its entries may have been listed.
        let may_go = node.attr.kind != FileKind::Directory;
        let mut described = self.describe(&path, node, recorder).await;
        if may_go && described.as_ref().is_err_and(is_gone) {
            described = self.describe_again(&path, node, recorder).await;
        }
        let content = match described {
            Err(e) if is_gone(&e) => {
                draft.is_gone = may_go;
                Content::default()
            }
            described => described.map_err(|e| e.with("path", path.escape_ascii()))?,
        };
        draft.record = encode_record(self.source, &draft.key, node, content).into();
        Ok(())
    }
}
