//! Records a mount's open multipart uploads at the store, so that they can be aborted if the mount
//! dies. Abandoned parts cost money and do not appear in listings.
//!
//! The *ledger* is the object `.efc/uploads-ID` in the mount's root. An object's key is added
//! before its upload starts, and the upload id is added when the ledger is next written. While
//! uploads are open, the ledger is rewritten every 15 seconds as a heartbeat, conditional on its
//! previous version. If the heartbeat stops, another mount claims the ledger with the same
//! conditional write and aborts its uploads.
//!
//! If the mount was only suspended or cut off, it uploads its staged data again. That is impossible
//! once an upload has the only copy of some bytes, so such a ledger gets an hour more.
//! An upload that another ledger names is never aborted, because a successor may have continued it.
//!
//! A mount whose credentials may not write or delete below `.efc/` uploads without a ledger.

use super::ObjectTree;
use super::journal::{Expiry, JournalStatus, TEMPORARY};
use super::store::{Store, check_deleted, journals};
use crate::errors::unless_gone;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata, UploadId};
use efc_common::node::{Node, Time};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The name prefix of ledgers.
const KIND: &str = "uploads-";
/// How often the ledger is rewritten, or deleted if it is empty.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// How much longer a ledger must be silent if an upload has the only copy of some bytes.
const ONLY_COPY_SECS: i64 = 3600;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct LedgerEntry {
    key: Vec<u8>,
    upload: Option<String>,
    #[serde(default)]
    has_only_copy: bool,
    /// Whether `has_only_copy` has reached the ledger object at the store.
    #[serde(skip)]
    is_protected: bool,
    /// Whether another mount may have aborted the upload.
    #[serde(skip)]
    is_in_doubt: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LedgerRecord {
    uploads: Vec<LedgerEntry>,
    /// A random value, so that every write produces a new object version.
    beat: u64,
    /// The time of the owner's last write, once another mount has claimed the ledger.
    #[serde(default)]
    abandoned: Option<i64>,
}

impl LedgerRecord {
    /// Parses a ledger in the directory `root`.
    pub(super) fn parse(text: &[u8], root: &[u8]) -> Result<LedgerRecord> {
        let record: LedgerRecord = serde_json::from_slice(text)
            .map_err(|e| Error::new(Kind::Corrupt, "cannot parse an upload ledger").caused_by(e))?;
        if !record.uploads.iter().all(|u| u.key.starts_with(root)) {
            return Err(Error::new(Kind::Corrupt, "a ledger names keys outside the mount"));
        }
        Ok(record)
    }
}

#[derive(Default)]
struct OpenUploads {
    /// The uploads by ticket, which is a local sequence number.
    entries: BTreeMap<u64, LedgerEntry>,
    tickets: u64,
}

/// The state of the last write of the ledger object.
#[derive(Default)]
struct StoredLedger {
    /// The locator and version of the object, if it exists.
    at: Option<(Bytes, Bytes)>,
    /// The highest ticket that the write covered.
    tickets: u64,
    /// Whether the store has refused the ledger.
    is_refused: bool,
}

/// The ledger of this mount.
pub(super) struct Ledger {
    store: Arc<Store>,
    open: Mutex<OpenUploads>,
    written: tokio::sync::Mutex<StoredLedger>,
}

/// An open multipart upload that is recorded in the ledger.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) locator: Bytes,
    pub(super) id: UploadId,
    ticket: u64,
}

impl Ledger {
    pub(super) fn new(store: Arc<Store>) -> Ledger {
        Ledger { store, open: Mutex::default(), written: Default::default() }
    }

    /// Records `locator` in the ledger, then starts a multipart upload.
    pub(super) async fn begin(&self, locator: &Bytes, metadata: &Metadata) -> Result<Upload> {
        let ticket = self.insert(LedgerEntry { key: locator.to_vec(), ..LedgerEntry::default() });
        let begun = async {
            let mut written = self.written.lock().await;
            // Another task may have stored a ledger with this entry during the wait for the lock.
            if written.tickets < ticket {
                self.write_ledger(&mut written).await?;
            }
            drop(written);
            self.store.objects.begin(locator, metadata).await
        };
        match begun.await {
            Ok(id) => {
                if let Some(entry) = self.open.lock().entries.get_mut(&ticket) {
                    entry.upload = Some(id.0.clone());
                }
                Ok(Upload { locator: locator.clone(), id, ticket })
            }
            Err(e) => {
                // If the upload may have started despite the error, keep the entry so that a later
                // mount cleans it up.
                let unclear = matches!(e.kind(), Kind::Timeout | Kind::Unavailable | Kind::Io | Kind::Cancelled);
                if !unclear {
                    self.open.lock().entries.remove(&ticket);
                }
                Err(e)
            }
        }
    }

    fn insert(&self, entry: LedgerEntry) -> u64 {
        let open = &mut *self.open.lock();
        open.tickets += 1;
        open.entries.insert(open.tickets, entry);
        open.tickets
    }

    /// Takes over an upload of the previous mount process. The next heartbeat records it.
    pub(super) fn resume(&self, locator: &Bytes, id: UploadId, has_only_copy: bool) -> Upload {
        let entry =
            LedgerEntry { key: locator.to_vec(), upload: Some(id.0.clone()), has_only_copy, ..Default::default() };
        Upload { locator: locator.clone(), id, ticket: self.insert(entry) }
    }

    /// Records in the stored ledger that parts of an upload are about to be released from staging.
    /// Other mounts then wait an hour longer before they abort it. `had_only_copy` says that some
    /// parts have been released before.
    ///
    /// # Errors
    /// Returns the store's error. Its code is `NoSuchUpload` if the upload may have been aborted,
    /// and can still be begun again.
    pub(super) async fn protect(&self, upload: &Upload, had_only_copy: bool) -> Result<()> {
        let change =
            |change: fn(&mut LedgerEntry) -> bool| self.open.lock().entries.get_mut(&upload.ticket).is_some_and(change);
        if change(|entry| entry.is_protected) {
            return Ok(());
        }
        change(|entry| std::mem::replace(&mut entry.has_only_copy, true));
        self.beat().await?;
        if !had_only_copy && change(|entry| entry.is_in_doubt) {
            return Err(
                Error::new(Kind::NotFound, "another mount has taken this one for dead").with("code", "NoSuchUpload")
            );
        }
        change(|entry| std::mem::replace(&mut entry.is_protected, true));
        Ok(())
    }

    /// Removes a completed or aborted upload from the ledger.
    pub(super) fn forget(&self, upload: &Upload) {
        self.open.lock().entries.remove(&upload.ticket);
    }

    /// Returns whether an upload has been neither completed nor aborted.
    pub(super) fn is_open(&self, upload: &Upload) -> bool {
        self.open.lock().entries.contains_key(&upload.ticket)
    }

    async fn write_ledger(&self, written: &mut StoredLedger) -> Result<()> {
        if written.is_refused {
            return Ok(());
        }
        match self.put_ledger(written).await {
            Err(e) if e.is(Kind::PermissionDenied) && written.at.is_none() => {
                tracing::warn!(error = %e, "cannot record open uploads below .efc/, so nobody aborts them if this \
                    mount dies; give the bucket a lifecycle rule for incomplete uploads");
                written.is_refused = true;
                Ok(())
            }
            other => other,
        }
    }

    async fn put_ledger(&self, written: &mut StoredLedger) -> Result<()> {
        let (uploads, tickets, oldest) = {
            let open = self.open.lock();
            (open.entries.values().cloned().collect(), open.tickets, open.entries.keys().next().copied())
        };
        // Some stores need a HEAD to notice that the ledger has been swept. That matters only to
        // the uploads that it has named.
        let names_open_upload = oldest.is_some_and(|ticket| ticket <= written.tickets);
        let unchanged = if names_open_upload { Condition::Version } else { Condition::VersionIfPresent };
        let record = LedgerRecord { uploads, beat: rand::random(), abandoned: None };
        let unused = self.store.removable_journal(&self.store.root, KIND).await?;
        let fresh = || (self.store.new_journal(&self.store.root, KIND), Condition::Absent);
        let ours = written.at.clone().map(|(locator, version)| (locator, unchanged(version)));
        let (mut locator, condition) = ours.unwrap_or((unused, Condition::Absent));
        let version = match self.store.put_journal(&locator, &record, &condition).await {
            Err(e) if e.is(Kind::Conflict) => {
                tracing::warn!(error = %e, "another mount assumed that this one had died; uploads in flight \
                    will be sent again");
                for entry in self.open.lock().entries.values_mut() {
                    entry.is_in_doubt = true;
                }
                let condition;
                (locator, condition) = fresh();
                self.store.put_journal(&locator, &record, &condition).await?
            }
            other => other?,
        };
        written.at = Some((locator, version));
        written.tickets = tickets;
        Ok(())
    }

    /// Rewrites the ledger as a heartbeat, or deletes it if it is empty.
    pub(super) async fn beat(&self) -> Result<()> {
        let mut written = self.written.lock().await;
        if !self.open.lock().entries.is_empty() {
            return self.write_ledger(&mut written).await;
        }
        match written.at.take() {
            Some((locator, _)) => check_deleted(self.store.objects.delete(&[locator]).await?),
            None => Ok(()),
        }
    }

    /// Deletes the temporary objects and uploads that dead mounts left behind, for example while
    /// probing the store's features. `own` lists all objects below `.efc/`. Returns the number of
    /// those that are too young to tell.
    async fn sweep_probes(&self, own: &[Node], expiry: &Expiry<'_>) -> Result<usize> {
        let prefix = journals(&self.store.root, TEMPORARY);
        let mut probes = Vec::new();
        let mut young = 0;
        for node in own.iter().filter(|node| node.locator.starts_with(&prefix)) {
            match expiry.has_passed(node.attr.mtime).await? {
                true => probes.push(node.locator.clone()),
                false => young += 1,
            }
        }
        if !probes.is_empty() {
            check_deleted(self.store.objects.delete(&probes).await?)?;
        }
        let open = match self.store.objects.open_uploads().await {
            Err(e) if e.is(Kind::PermissionDenied) || e.is(Kind::Unsupported) => {
                tracing::debug!(error = %e, "open uploads cannot be listed");
                return Ok(young);
            }
            open => open?,
        };
        for upload in open.iter().filter(|upload| upload.locator.starts_with(&prefix)) {
            match expiry.has_passed(upload.begun).await? {
                true => self.store.objects.abort(&upload.locator, &upload.id).await?,
                false => young += 1,
            }
        }
        Ok(young)
    }

    /// Returns the entries of all ledgers that nobody has claimed, or `None` if one is changing.
    async fn unclaimed_entries(&self) -> Result<Option<Vec<LedgerEntry>>> {
        let store = &self.store;
        let mut all = Vec::from_iter(self.open.lock().entries.values().cloned());
        let ours = self.written.lock().await.at.as_ref().map(|(locator, _)| locator.clone());
        let is_other = |node: &Node| {
            node.locator.starts_with(&journals(&store.root, KIND)) && Some(&node.locator) != ours.as_ref()
        };
        for node in store.nodes_below(&journals(&store.root, "")).await?.into_iter().filter(is_other) {
            let Some(text) = unless_gone(store.read_journal(&node).await)? else { return Ok(None) };
            let record = LedgerRecord::parse(&text, &store.root).ok().filter(|record| record.abandoned.is_none());
            all.extend(record.into_iter().flat_map(|record| record.uploads));
        }
        Ok(Some(all))
    }

    /// Aborts the uploads in an abandoned ledger and deletes it. Returns false if another mount
    /// still appears to own it.
    async fn sweep(&self, locator: &Bytes, expiry: &Expiry<'_>) -> Result<bool> {
        let (version, written, text) = match expiry.find_journal(locator).await? {
            JournalStatus::Gone => return Ok(true),
            JournalStatus::Alive => return Ok(false),
            JournalStatus::Dead { version, written, text } => (version, written, text),
        };
        let mut record = LedgerRecord::parse(&text, &self.store.root)?;
        let is_own = locator.starts_with(&self.store.own_journals(&self.store.root, KIND));
        let is_precious = !is_own && record.abandoned.is_none() && record.uploads.iter().any(|u| u.has_only_copy);
        if is_precious && !expiry.has_passed(Time { secs: written.saturating_add(ONLY_COPY_SECS), nanos: 0 }).await? {
            return Ok(false);
        }
        record.beat = rand::random();
        // An upload without a recorded id has started during or after the owner's last write.
        let from = record.abandoned.get_or_insert(written).saturating_sub(HEARTBEAT_INTERVAL.as_secs() as i64);
        match self.store.put_journal(locator, &record, &Condition::Version(version)).await {
            // Another mount claimed the ledger first, or its owner is alive.
            Err(e) if e.is(Kind::Conflict) => return Ok(false),
            taken => drop(taken?),
        }
        let (known, unknown): (Vec<_>, Vec<_>) = record.uploads.into_iter().partition(|u| u.upload.is_some());
        let mut doomed = Vec::from_iter(known.into_iter().map(|u| (Bytes::from(u.key), u.upload.unwrap_or_default())));
        let keys = BTreeSet::from_iter(unknown.into_iter().map(|u| u.key));
        if !keys.is_empty() {
            let open = self.store.objects.open_uploads().await?.into_iter();
            let open = open.filter(|open| keys.contains(&open.locator[..]) && open.begun.secs >= from);
            doomed.extend(open.map(|open| (open.locator, open.id.0)));
        }
        // A job that was restarted on another mount uploads to the same keys, and its uploads must
        // survive. That mount records each key in its ledger first, so spare what live ledgers
        // name.
        let others = if doomed.is_empty() { Some(Vec::new()) } else { self.unclaimed_entries().await? };
        let Some(others) = others.filter(|all| !all.iter().any(|u| u.upload.is_none() && keys.contains(&u.key))) else {
            return Ok(false);
        };
        doomed.retain(|(_, id)| !others.iter().any(|u| u.upload.as_ref() == Some(id)));
        let aborted = doomed.len();
        for (key, id) in doomed {
            self.store.objects.abort(&key, &UploadId(id)).await?;
        }
        if aborted > 0 {
            tracing::info!(aborted, "aborted the uploads of a dead mount");
        }
        check_deleted(self.store.objects.delete(std::slice::from_ref(locator)).await?)?;
        Ok(true)
    }
}

impl ObjectTree {
    /// Aborts the uploads of mounts that have sent no heartbeat for `dead_after`. Returns the
    /// number of ledgers and probes that were skipped because their owners may be alive.
    ///
    /// # Errors
    /// Returns the store's error, or [`Kind::Corrupt`] for an invalid ledger.
    pub(super) async fn sweep_uploads(&self, dead_after: Duration) -> Result<usize> {
        let store = &*self.core.store;
        let ledger = &self.core.ledger;
        let ours = ledger.written.lock().await.at.as_ref().map(|(locator, _)| locator.clone());
        let own = store.nodes_below(&journals(&store.root, "")).await?;
        let expiry = Expiry::new(store, &store.root, dead_after);
        let ledgers = journals(&store.root, KIND);
        let mut left = ledger.sweep_probes(&own, &expiry).await?;
        for locator in own.iter().map(|n| &n.locator).filter(|k| k.starts_with(&ledgers) && Some(*k) != ours.as_ref()) {
            left += usize::from(!ledger.sweep(locator, &expiry).await?);
        }
        Ok(left)
    }

    pub(super) async fn run_ledger_heartbeat(self) {
        loop {
            if let Err(e) = self.core.ledger.beat().await {
                tracing::warn!(error = %e, "the ledger of open uploads cannot be written");
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }
}

/// Simulates a mount that dies with an open upload.
#[cfg(test)]
pub(super) async fn leave_open(ledger: &Ledger, key: &Bytes, begun: bool) {
    ledger.begin(key, &Metadata::default()).await.expect("begin");
    // Until the next heartbeat, the ledger has the key but not the upload id.
    if begun {
        ledger.beat().await.expect("write the ledger heartbeat");
    }
}
