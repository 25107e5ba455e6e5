//! Fills a mirror with the versions of files. [`efc_backend::mirror`] reads them.

use super::compare::Extra;
use super::{SyncAction, SyncRun, Transfer};
use crate::{Catalog, Walker};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::mirror::name_of;
use efc_common::error::Context as _;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::{Error, Result};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const CONCURRENT_LISTINGS: usize = 16;

/// A set of file versions that belongs in a mirror.
pub struct Versions {
    /// Shows them as a tree. This is the source itself, or a snapshot of it.
    pub tree: DynBackend,
    /// Further files of the source, which hold the index of a snapshot.
    pub packs: Vec<Node>,
    /// Whether missing ones are copied. Otherwise the set only keeps its copies from deletion.
    pub is_copied: bool,
}

impl SyncRun<'_> {
    /// Copies the versions that the destination lacks. Failures of single paths go to the observer.
    ///
    /// # Errors
    /// Fails if either side cannot be opened, or if an empty source forbids deleting.
    pub async fn fill_mirror(&self, sets: &[Versions]) -> Result<()> {
        let open = async {
            let (dir, mut there, mut cursor) = (self.to.origin.backend.root().await?.locator, HashMap::new(), None);
            loop {
                let page = self.to.origin.backend.list(&dir, cursor).await?;
                there.extend(page.entries.into_iter().map(|entry| (entry.name, entry.node)));
                cursor = page.next;
                if cursor.is_none() {
                    return Ok::<_, Error>((dir, there));
                }
            }
        };
        let (dir, there) = &open.await.context(format!("cannot list the mirror {}", self.to.spec.url()))?;
        let (source, wanted) = (self.from.spec.id(), &Mutex::new(HashSet::new()));
        for Versions { tree, packs, is_copied } in sets {
            let top = tree.root().await.context(format!("cannot open {}", self.from.spec.url()))?;
            let catalog = &Catalog::at_origin(tree.clone());
            let files = Walker { catalog, max_age: Duration::ZERO, concurrency: CONCURRENT_LISTINGS }.walk(top);
            let packs = stream::iter(packs.iter().map(|pack| (b"(the index)".to_vec(), Ok(pack.clone()))));
            let visit = |(path, node): (Vec<u8>, Result<Node>)| async move {
                let Some(node) =
                    self.note(&path, node).filter(|node| node.attr.kind == FileKind::File && node.attr.size > 0)
                else {
                    return;
                };
                let name = Bytes::from(name_of(source, &node.locator, &node.version));
                let is_admitted = !path.starts_with(b"/") || self.options.filter.admits(&path, false);
                if !wanted.lock().insert(name.clone()) || !is_copied || !is_admitted {
                    return;
                }
                self.files.fetch_add(1, Relaxed);
                match there.get(&name).is_some_and(|copy| copy.attr.size == node.attr.size) {
                    true => self.observer.acted(SyncAction::Keep, &path),
                    false => {
                        _ = self.note(&path, self.copy(&path, Transfer::new(node, (dir.clone(), name), true)).await)
                    }
                }
            };
            files.chain(packs).for_each_concurrent(self.options.concurrency.max(1), visit).await;
        }
        self.observer.all_found();
        self.finish().await;
        if self.may_delete()? {
            let wanted = std::mem::take(&mut *wanted.lock());
            let is_copy = |name: &Bytes, node: &Node| {
                name.len() == 32 && name.iter().all(u8::is_ascii_hexdigit) && node.attr.kind == FileKind::File
            };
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
