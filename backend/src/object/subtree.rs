//! Converts a page of keys, listed without a delimiter, into the listings of whole directories.
//!
//! The keys below a directory are contiguous in a sorted listing. A page therefore has all of them,
//! unless the directory contains the first or last key of a page that has a neighbour.

use super::directory::{self, Cursor};
use super::list::ListResponse;
use crate::SubtreePage;
use std::collections::BTreeMap;

/// Deeper directories are left out, because a key can have hundreds of ancestors.
const DEPTH_MAX: usize = 16;

/// Returns the directories below the prefix `top` that `listing` shows completely.
///
/// Directories with a marker or with an unusable key are left out. The marker may say that the
/// entries have attributes, and only a listing of that directory reports hidden names.
pub(super) fn page(top: &[u8], listing: ListResponse, is_first: bool) -> SubtreePage {
    let ListResponse { objects, prefixes, next, unusable } = listing;
    let is_usable = objects.is_sorted_by(|a, b| a.key < b.key) || is_first && next.is_none();
    if !is_usable || !prefixes.is_empty() {
        return SubtreePage::default();
    }
    let mut dirs = BTreeMap::<&[u8], ListResponse>::new();
    for object in objects.iter().filter(|object| object.key.starts_with(top)) {
        let key = &object.key[..];
        let mut ancestors = (top.len()..key.len()).filter(|at| key[*at] == b'/').map(|at| &key[..=at]).peekable();
        for _ in 0..DEPTH_MAX {
            let Some(dir) = ancestors.next() else { break };
            let dir = dirs.entry(dir).or_default();
            match ancestors.peek() {
                Some(child) if dir.prefixes.iter().rev().any(|known| known == child) => {}
                Some(child) => dir.prefixes.push(child.to_vec()),
                None => dir.objects.push(object.clone()),
            }
        }
    }
    let first_edge = if is_first { None } else { objects.first() };
    let last_edge = if next.is_some() { objects.last() } else { None };
    let edges = first_edge.into_iter().chain(last_edge);
    let doubtful = Vec::from_iter(edges.map(|object| &object.key).chain(unusable.iter().map(|(key, _)| key)));
    let whole = dirs.into_iter().filter(|(dir, listed)| {
        listed.objects.iter().all(|object| object.key != *dir) && !doubtful.iter().any(|key| key.starts_with(dir))
    });
    let pages = whole.map(|(dir, listed)| (dir, directory::page(dir, listed, Cursor::default())));
    let dirs = pages.filter(|(_, page)| page.hidden.is_empty()).map(|(dir, page)| (dir.to_vec().into(), page.entries));
    SubtreePage { dirs: dirs.collect(), next: next.map(Into::into) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::directory::tests::{key, object, serve};
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    fn flat(keys: &[&[u8]], has_next: bool) -> ListResponse {
        let objects = keys.iter().map(|key| object(key, 1)).collect();
        ListResponse { objects, next: has_next.then(|| "token".into()), ..ListResponse::default() }
    }

    fn names(page: SubtreePage) -> Vec<bytes::Bytes> {
        page.dirs.into_iter().map(|(dir, _)| dir).collect()
    }

    proptest! {
        #[test]
        fn each_directory_equals_its_own_listing(keys in btree_set(key(), 0..40), page_keys in 1usize..40) {
            let sized = keys.iter().map(|key| (key.clone(), 1)).collect();
            let keys = Vec::from_iter(keys.iter().map(|key| &key[..]));
            for (n, chunk) in keys.chunks(page_keys).enumerate() {
                for (dir, entries) in page(b"", flat(chunk, (n + 1) * page_keys < keys.len()), n == 0).dirs {
                    let own = directory::page(&dir, serve(&sized, &dir, "", 1000), Cursor::default());
                    prop_assert_eq!(entries, own.entries);
                }
            }
        }
    }

    #[test]
    fn only_certain_directories_are_returned() {
        let keys: [&[u8]; 6] = [b"t/a/1", b"t/b/c/1", b"t/m/", b"t/m/n/1", b"t/x/y/1", b"t/x/z/1"];
        assert_eq!(names(page(b"t/", flat(&keys, true), false)), ["t/b/", "t/b/c/", "t/m/n/", "t/x/y/"]);
        let unsorted: [&[u8]; 3] = [b"t/b/1", b"t/a/1", b"t/c/1"];
        assert!(page(b"t/", flat(&unsorted, true), true).dirs.is_empty());
        let with_odd = ListResponse { unusable: vec![(b"t/b/odd".to_vec(), "no size")], ..flat(&unsorted, false) };
        assert_eq!(names(page(b"t/", with_odd, true)), ["t/a/", "t/c/"]);
    }
}
