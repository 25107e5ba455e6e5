//! Refuses the names that programs cannot have: EFC's own (decision 0049), and those that the
//! origin would not store.

use super::change::{Edits, NameInDir};
use crate::pending::{is_upload, kept_by};
use bytes::Bytes;
use efc_backend::names;
use efc_backend::tree::DynTree;
use efc_common::node::{FileKind, HIDDEN_PREFIX};
use efc_common::own_names::{OWNER_FILE, is_disposable, is_own_name, is_sync_draft};
use efc_common::{Error, Kind, Result};

/// Returns whether `name` cannot be created. The unfinished files of gateways and of `efc sync`
/// are only left out of listings, because they are written through a mount.
fn is_reserved(name: &[u8]) -> bool {
    is_own_name(name) && !is_upload(name) && !is_sync_draft(name)
}

/// Returns whether no lookup finds `name`. A mirror's marker must stop `efc sync --delete` in a
/// mount too.
pub(crate) fn is_out_of_reach(name: &[u8]) -> bool {
    is_reserved(name) && name != OWNER_FILE
}

impl Edits {
    /// Refuses a new name under which its file would vanish, or would never be stored.
    pub(crate) fn check_new_name(&self, at: &NameInDir) -> Result<()> {
        if is_reserved(&at.name) {
            let text = format!("EFC uses the name `{}` itself; choose another", at.name.escape_ascii());
            return Err(Error::new(Kind::NotPermitted, text));
        }
        // A name that exists already can be replaced, because the store has taken it before.
        if self.source.shared_listing() && self.namespace.child(&at.dir, &at.name).is_none() {
            names::check_new(&at.dir.locator(), &at.name)?;
        }
        Ok(())
    }

    /// Removes a directory, with what EFC has left in it. The tree of a bucket does that itself.
    pub(crate) async fn remove_dir(&self, tree: &DynTree, at: &NameInDir) -> Result<()> {
        let parent = at.dir.locator();
        let refusal = match tree.remove(&parent, &at.name, true).await {
            Err(e) if e.is(Kind::NotEmpty) && !self.source.shared_listing() => e,
            removed => return removed,
        };
        match self.remove_leftovers(tree, &parent, &at.name).await {
            Ok(true) => tree.remove(&parent, &at.name, true).await,
            _ => Err(refusal),
        }
    }

    /// Clears a directory that looks empty, and returns whether it has removed anything.
    async fn remove_leftovers(&self, tree: &DynTree, parent: &Bytes, name: &[u8]) -> Result<bool> {
        let dir = self.source.lookup(parent, name).await?.locator;
        let (mut entries, mut next) = self.source.list_page(&dir, None).await?;
        while next.is_some() && entries.iter().all(|entry| is_own_name(&entry.name)) {
            let (more, after) = self.source.list_page(&dir, next).await?;
            entries.extend(more);
            next = after;
        }
        if !entries.iter().all(|entry| is_own_name(&entry.name)) {
            return Ok(false);
        }
        // These are still in use, and `removed.rs` moves them away.
        entries.retain(|entry| !entry.name.starts_with(HIDDEN_PREFIX));
        // An index or a mirror's marker makes the removal fail. Look at those first, so that no
        // trace is deleted from a directory that then stays.
        entries.sort_by_key(|entry| is_disposable(&entry.name));
        for entry in &entries {
            let is_dir = entry.node.attr.kind == FileKind::Directory;
            let may_go = is_dir || is_disposable(&entry.name);
            if !may_go || tree.remove(&dir, &entry.name, is_dir).await.is_err() {
                return Err(kept_by(&[name, &entry.name[..]].join(&b'/')));
            }
        }
        Ok(!entries.is_empty())
    }
}
