//! Fills a mirror with the versions of files. [`efc_backend::mirror`] reads them.
//!
//! A run deletes the copies that its dataset does not need, so a mirror must have one owner. One
//! bucket can have many addresses and serve many clusters. The mirror itself therefore names it.
//!
//! Each run writes that marker again. The next one checks the copies that have been written since.

use crate::compare::Extra;
use crate::download::{interrupted, stand_in};
use crate::{SyncAction, SyncRun, Transfer, is_race};
use bytes::Bytes;
use efc_backend::mirror::{copy_bytes, is_intact, name_of};
use efc_backend::objects::{Condition, Metadata};
use efc_backend::{DynBackend, pages};
use efc_catalog::{Catalog, Walker};
use efc_common::error::Context as _;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::own_names::{OWNER_FILE, is_own_name};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const CONCURRENT_LISTINGS: usize = 16;
const OWNER_BYTES_MAX: u64 = 8192;

/// A set of file versions that belongs in a mirror.
pub struct Versions {
    /// Shows them as a tree. This is the source itself, or a snapshot of it.
    pub tree: DynBackend,
    /// Further files of the source, which hold the index of a snapshot.
    pub packs: Vec<Node>,
    /// Whether missing ones are copied. Otherwise the set only keeps its copies from deletion.
    pub is_copied: bool,
}

fn is_copy(name: &[u8], node: &Node) -> bool {
    name.len() == 32 && name.iter().all(u8::is_ascii_hexdigit) && node.attr.kind == FileKind::File
}

impl SyncRun<'_> {
    /// Returns the names of the damaged copies among those that may have changed, or among all.
    async fn find_damaged(&self, there: &HashMap<Bytes, Node>) -> Result<HashSet<Bytes>> {
        let since = if self.options.checksum { None } else { there.get(OWNER_FILE).map(|marker| marker.attr.mtime) };
        let unchecked = there.iter().filter(|(name, copy)| is_copy(name, copy) && Some(copy.attr.mtime) >= since);
        let check = async |(name, copy): (&Bytes, &Node)| match is_intact(&self.to.origin.backend, copy).await {
            Err(e) if is_race(&e) => Ok(Some(name.clone())),
            is_intact => is_intact.map(|is_intact| (!is_intact).then(|| name.clone())),
        };
        let checks = stream::iter(unchecked).map(check).buffer_unordered(self.options.concurrency.max(1));
        let damaged = checks.try_filter_map(async |name| Ok(name)).try_collect();
        self.options.stop.run_until_cancelled(damaged).await.ok_or_else(interrupted)?
    }

    /// Writes the marker again, which tells the next run that all older copies were intact.
    async fn mark_checked(&self, owner: String, dir: &Bytes) -> Result<()> {
        if self.options.dry_run {
            return Ok(());
        }
        let Some(objects) = &self.to.origin.objects else { return Ok(()) };
        let marker = self.to.origin.backend.lookup(dir, OWNER_FILE).await?;
        // Somebody may have handed the mirror over meanwhile.
        self.claim(&owner, dir, &[(OWNER_FILE.into(), marker.clone())].into()).await?;
        objects.put(&marker.locator, vec![owner.into()], &Metadata::default(), &Condition::Any).await.map(drop)
    }

    /// Makes `owner` the owner of the mirror `dir`, which holds `there`, unless it has another.
    async fn claim(&self, owner: &str, dir: &Bytes, there: &HashMap<Bytes, Node>) -> Result<()> {
        let refusal = |text: &str| Error::new(Kind::Invalid, format!("the mirror {} {text}", self.to.spec.url()));
        let objects = self.to.origin.objects.as_ref().ok_or_else(|| refusal("is not a bucket"))?;
        let key = objects.child(dir, OWNER_FILE, false)?;
        let found = there.get(OWNER_FILE);
        if found.is_none() && there.keys().any(|name| !is_own_name(name)) {
            return Err(refusal("holds other data; give the dataset an empty prefix"));
        }
        let marker = match found.filter(|marker| marker.attr.size > 0) {
            Some(marker) => marker.clone(),
            None if self.options.dry_run => return Ok(()),
            None => {
                let condition = found.map_or(Condition::Absent, |empty| Condition::Version(empty.version.clone()));
                let put = objects.put(&key, vec![owner.to_owned().into()], &Metadata::default(), &condition).await;
                // Another run may have been faster, and some stores ignore conditions.
                match objects.head(&key).await {
                    Ok((marker, _)) if marker.attr.size > 0 => marker,
                    _ => put?,
                }
            }
        };
        let read =
            self.to.origin.backend.read(&marker.locator, &marker.version, 0..marker.attr.size.min(OWNER_BYTES_MAX));
        let named = read.await?.try_collect::<Vec<_>>().await?.concat();
        if named == owner.as_bytes() {
            return Ok(());
        }
        Err(refusal(&format!(
            "belongs to {}; give this dataset a prefix of its own. If that one is gone, replace {} there with an \
             empty object",
            named.escape_ascii(),
            OWNER_FILE.escape_ascii()
        )))
    }

    /// Copies the versions that the destination lacks. Failures of single paths go to the observer.
    /// `dataset` describes the dataset, and differs from that of any other.
    ///
    /// # Errors
    /// Fails if either side cannot be opened, if the mirror is in use for anything else, or if an
    /// empty source forbids deleting.
    pub async fn fill_mirror(&self, dataset: &str, sets: &[Versions]) -> Result<()> {
        let open = async {
            let dir = self.to.origin.backend.root().await?.locator;
            let mut there = HashMap::new();
            let mut pages = pages(&self.to.origin.backend, &dir);
            while let Some(page) = pages.try_next().await? {
                there.extend(page.entries.into_iter().map(|entry| (entry.name, entry.node)));
            }
            Ok::<_, Error>((dir.clone(), there))
        };
        let (dir, there) = &open.await.context(format!("cannot list the mirror {}", self.to.spec.url()))?;
        let source = self.from.spec.id();
        let wanted = &Mutex::new(HashSet::new());
        let owner = format!("{} ({source}) of {dataset}", self.from.spec.url());
        self.claim(&owner, dir, there).await?;
        let damaged = &Mutex::new(self.find_damaged(there).await.context("cannot check the mirror")?);
        for Versions { tree, packs, is_copied } in sets {
            let top = tree.root().await.context(format!("cannot open {}", self.from.spec.url()))?;
            let catalog = &Catalog::at_origin(tree.clone());
            let files = Walker { catalog, max_age: Duration::ZERO, concurrency: CONCURRENT_LISTINGS }.walk(top);
            let packs = stream::iter(packs.iter().map(|pack| (b"(the index)".to_vec(), Ok(pack.clone()))));
            let is_live = !tree.capabilities().is_index;
            let visit = |(path, node): (Vec<u8>, Result<Node>)| async move {
                if is_live && !path.is_empty() && node.as_ref().is_err_and(is_race) {
                    return self.vanished(&path);
                }
                let Some(node) =
                    self.note(&path, node).filter(|node| node.attr.kind == FileKind::File && node.attr.size > 0)
                else {
                    return;
                };
                if *is_copied && path.rsplit(|byte| *byte == b'/').next() == Some(OWNER_FILE) {
                    let text = "the source holds a mirror under another address; choose a prefix outside";
                    self.note::<()>(&path, Err(Error::new(Kind::Invalid, text)));
                    return;
                }
                let name = Bytes::from(name_of(source, &node.locator, &node.version));
                let is_admitted = !path.starts_with(b"/") || self.options.filter.admits(&path, false);
                if !wanted.lock().insert(name.clone()) || !is_copied || !is_admitted {
                    return;
                }
                self.files.fetch_add(1, Relaxed);
                let is_whole = there.get(&name).is_some_and(|copy| copy.attr.size == copy_bytes(node.attr.size));
                if is_whole && !damaged.lock().contains(&name) {
                    return self.observer.acted(SyncAction::Keep, &path);
                }
                let copy = |node| self.copy(&path, Transfer::new(node, dir.clone(), name.clone(), true));
                let mut copied = copy(node.clone()).await;
                if !is_live && copied.as_ref().is_err_and(|e| e.is(Kind::Stale)) {
                    copied = async { copy(stand_in(tree, &path, node).await?).await }.await;
                }
                match copied {
                    Ok(()) => _ = damaged.lock().remove(&name),
                    // A mirror need not have a version that is gone.
                    Err(e) if is_live && e.is(Kind::Stale) => self.vanished(&path),
                    // Another run has aborted this upload, because it has finished its own.
                    Err(e) if is_race(&e) && self.to.origin.backend.lookup(dir, &name).await.is_ok() && !is_whole => {
                        self.observer.acted(SyncAction::Keep, &path);
                    }
                    failed => _ = self.note(&path, failed),
                }
            };
            let files = files.chain(packs).take_until(self.options.stop.cancelled());
            files.for_each_concurrent(self.options.concurrency.max(1), visit).await;
        }
        self.observer.all_found();
        self.finish().await;
        let unmended = damaged.lock().len();
        if unmended == 0 {
            self.mark_checked(owner, dir).await?;
        } else if !self.options.dry_run {
            tracing::warn!(unmended, "the mirror has damaged copies of other versions, which readers will not use");
        }
        if self.may_delete()? {
            let wanted = std::mem::take(&mut *wanted.lock());
            let old = there.iter().filter(|(name, node)| is_copy(name, node) && !wanted.contains(*name));
            let extra = |(name, node): (&Bytes, &Node)| Extra {
                path: name.to_vec(),
                dir: dir.clone(),
                entry: Entry { name: name.clone(), node: node.clone() },
            };
            self.delete_all(old.map(extra).collect(), None).await?;
        }
        Ok(())
    }
}
