//! Implements paginated LIST requests over a sorted map of keys. Both of our test object stores use
//! it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Bound;

/// The parameters of a LIST request.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// Only keys with this prefix are listed.
    pub prefix: Vec<u8>,
    /// Keys that are equal up to the first delimiter after `prefix` are grouped into one common
    /// prefix. An empty delimiter disables grouping.
    pub delimiter: Vec<u8>,
    /// Only keys and common prefixes that sort after this value are listed.
    pub after: Vec<u8>,
    /// The maximum number of keys and common prefixes in the page.
    pub limit: usize,
}

/// One page of a LIST response.
#[derive(Debug)]
pub struct KeyPage<'a, T> {
    /// The keys and their objects, in key order.
    pub contents: Vec<(&'a [u8], &'a T)>,
    /// The common prefixes, in order.
    pub prefixes: Vec<Vec<u8>>,
    /// The value of [`Query::after`] for the next page, or `None` if this page is the last.
    pub next: Option<Vec<u8>>,
}

/// Returns the page of `objects` that `query` selects.
pub fn page<'a, T>(objects: &'a BTreeMap<Vec<u8>, T>, query: &Query) -> KeyPage<'a, T> {
    let mut page = KeyPage { contents: Vec::new(), prefixes: Vec::new(), next: None };
    let mut last: &[u8] = &[];
    let mut from = if query.after > query.prefix {
        Bound::Excluded(query.after.clone())
    } else {
        Bound::Included(query.prefix.clone())
    };
    while let Some((key, object)) = objects.range((from, Bound::Unbounded)).next() {
        if !key.starts_with(&query.prefix) {
            break;
        }
        let group = common_prefix(key, query);
        let name = group.unwrap_or(key);
        from = match group {
            Some(group) => Bound::Included(after_all_with(group)),
            None => Bound::Excluded(key.clone()),
        };
        if !query.after.is_empty() && name <= query.after.as_slice() {
            continue;
        }
        if page.contents.len() + page.prefixes.len() == query.limit {
            page.next = (query.limit > 0).then(|| last.to_vec());
            break;
        }
        match group {
            Some(group) => page.prefixes.push(group.to_vec()),
            None => page.contents.push((key, object)),
        }
        last = name;
    }
    page
}

/// Like [`page`], for [`crate::BucketQuirk::Unordered`]. [`Query::after`] is a decimal position.
pub fn unordered_page<'a, T>(objects: &'a BTreeMap<Vec<u8>, T>, query: &Query) -> KeyPage<'a, T> {
    let all = page(objects, &Query { after: Vec::new(), limit: usize::MAX, ..query.clone() });
    let keys = all.contents.into_iter().map(|entry| (entry.0.to_vec(), Some(entry)));
    let mut entries = Vec::from_iter(keys.chain(all.prefixes.into_iter().map(|prefix| (prefix, None))));
    entries.sort_by_cached_key(|(name, _)| BuildHasherDefault::<DefaultHasher>::default().hash_one(name));
    let position = String::from_utf8_lossy(&query.after).parse::<usize>().ok();
    let (start, end) = position.map_or((0, 0), |start| (start, start + query.limit.min(7)));
    let next = (end < entries.len()).then(|| end.to_string().into_bytes());
    let mut page = KeyPage { contents: Vec::new(), prefixes: Vec::new(), next };
    for (name, entry) in entries.into_iter().take(end).skip(start) {
        match entry {
            Some(entry) => page.contents.push(entry),
            None => page.prefixes.push(name),
        }
    }
    page
}

fn common_prefix<'k>(key: &'k [u8], query: &Query) -> Option<&'k [u8]> {
    if query.delimiter.is_empty() {
        return None;
    }
    let rest = &key[query.prefix.len()..];
    let at = rest.windows(query.delimiter.len()).position(|w| w == query.delimiter)?;
    Some(&key[..query.prefix.len() + at + query.delimiter.len()])
}

/// Returns the first key that sorts after every key starting with `prefix`.
fn after_all_with(prefix: &[u8]) -> Vec<u8> {
    let mut next = prefix.to_vec();
    while let Some(last) = next.pop() {
        if last < u8::MAX {
            next.push(last + 1);
            return next;
        }
    }
    // The prefix consists of 0xff bytes only. Keys have at most 1,024 bytes, so a longer run of
    // 0xff sorts after all of them.
    vec![u8::MAX; 2048]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_pages(keys: &[&str], prefix: &str, delimiter: &str, limit: usize) -> Vec<String> {
        let objects: BTreeMap<Vec<u8>, ()> = keys.iter().map(|k| (k.as_bytes().to_vec(), ())).collect();
        let mut query = Query { prefix: prefix.into(), delimiter: delimiter.into(), after: Vec::new(), limit };
        let mut names = Vec::new();
        loop {
            let page = page(&objects, &query);
            assert!(page.contents.len() + page.prefixes.len() <= limit);
            let mut here: Vec<Vec<u8>> = page.contents.iter().map(|(k, _)| k.to_vec()).collect();
            here.extend(page.prefixes);
            here.sort();
            names.extend(here.into_iter().map(|n| String::from_utf8(n).unwrap()));
            match page.next {
                Some(next) => query.after = next,
                None => return names,
            }
        }
    }

    #[test]
    fn every_page_size_gives_the_same_names() {
        let keys = ["a", "a-b", "a/1", "a/2", "a/b/3", "a0", "b//c", "b/d", "\u{ff}/x", "z"];
        for limit in 1..12 {
            assert_eq!(all_pages(&keys, "", "/", limit), ["a", "a-b", "a/", "a0", "b/", "z", "\u{ff}/"], "{limit}");
            assert_eq!(all_pages(&keys, "a/", "/", limit), ["a/1", "a/2", "a/b/"], "{limit}");
            assert_eq!(all_pages(&keys, "b/", "/", limit), ["b//", "b/d"], "{limit}");
            assert_eq!(all_pages(&keys, "a", "", limit), ["a", "a-b", "a/1", "a/2", "a/b/3", "a0"], "{limit}");
        }
    }

    #[test]
    fn limit_zero_is_an_empty_last_page() {
        let objects = BTreeMap::from([(b"a".to_vec(), ())]);
        let page = page(&objects, &Query::default());
        assert!(page.contents.is_empty() && page.next.is_none());
    }
}
