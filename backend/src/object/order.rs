//! Gives directories the byte order of Amazon S3, whatever order the store lists them in.
//!
//! Lookups, names and markers rely on that order to stop after one page. Storj and S3 Express list
//! in an order of their own, and many stores send short or empty pages. No store says so, so a page
//! counts as ordered only if it has enough keys to show it. If not, we fetch the rest and sort it.
//!
//! A listing without a delimiter can be a whole bucket, so it keeps the store's order. Its pages
//! are only made long enough for a caller to tell whether it is sorted.

use super::client::{Dialect, StoreRequest};
use super::list::{ListResponse, Object};
use super::{ObjectBackend, PAGE_KEYS, azure, google, head_version};
use crate::paging::Paging;
use efc_common::{Error, Kind, Result};

/// The number of keys listed for a lookup. This usually covers the object, a directory of the same
/// name and the keys that sort between them.
const LOOKUP_KEYS: usize = 16;
/// A page with so many keys is practically never sorted by chance.
const PROOF_KEYS: usize = 16;
/// The most entries that are sorted in memory.
const SORTED_MAX: usize = 1_000_000;

impl ListResponse {
    /// Returns the number of keys and common prefixes.
    pub(super) fn len(&self) -> usize {
        self.objects.len() + self.prefixes.len() + self.unusable.len()
    }

    /// Returns whether nothing speaks against byte order.
    pub(super) fn is_sorted(&self) -> bool {
        // Stores with real directories sort them by name, without the slash.
        let by_name = || self.prefixes.is_sorted_by(|a, b| a.strip_suffix(b"/") <= b.strip_suffix(b"/"));
        self.objects.is_sorted_by(|a, b| a.key <= b.key) && (self.prefixes.is_sorted() || by_name())
    }
}

impl ObjectBackend {
    /// Lists the first names that start with `key`. If it exists, it comes first.
    pub(super) async fn list_from_key(&self, key: &[u8]) -> Result<ListResponse> {
        if self.is_directory_bucket && !key.ends_with(b"/") {
            return self.find_object_and_directory(key).await;
        }
        self.list_keys(key, true, LOOKUP_KEYS, "").await
    }

    /// Does without a listing by `key`, because a directory bucket lists only whole directories.
    async fn find_object_and_directory(&self, key: &[u8]) -> Result<ListResponse> {
        let below = [key, b"/"].concat();
        let call = StoreRequest::new(http::Method::HEAD, key);
        let (head, inside) = futures::join!(self.client.send(&call), self.list_keys(&below, true, 1, ""));
        let mut found = ListResponse::default();
        match head {
            Ok(answer) => found.objects.push(Object { key: key.into(), version: head_version(answer.headers())? }),
            Err(e) if e.is(Kind::NotFound) => {}
            Err(e) => return Err(e),
        }
        if inside?.len() > 0 {
            found.prefixes.push(below);
        }
        Ok(found)
    }

    /// Lists keys that start with `prefix`. An ordinary store needs one request, for `max` keys. If
    /// `fold` is set, keys are grouped into common prefixes at the next `/`, and are in byte order.
    pub(super) async fn list_keys(&self, prefix: &[u8], fold: bool, max: usize, token: &str) -> Result<ListResponse> {
        let mut all = ListResponse::default();
        let (mut paging, token) = Paging::split(token);
        let mut token = token.to_string();
        let mut size = max;
        for requests in 1.. {
            let page = match self.client.dialect {
                Dialect::S3 | Dialect::Oss => self.list_like_s3(prefix, fold, size, &token).await?,
                Dialect::Azure => azure::list(&self.client, prefix, fold, size, &token).await?,
                Dialect::Google => google::list(&self.client, prefix, fold, size, &token).await?,
            };
            if let Some(next) = &page.next {
                // A store may repeat a prefix, but never an object, whatever its tokens are.
                paging.advance(page.objects.last().map_or(next.as_bytes(), |last| &last.key), page.len() == 0)?;
            }
            all.objects.extend(page.objects);
            all.prefixes.extend(page.prefixes);
            all.unusable.extend(page.unusable);
            all.next = page.next;
            let is_long = all.len() >= max.min(PROOF_KEYS);
            let is_shuffled = fold && !all.is_sorted();
            if is_long && !is_shuffled {
                break;
            }
            let Some(next) = &all.next else { break };
            if all.len().max(requests) >= SORTED_MAX {
                let text = "the store lists its keys out of order, and this directory has too many to sort";
                return Err(Error::new(Kind::Exhausted, text).with("prefix", prefix.escape_ascii()));
            }
            token.clone_from(next);
            size = if is_shuffled { PAGE_KEYS } else { max };
        }
        if fold {
            self.drop_empty_prefixes(&mut all.prefixes).await?;
            all.objects.sort_by(|a, b| a.key.cmp(&b.key));
            all.prefixes.sort();
        }
        all.next = all.next.map(|next| paging.wrap(&next));
        Ok(all)
    }
}
