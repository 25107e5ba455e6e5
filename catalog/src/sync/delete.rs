//! Deletes what only the destination has.

use super::compare::Extra;
use super::{SyncAction, SyncRun};
use efc_common::node::{Entry, FileKind};
use efc_common::{Kind, Result};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};

impl SyncRun<'_> {
    /// Returns whether all of them are gone. What the filter leaves out stays, with its directory.
    pub(super) fn delete_all(&self, all: Vec<Extra>) -> BoxFuture<'_, bool> {
        let (dirs, files): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|extra| extra.entry.node.attr.kind == FileKind::Directory);
        let delete = move |extra: Extra| async move { self.note(&extra.path, self.delete(&extra).await) == Some(true) };
        let files = stream::iter(files).map(delete).buffer_unordered(self.options.concurrency.max(1));
        files.chain(stream::iter(dirs).then(delete)).fold(true, |all, gone| async move { all && gone }).boxed()
    }

    async fn delete(&self, Extra { path, dir, entry: Entry { name, node } }: &Extra) -> Result<bool> {
        let is_dir = node.attr.kind == FileKind::Directory;
        if is_dir {
            let below = self.list_destination(&node.locator).await?.into_iter().map(|(name, child)| Extra {
                path: [&path[..], b"/", &name].concat(),
                dir: node.locator.clone(),
                entry: Entry { name, node: child },
            });
            let (admitted, spared): (Vec<_>, Vec<_>) = below.partition(|extra| self.admits(&extra.path, &extra.entry));
            if !self.delete_all(admitted).await || !spared.is_empty() {
                return Ok(false);
            }
        }
        let remove = async {
            let removed = match (&self.to.origin.tree, &self.to.origin.objects) {
                (Some(tree), _) => tree.remove(dir, name, is_dir).await,
                (_, Some(objects)) => {
                    objects.delete_unchanged(std::slice::from_ref(node)).await?.pop().map_or(Ok(()), |(_, e)| Err(e))
                }
                _ => Ok(()),
            };
            removed.or_else(|e| if e.is(Kind::NotFound) { Ok(()) } else { Err(e) })
        };
        self.act(SyncAction::Delete, path, remove).await.map(|()| true)
    }
}
