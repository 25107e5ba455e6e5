//! Compares two snapshots. It reads only the pages that they do not share.

use super::index::{Index, Subtree};
use super::page::IndexEntry;
use efc_common::Result;
use efc_common::node::FileKind;

/// How an entry differs in the second of two snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Difference {
    /// Only the second has it.
    Added,
    /// Only the first has it.
    Removed,
    /// Its content, type, mode or owner differs.
    Changed,
}

/// What is left of one snapshot: the pages from the top down, each with its next item.
struct Rest<'a> {
    index: &'a Index,
    pages: Vec<(Subtree, usize)>,
}

impl Rest<'_> {
    /// Returns the key of the next item, the height of its page and its encoded value.
    fn peek(&self) -> Option<(&[u8], u32, &[u8])> {
        self.pages.last().map(|(tree, at)| (&tree.page.keys[*at][..], tree.page.height, &tree.page.values[*at][..]))
    }

    fn skip(&mut self) {
        if let Some((_, at)) = self.pages.last_mut() {
            *at += 1;
        }
        self.pages.pop_if(|(tree, at)| *at == tree.page.keys.len());
    }

    /// Takes the next item. Returns it if it is an entry, and otherwise opens its page.
    async fn take(&mut self) -> Result<Option<IndexEntry>> {
        let Some((tree, at)) = self.pages.last().cloned() else { return Ok(None) };
        self.skip();
        if tree.page.height == 0 {
            return self.index.entry(&tree, at).map(Some);
        }
        self.pages.push((self.index.child(&tree, at).await?, 0));
        Ok(None)
    }
}

/// A directory's times only say that its entries have changed, which are reported themselves.
fn is_changed(old: &IndexEntry, new: &IndexEntry) -> bool {
    let facts = |entry: &IndexEntry| {
        let attr = &entry.node.attr;
        let version = (attr.kind != FileKind::Directory).then(|| entry.node.version.clone());
        (attr.kind, attr.mode, attr.uid, attr.gid, version)
    };
    facts(old) != facts(new)
}

/// Calls `each` for every entry that differs between `old` and `new`, directory by directory.
///
/// # Errors
/// Returns the first error of an index or of `each`.
pub async fn diff(old: &Index, new: &Index, mut each: impl FnMut(Difference, IndexEntry) -> Result<()>) -> Result<()> {
    let [mut old, mut new] = [old, new].map(|index| Rest { index, pages: vec![(index.top(), 0)] });
    loop {
        let (takes_old, takes_new) = match (old.peek(), new.peek()) {
            (None, None) => return Ok(()),
            (Some(a), Some(b)) if a == b => {
                old.skip();
                new.skip();
                continue;
            }
            (Some(a), Some(b)) if a.0 == b.0 => (a.1 >= b.1, b.1 >= a.1),
            (Some(a), Some(b)) => (a.0 < b.0, b.0 < a.0),
            (a, b) => (a.is_some(), b.is_some()),
        };
        let before = if takes_old { old.take().await? } else { None };
        match (before, if takes_new { new.take().await? } else { None }) {
            (Some(before), Some(after)) if is_changed(&before, &after) => each(Difference::Changed, after)?,
            (Some(before), None) => each(Difference::Removed, before)?,
            (None, Some(after)) => each(Difference::Added, after)?,
            _ => {}
        }
    }
}
