//! Fetches and caches the POSIX attributes of objects, which listings do not include.
//!
//! A directory's marker is an empty object whose key is the directory's prefix (`.efc/` for the
//! bucket's root). The marker's metadata says whether the directory's objects have attributes
//! ([`Metadata::signals_attributes`]). Without a marker, they are assumed to have none. A listing
//! normally shows whether the marker exists, so that case needs no extra request.
//!
//! In a directory with attributes, each object needs one HEAD after each change, and the result is
//! cached. Entries that are not in the cache are marked [`efc_common::node::Attr::partial`]. The
//! caller can complete them with [`crate::Backend::getattr`].

use super::directory::directory_node;
use super::list::ListResponse;
use super::put::{node_of, response_date};
use super::version::key_of;
use super::{ObjectBackend, has_marker, head_version, metadata};
use crate::ListPage;
use crate::objects::{Metadata, marker_of};
use bytes::Bytes;
use efc_common::error::Reason;
use efc_common::id::ContentId;
use efc_common::node::{FileKind, Node};
use efc_common::{Kind, Result};
use moka::sync::Cache;
use std::sync::Arc;
use std::time::Duration;

/// The size of the cache unless its user sets one.
const DEFAULT_BYTES: u64 = 32 << 20;
/// The memory that an entry takes.
const ENTRY_BYTES: u64 = 320;
/// How long lookups in a directory reuse the result of checking its marker.
const MARKER_TTL: Duration = Duration::from_secs(1);

/// The cached results of HEAD requests for attributes.
pub(super) struct AttributeCache {
    /// Attributes, keyed by the object's locator and its modification time at the store. An object
    /// is cached only once that second has passed, so any later change gives it a new key.
    objects: Cache<ContentId, Arc<Metadata>>,
    /// What the markers say, for directories with recent lookups.
    dirs: Cache<Bytes, Marker>,
}

/// What a directory's marker says about the objects in it.
#[derive(Clone, Copy)]
enum Marker {
    HasAttributes,
    /// Those that were stored before this time of the store have none. A writer flags the marker
    /// before it stores an object, but it may have done both since.
    PlainBefore(i64),
}

/// What a marker means for a listing of its directory.
#[derive(Default)]
pub(super) struct MarkerFacts {
    /// Whether the entries may have attributes.
    pub(super) has_attributes: bool,
    /// See [`ListPage::is_private`].
    pub(super) is_private: bool,
}

impl MarkerFacts {
    fn of(marker: &Metadata) -> MarkerFacts {
        let is_open = marker.is_public() && marker.mode.is_none_or(|mode| mode & 0o111 == 0o111);
        MarkerFacts { has_attributes: marker.signals_attributes(), is_private: !is_open }
    }

    /// For a marker whose metadata is not at hand.
    pub(super) fn unread(has_attributes: bool) -> MarkerFacts {
        MarkerFacts { has_attributes, is_private: false }
    }
}

impl AttributeCache {
    pub(super) fn new(bytes: u64) -> AttributeCache {
        let dirs = bytes / ENTRY_BYTES / 16;
        AttributeCache {
            objects: Cache::new(15 * dirs),
            dirs: Cache::builder().max_capacity(dirs).time_to_live(MARKER_TTL).build(),
        }
    }
}

impl Default for AttributeCache {
    fn default() -> Self {
        AttributeCache::new(DEFAULT_BYTES)
    }
}

/// Returns the cache key. `node` must still have the store's modification time, not one from its
/// POSIX attributes.
fn key(node: &Node) -> ContentId {
    ContentId::of(&[&node.locator, &node.attr.mtime.secs.to_le_bytes()])
}

impl ObjectBackend {
    /// Fetches a node and its attributes with HEAD.
    pub(super) async fn node_with_attributes(&self, locator: &Bytes) -> Result<Node> {
        let asked = self.client.store_time();
        let fetched = self.fetch_attributes(locator).await;
        // A lookup in a directory often follows its `stat`, and needs the same marker.
        match fetched.as_ref().map_err(|e| e.kind()) {
            _ if !marker_of(locator).ends_with(b"/") => {}
            Ok((_, metadata)) => self.note_marker(locator, metadata.signals_attributes(), asked),
            Err(Kind::NotFound) => self.note_marker(locator, false, asked),
            Err(_) => {}
        }
        let (node, metadata) = fetched?;
        Ok(metadata.apply(node?))
    }

    fn note_marker(&self, dir: &Bytes, has_attributes: bool, asked: i64) {
        let marker = if has_attributes { Marker::HasAttributes } else { Marker::PlainBefore(asked) };
        self.attribute_cache.read().dirs.insert(dir.clone(), marker);
    }

    async fn fetch_attributes(&self, locator: &Bytes) -> Result<(Result<Node>, Arc<Metadata>)> {
        let headers = self.head_raw(key_of(&marker_of(locator))?).await?;
        let node = match head_version(&headers) {
            Ok(version) => Ok(node_of(locator, self.as_listed(locator, version).await)),
            Err(e) => Err(e),
        };
        let all = metadata::read(self.client.dialect, &headers);
        let metadata = Arc::new(all.attributes());
        // Do not cache an object that has just changed. Timestamps have one-second resolution, so
        // another change in the same second would go unnoticed.
        if let (Ok(node), Some(at)) = (&node, response_date(&headers))
            && at > node.attr.mtime.secs + 1
        {
            self.attribute_cache.read().objects.insert(key(node), metadata.clone());
        }
        Ok((node, metadata))
    }

    /// Applies cached attributes to the entries of `page`, and marks the other entries as partial.
    pub(super) fn complete(&self, page: &mut ListPage) {
        for entry in &mut page.entries {
            self.complete_node(&mut entry.node);
        }
    }

    fn complete_node(&self, node: &mut Node) {
        match self.attribute_cache.read().objects.get(&key(node)) {
            Some(metadata) => *node = metadata.apply(node.clone()),
            None => node.attr.partial = true,
        }
    }

    /// Finds the marker of `dir`, whose first page is `listing`.
    pub(super) async fn first_page_marker(&self, dir: &[u8], listing: &ListResponse) -> Result<MarkerFacts> {
        if dir.is_empty() {
            let marker = marker_of(&Bytes::new());
            let last = listing.objects.iter().map(|o| &o.key).chain(&listing.prefixes).max();
            let is_passed = listing.next.is_none() || last.is_some_and(|last| last[..] >= marker[..]);
            return match is_passed {
                true => Ok(MarkerFacts::unread(listing.prefixes.iter().any(|p| p[..] == marker[..]))),
                false => self.read_marker(&marker).await,
            };
        }
        let Some(marker) = listing.objects.first().filter(|o| o.key == dir) else { return Ok(MarkerFacts::default()) };
        let node = directory_node(dir.to_vec(), marker.version.mtime_secs);
        let known = self.attribute_cache.read().objects.get(&key(&node));
        match known {
            Some(known) => Ok(MarkerFacts::of(&known)),
            None => self.read_marker(&node.locator).await,
        }
    }

    async fn read_marker(&self, marker: &Bytes) -> Result<MarkerFacts> {
        let has_attributes = match self.fetch_attributes(marker).await {
            Ok((_, metadata)) => return Ok(MarkerFacts::of(&metadata)),
            Err(e) if e.is(Kind::NotFound) => false,
            Err(e) if e.reason() == Some(Reason::CustomerKey) => true,
            // Some policies make the store refuse missing keys too, so only a listing can tell.
            Err(e) if e.is(Kind::PermissionDenied) => match self.list_from_key(marker).await {
                Err(e) if e.is(Kind::PermissionDenied) => false,
                listing => has_marker(marker, &listing?),
            },
            Err(e) => return Err(e),
        };
        Ok(MarkerFacts::unread(has_attributes))
    }

    /// Like [`Self::complete`], but for one node found by a lookup in `dir`. Leaves the node
    /// unchanged if the directory has no attributes.
    pub(super) async fn complete_found(&self, dir: &Bytes, mut node: Node) -> Result<Node> {
        let known = self.attribute_cache.read().dirs.get(dir);
        let has_attributes = match known {
            Some(Marker::HasAttributes) => true,
            // A listing has no time for a directory.
            Some(Marker::PlainBefore(at)) if node.attr.kind != FileKind::Directory && node.attr.mtime.secs < at => {
                false
            }
            _ => {
                let asked = self.client.store_time();
                let has_attributes = self.read_marker(&marker_of(dir)).await?.has_attributes;
                self.note_marker(dir, has_attributes, asked);
                has_attributes
            }
        };
        if has_attributes {
            self.complete_node(&mut node);
        }
        Ok(node)
    }
}
