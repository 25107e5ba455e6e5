//! Decides whether an inode of a read-only mount may move on to another version (decision 0002).
//!
//! Its readers must get one whole file, with the size that they were told. There are two proofs:
//!
//! - Every byte that was served is equal in the new version.
//! - The origin identifies both as one file. A local disk would then show its changes too.
//!
//! Under the second proof, the mount still compares what it can, and a difference gives ESTALE.

use super::versions::{STAT_TIMEOUT, Versions};
use crate::content_kind::ContentKind;
use crate::errors::{gone, unless_gone};
use crate::inodes::ends::{FINGERPRINT_BYTES, Fingerprint};
use crate::inodes::served::{SEGMENT, Witness};
use crate::inodes::{Inode, InodeSnapshot};
use crate::pending::{ObjectIdentity, is_renamed_copy};
use efc_common::identity::implied_id;
use efc_common::node::Node;
use efc_common::{Error, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// How many segments are compared of a log that keeps growing, or after a `chmod`.
const SAMPLE: usize = 16;
const CONCURRENT_SEGMENTS: usize = 8;
/// The largest unread file that is compared in order to follow it.
const UNREAD_BYTES_MAX: u64 = 1 << 30;

/// How the mount has come upon a new version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Discovery {
    /// Whether a search has found it as a copy of the old one.
    pub(super) is_copy: bool,
    /// Whether a program has asked for the end of the file.
    pub(super) is_at_end: bool,
    /// Whether the old attributes had expired or been recalled. No program can then have opened the
    /// file by them since a change through the cluster.
    pub(super) is_expected: bool,
}

/// What the origin says about an inode's file and a new version.
pub(super) struct Kinship {
    pub(super) is_same_file: bool,
    /// Whether both have identities, and those differ.
    is_other_file: bool,
    /// Whether it is the same content, which an object's metadata can show after a copy.
    is_copy: bool,
    /// The new version's own.
    identity: Option<ObjectIdentity>,
}

/// The right to advance.
pub(super) struct Proof {
    /// Whether all served bytes are known to be equal. Otherwise it rests on the identity.
    pub(super) has_equal_bytes: bool,
    pub(super) identity: Option<ObjectIdentity>,
}

/// The result of comparing segments, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    Equal,
    /// Nobody has the bytes that were served.
    Unknown,
    Different,
}

impl Versions {
    /// Returns the proof that `inode`, which has `served` these segments, may advance to `new`.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Stale`] if `new` is gone too, or the origin's error.
    pub(super) async fn prove(
        &self,
        inode: &Inode,
        new: &Node,
        served: Vec<(Range<u64>, Witness)>,
        how: Discovery,
    ) -> Result<Option<Proof>> {
        let old = inode.current();
        if how.is_copy || old.version == new.version {
            return Ok(Some(Proof { has_equal_bytes: true, identity: inode.active().served.lock().identity }));
        }
        let Kinship { is_same_file, is_other_file, is_copy, identity } = self.kinship(inode, new).await?;
        let proof = |has_equal_bytes| Some(Proof { has_equal_bytes, identity });
        if is_copy {
            return Ok(proof(true));
        }
        if !self.has_right(inode, new, is_same_file).await? {
            return Ok(None);
        }
        let has_grown = new.attr.size > old.attr.size;
        let may_continue = has_grown && how.is_at_end && !is_other_file;
        let Some((last, _)) = served.last() else {
            let fits = new.attr.size == old.attr.size
                || is_same_file && self.may_resize(inode, new, how).await?
                || may_continue && self.begins_with_unread(inode, new).await?;
            return Ok(if fits { proof(true) } else { None });
        };
        let (is_log, is_incomplete) = {
            let active = inode.active();
            let served = active.served.lock();
            (served.is_log, served.is_incomplete)
        };
        // Another file would be cut to the old size, unless the readers have got that far.
        let may_grow = is_same_file || may_continue && last.end == old.attr.size;
        if new.attr.size < old.attr.size || has_grown && !may_grow || !inode.compare(new).is_same_file() {
            return Ok(None);
        }
        let is_untouched = !has_grown && self.has_only_new_attributes(inode, &old, new).await?;
        let is_append = has_grown && is_same_file && (how.is_at_end || is_log);
        let sample = if is_untouched || is_append && is_log { SAMPLE } else { usize::MAX };
        let is_whole = served.len() <= sample && !is_incomplete;
        match self.compare(inode, new, served, sample, is_append).await? {
            Match::Equal if is_whole => Ok(proof(true)),
            Match::Equal | Match::Unknown if is_untouched || is_append => Ok(proof(false)),
            Match::Equal | Match::Unknown => Ok(None),
            Match::Different => {
                inode.active().served.lock().rejected = Some(new.version.clone());
                Ok(None)
            }
        }
    }

    /// Returns whether all who have opened `inode` may read `new`.
    pub(super) async fn has_right(&self, inode: &Inode, new: &Node, is_same_file: bool) -> Result<bool> {
        if inode.compare(new).has_same_content() {
            return Ok(true);
        }
        let may_be_twin = inode.active().served.lock().may_be_twin;
        Ok(!may_be_twin && (is_same_file && inode.was_read() || self.meta.may_show(inode, new).await?))
    }

    /// Returns whether a file that nobody has read may get another size, after a change in place.
    ///
    /// A program that has opened it since that change was told a size that the file no longer had.
    /// That harms no reader of a log, who gets the lines up to there.
    async fn may_resize(&self, inode: &Inode, new: &Node, how: Discovery) -> Result<bool> {
        if how.is_expected {
            return Ok(true);
        }
        if new.attr.size < inode.size() {
            // A recall before the kernel's last attempt must not make this change look expected.
            inode.active().served.lock().rejected = Some(new.version.clone());
            return Ok(false);
        }
        Ok(ContentKind::is_log(&self.fetch(inode, new, 0..new.attr.size.min(FINGERPRINT_BYTES as u64)).await?))
    }

    /// Returns whether `new` begins with all bytes of an unread file, which the workers may still
    /// have. A program that waits at its end then follows it without any identity.
    async fn begins_with_unread(&self, inode: &Inode, new: &Node) -> Result<bool> {
        let file = Arc::new(self.source.file(inode));
        if file.size > UNREAD_BYTES_MAX || !inode.compare(new).is_same_file() {
            return Ok(false);
        }
        for start in (0..file.size).step_by(SEGMENT as usize) {
            let range = start..file.size.min(start + SEGMENT);
            let Some(old) = unless_gone(self.reads.reader.copy(&file, range.clone()).await)? else { return Ok(false) };
            if old != self.fetch(inode, new, range).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether a change of its mode, owners, links or name accounts for the new version of
    /// a file. Its size and mtime alone do not, because `cp -p` keeps them.
    async fn has_only_new_attributes(&self, inode: &Inode, old: &InodeSnapshot, new: &Node) -> Result<bool> {
        let comparison = inode.identity.compare(old, new);
        if !comparison.has_same_content() {
            return Ok(false);
        }
        let has_new_links = old.attr.nlink != new.attr.nlink || new.attr.nlink > 1;
        if comparison.rights_differ || inode.has_new_rights() || has_new_links || comparison.has_moved {
            return Ok(true);
        }
        let Some(at) = inode.last_dentry() else { return Ok(false) };
        let named = unless_gone(self.source.lookup(&at.parent.locator(), &at.name).await)?;
        Ok(named.is_none_or(|named| !inode.identity.compare(old, &named).is_proven_same_file()))
    }

    /// Asks whether `new` is the file that `inode` stands for.
    pub(super) async fn kinship(&self, inode: &Inode, new: &Node) -> Result<Kinship> {
        let Some(objects) = &self.objects else {
            return Ok(Kinship {
                is_same_file: inode.compare(new).is_proven_same_file(),
                is_other_file: false,
                is_copy: false,
                identity: None,
            });
        };
        let old = inode.current();
        let (found, metadata) = objects.head(&new.locator).await?;
        if found.attr.size != new.attr.size {
            return gone();
        }
        let is_copy = new.attr.size == old.attr.size && is_renamed_copy(&metadata, &old.version);
        let identity = ObjectIdentity::of(&found, metadata);
        // The first change in place stores the id that the object has implied until then.
        let known = inode.active().served.lock().identity;
        let is_same_file = identity.file_id == known.map_or(implied_id(&old.version), |known| known.file_id);
        // An outside program can only append by uploading, which leaves no stored id.
        let is_other_file = !is_same_file && known.is_some() && identity.file_id != implied_id(&found.version);
        Ok(Kinship { is_same_file, is_other_file, is_copy, identity: Some(identity) })
    }

    /// Returns the identity of the object that `inode` stands for. If nobody has asked for it while
    /// the store had that version, returns the object that has its key instead.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Stale`] if this is no bucket, or the store's error.
    pub(super) async fn identify(&self, inode: &Inode) -> Result<std::result::Result<ObjectIdentity, Node>> {
        let active = inode.active();
        if let Some(known) = active.served.lock().identity {
            return Ok(Ok(known));
        }
        let Some(objects) = &self.objects else { return gone() };
        let old = inode.current();
        let (found, metadata) = objects.head(&old.locator).await?;
        let identity = ObjectIdentity::of(&found, metadata);
        if found.version != old.version && identity.file_id != implied_id(&old.version) {
            // Some stores list other ETags than they return.
            let listed = self.source.getattr(&old.locator).await?;
            if listed.version != old.version {
                return Ok(Err(listed));
            }
        }
        active.served.lock().identity = Some(identity);
        Ok(Ok(identity))
    }

    /// Learns the identity of an object that may be open, if the store tells it soon.
    pub(crate) async fn identify_soon(&self, inode: &Inode) {
        drop(tokio::time::timeout(STAT_TIMEOUT, self.identify(inode)).await);
    }

    /// Compares at most about `sample` of the `served` segments with `new`. If it `is_append`, the
    /// ends of the file stand in for the segments that are lost.
    async fn compare(
        &self,
        inode: &Inode,
        new: &Node,
        served: Vec<(Range<u64>, Witness)>,
        sample: usize,
        is_append: bool,
    ) -> Result<Match> {
        let count = served.len();
        let chosen = served.into_iter().enumerate().filter(|(n, _)| n % count.div_ceil(sample) == 0 || n + 1 == count);
        let checks = Vec::from_iter(chosen.map(|(n, (range, witness))| async move {
            Ok::<_, Error>(match self.served_hash(inode, &range, witness).await? {
                Some(hash) if hash == xxh3_64(&self.fetch(inode, new, range.clone()).await?) => Match::Equal,
                None if !is_append || self.has_served_ends(inode, new, range, n + 1 == count).await? => Match::Unknown,
                _ => Match::Different,
            })
        }));
        let mut checks = stream::iter(checks).buffered(CONCURRENT_SEGMENTS);
        let mut worst = Match::Equal;
        while worst != Match::Different
            && let Some(next) = checks.try_next().await?
        {
            worst = worst.max(next);
        }
        Ok(worst)
    }

    /// Checks what is left of a `segment` whose served bytes are lost. That is the first bytes of
    /// the file, and the last ones if the segment `is_last` of those served.
    async fn has_served_ends(&self, inode: &Inode, new: &Node, segment: Range<u64>, is_last: bool) -> Result<bool> {
        let mut ends = Vec::new();
        if segment.start == 0 {
            ends.extend(inode.ends.head());
        }
        if is_last {
            // The follower of a log may be on its way to the new end, so a former one will do.
            let is_log = inode.active().served.lock().is_log;
            match inode.ends.tail() {
                Some((range, fingerprint)) if is_log || range.end == segment.end => ends.push((range, fingerprint)),
                _ => return Ok(false),
            }
        }
        for (range, fingerprint) in ends {
            if Fingerprint::of(&self.fetch(inode, new, range).await?) != fingerprint {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the hash of a segment as it was served, unless those bytes are lost.
    async fn served_hash(&self, inode: &Inode, range: &Range<u64>, witness: Witness) -> Result<Option<u64>> {
        let hash = match witness {
            Witness::Version(file) => unless_gone(self.reads.reader.copy(&file, range.clone()).await)?,
            Witness::Hash(hash) => return Ok(Some(hash)),
            Witness::Lost => return Ok(None),
        }
        .map(|bytes| xxh3_64(&bytes));
        let known = (range.end, hash.map_or(Witness::Lost, Witness::Hash));
        inode.active().served.lock().witnesses.insert(range.start, known);
        Ok(hash)
    }
}
