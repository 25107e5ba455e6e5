//! Shows the server's state with the log's changes applied.
//!
//! A change can reach the server and leave the log while a request is in flight. The reply may then
//! lack it. Each request therefore notes what the log had before it was sent, and applies the
//! outcomes that have arrived since.

use super::op::{Effect, Operation, Place};
use super::queue::Key;
use super::state::LogState;
use super::{LogCore, NasLog};
use crate::pending::{Ahead, ChangeLog, is_dirty_version};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use efc_backend::tree::{Allocate, Change, OpenFile, SetTime};
use efc_backend::{Backend, ByteStream, Capabilities, FsStats, ListPage, Right};
use efc_common::acl::Acls;
use efc_common::id::SourceId;
use efc_common::identity::is_provisional;
use efc_common::node::{Entry, Node};
use efc_common::order::Class;
use efc_common::packed::{put_bytes, take_bytes};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// How often a read is tried while the writes that it merges keep leaving the log.
const MERGES_MAX: u32 = 4;

impl LogState {
    /// Returns the node at `locator` if it has changes, or has had any since there were `count`
    /// outcomes.
    fn newer(&self, count: u64, locator: &Bytes) -> Option<Node> {
        self.view(locator).or_else(|| self.outcomes.since(count, locator)).cloned()
    }
}

impl LogCore {
    /// Runs `request` at the server, and corrects the `nodes` of its reply.
    async fn corrected<T, F>(&self, request: impl Fn() -> F, nodes: fn(&mut T) -> Vec<&mut Node>) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            let count = self.state.lock().outcomes.count;
            let mut reply = request().await?;
            let state = self.state.lock();
            if state.outcomes.are_complete_since(count) {
                for node in nodes(&mut reply) {
                    if let Some(newer) = state.newer(count, &node.locator) {
                        *node = newer;
                    }
                }
                return Ok(reply);
            }
        }
    }

    /// Returns the locator at the server.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the server does not have the file.
    pub(super) fn real(&self, locator: &Bytes) -> Result<Bytes> {
        let unknown = || Error::new(Kind::Stale, "the server does not know this new file");
        Some(self.state.lock().resolve(locator)).filter(|real| !is_provisional(real)).ok_or_else(unknown)
    }

    /// Like [`LogCore::real`], after the server has got all changes to the node.
    pub(super) async fn flushed(self: &Arc<Self>, locator: &Bytes) -> Result<Bytes> {
        self.flush_node(locator).await?;
        self.real(locator)
    }

    fn view(&self, locator: &Bytes) -> Option<Node> {
        self.state.lock().view(locator).cloned()
    }

    /// Lists a page of a directory. The first page includes the names that the log has changed.
    ///
    /// Those changes can reach the server before a later page is read, which would then list the
    /// names again. The cursor therefore carries them after the server's own cursor, so that later
    /// pages can skip them.
    async fn list_changed(&self, dir: &Bytes, from: Option<&Bytes>) -> Result<ListPage> {
        let mut changed = BTreeSet::new();
        let mut entries = Vec::new();
        let from = match from {
            Some(cursor) => {
                let mut rest = &cursor[..];
                let mut fields = std::iter::from_fn(|| (!rest.is_empty()).then(|| take_bytes(&mut rest)));
                let from = fields.next().map(Bytes::copy_from_slice);
                changed.extend(fields.map(|name| cursor.slice_ref(name)));
                from
            }
            None => {
                let state = self.state.lock();
                for name in state.names.get(dir).into_iter().flat_map(BTreeMap::keys) {
                    let Some(node) = state.find(&Place::new(dir, name)) else { continue };
                    changed.insert(name.clone());
                    entries.extend(node.map(|node| Entry { name: name.clone(), node }));
                }
                None
            }
        };
        let mut page = self.backend.list(dir, from).await?;
        page.entries.retain(|entry| !changed.contains(&entry.name));
        page.entries.extend(entries);
        page.next = page.next.map(|next| {
            let mut cursor = Vec::new();
            for field in [&next].into_iter().chain(&changed) {
                put_bytes(&mut cursor, field);
            }
            cursor.into()
        });
        Ok(page)
    }
}

#[async_trait]
impl Backend for NasLog {
    fn source_id(&self) -> SourceId {
        self.shared.backend.source_id()
    }

    fn capabilities(&self) -> Capabilities {
        self.shared.backend.capabilities()
    }

    async fn root(&self) -> Result<Node> {
        self.shared.backend.root().await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let log = &self.shared;
        let find = || async {
            let ours = log.state.lock().find(&Place::new(dir, name));
            match ours {
                Some(node) => node.ok_or_else(|| Error::new(Kind::NotFound, "no such name in this directory")),
                None => log.backend.lookup(dir, name).await,
            }
        };
        log.corrected(find, |node| vec![node]).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        let log = &self.shared;
        let get = || async {
            match log.view(locator) {
                Some(view) => Ok(view),
                None => log.backend.getattr(&log.real(locator)?).await,
            }
        };
        log.corrected(get, |node| vec![node]).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let log = &self.shared;
        let list = || log.list_changed(dir, from.as_ref());
        log.corrected(list, |page| page.entries.iter_mut().map(|entry| &mut entry.node).collect()).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        if is_dirty_version(version) {
            return Err(Error::new(Kind::Stale, "the file is being changed"));
        }
        self.shared.backend.read(&self.shared.real(locator)?, version, range).await
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.shared.backend.readlink(locator).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        // No change to them is deferred, and neither is a create that would inherit any.
        let Ok(real) = self.shared.real(locator) else { return Ok(Vec::new()) };
        self.shared.backend.xattrs(&real).await
    }

    async fn acls(&self, locator: &Bytes) -> Result<Acls> {
        let Ok(real) = self.shared.real(locator) else { return Ok(Acls::default()) };
        self.shared.backend.acls(&real).await
    }

    async fn allows(&self, locator: &Bytes, right: Right) -> Result<bool> {
        let log = &self.shared;
        let changes_rights = |operation: &Operation| match operation.effect {
            Effect::SetAttr(Change { mode, uid, gid, .. }) => mode.or(uid).or(gid).is_some(),
            _ => operation.creates(),
        };
        let is_outdated = {
            let state = log.state.lock();
            state.id_of(locator).is_some_and(|id| state.operations(id).any(changes_rights))
        };
        let real = if is_outdated { log.flushed(locator).await? } else { log.real(locator)? };
        log.backend.allows(&real, right).await
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.shared.backend.statfs().await
    }
}

/// An open file, whose content includes the log's writes.
pub(super) struct LoggedFile {
    pub(super) log: NasLog,
    pub(super) id: u64,
    /// The locator with which it was opened. The log resolves that for as long as it has the pin.
    pub(super) locator: Bytes,
    pub(super) pin: Arc<()>,
}

impl LoggedFile {
    pub(super) fn has_changes(&self) -> bool {
        self.log.shared.state.lock().nodes.get(&self.id).is_some_and(|node| node.view.is_some())
    }

    fn check_not_lost(&self) -> Result<()> {
        let state = self.log.shared.state.lock();
        state.nodes.get(&self.id).and_then(|node| node.lost.as_ref()).map_or(Ok(()), |lost| Err(lost.error.share()))
    }

    /// Returns the file at the server.
    async fn at_server(&self, write: bool) -> Result<Arc<dyn OpenFile>> {
        self.log.tree.open(&self.log.shared.real(&self.locator)?, write).await
    }

    /// Like `at_server`, after the server has got all changes. `size` is that of a truncation.
    async fn flushed(&self, size: Option<u64>) -> Result<Arc<dyn OpenFile>> {
        self.log.shared.wait_for_change(&self.locator, size).await?;
        self.check_not_lost()?;
        self.at_server(true).await
    }

    /// Reads the server's data with the log's writes on top. Also returns whether some of those
    /// have left the log meanwhile, so that the server's data may be newer than they are.
    async fn read_merged(&self, range: Range<u64>) -> Result<(Bytes, bool)> {
        // Copy the log's writes before reading from the server. In the other order, a write could
        // reach the server and leave the log between the two steps, and the read would miss it.
        let mut writes = Vec::new();
        let mut is_new = false;
        let oldest = |state: &LogState| state.operations(self.id).next().map(|operation| operation.number);
        let (size, first) = {
            let log = &self.log.shared;
            let state = self.log.shared.state.lock();
            for operation in state.operations(self.id) {
                is_new |= operation.creates();
                writes.extend(
                    operation
                        .window()
                        .map(|window| log.records.read(window, &range))
                        .transpose()?
                        .into_iter()
                        .flatten(),
                );
            }
            (state.view(&self.locator).map(|view| view.attr.size), oldest(&state))
        };
        let Some(size) = size else { return Ok((self.at_server(false).await?.read(range).await?, false)) };
        let len = range.end.min(size).saturating_sub(range.start) as usize;
        let is_covered = is_new || len == 0 || writes.iter().any(|(_, data)| data.len() == len);
        let stored = if is_covered { Bytes::new() } else { self.at_server(false).await?.read(range.clone()).await? };
        let is_merged = !is_covered && (!writes.is_empty() || stored.len() < len);
        let is_overtaken = is_merged && oldest(&self.log.shared.state.lock()) != first;
        let mut all = BytesMut::from(stored);
        all.resize(all.len().max(len), 0);
        for (offset, data) in writes {
            let at = (offset - range.start) as usize;
            if let Some(part) = all.get_mut(at..at + data.len()) {
                part.copy_from_slice(&data);
            }
        }
        Ok((all.freeze(), is_overtaken))
    }

    /// Releases the batch of a closed file with `writeback`. The file keeps the times that
    /// programs have seen, if its writer may set them.
    fn close_behind(&self) {
        let log = &self.log.shared;
        let state = &mut *log.state.lock();
        // The server may squash root, unless it has just let root create the file.
        let is_new = is_provisional(&self.locator);
        let is_own = |last: &&Operation| {
            let uid = last.actor.ids().uid;
            (last.window().is_some() || last.creates()) && last.node.attr.uid == Some(uid) && (uid != 0 || is_new)
        };
        let last = state.operations(self.id).last().filter(is_own).cloned();
        let view = state.view(&self.locator).cloned();
        if let Some((last, node)) = last.zip(view) {
            let atime = if is_new { node.attr.atime.map(SetTime::At) } else { None };
            let effect =
                Effect::SetAttr(Change { atime, mtime: Some(SetTime::At(node.attr.mtime)), ..Change::default() });
            let operation = Operation { number: state.next_number(), node: node.clone(), effect, ..last };
            log.put(state, self.id, &node, operation);
        }
        // For `>`, a shell closes the new file once before it writes. Sent now, the empty file
        // would count as a marker and wait for all earlier files. If it stays empty, the release of
        // its handle sends it.
        if let Some(node) = state.nodes.get_mut(&self.id)
            && node.batch.first().is_some_and(Operation::creates)
            && node.view.as_ref().is_some_and(|view| view.attr.size == 0)
            && !std::mem::replace(&mut node.is_closed, true)
        {
            return;
        }
        state.release_all(|node| node.is_closed && !Arc::ptr_eq(&node.pin, &self.pin));
        state.close(self.id);
        log.start_steps(state);
    }
}

#[async_trait]
impl OpenFile for LoggedFile {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let changes = || self.log.shared.state.lock().nodes.get(&self.id).map(|node| node.direct_changes);
        let mut attempts = 0;
        loop {
            let before = changes();
            let (data, is_overtaken) = self.read_merged(range.clone()).await?;
            attempts += 1;
            // A truncation must not take away what the writes were merged with. A program that
            // keeps writing here must not starve the read, and its own data is then the newest.
            if changes() == before && (!is_overtaken || attempts >= MERGES_MAX) {
                return Ok(data);
            }
        }
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        let file = self.flushed(None).await.inspect_err(|_| self.log.shared.reported(&self.locator))?;
        file.write_durably(&[(offset, data)]).await
    }

    async fn sync(&self, _data_only: bool) -> Result<Node> {
        let log = &self.log.shared;
        let count = log.state.lock().outcomes.count;
        log.flush_node(&self.locator).await?;
        self.check_not_lost()?;
        let known = log.state.lock().newer(count, &self.locator);
        match known {
            Some(node) => Ok(node),
            None => self.attr().await,
        }
    }

    async fn secure(&self, data_only: bool) -> Result<Node> {
        let node = self.sync(data_only).await.inspect_err(|_| self.log.shared.reported(&self.locator))?;
        self.log.take_refusal(Ahead::All).map(|()| node)
    }

    async fn close(&self) -> Result<Option<Node>> {
        self.release().await.inspect_err(|_| self.log.shared.reported(&self.locator))
    }

    async fn release(&self) -> Result<Option<Node>> {
        let log = &self.log.shared;
        if log.writes_back && !log.has_failed(&self.locator) {
            self.close_behind();
        } else {
            log.state.lock().close(self.id);
            if self.has_changes() {
                return self.sync(true).await.map(Some);
            }
        }
        self.check_not_lost().map(|()| None)
    }

    async fn attr(&self) -> Result<Node> {
        let log = &self.log.shared;
        let get = || async {
            match log.view(&self.locator) {
                Some(view) => Ok(view),
                None => self.at_server(false).await?.attr().await,
            }
        };
        log.corrected(get, |node| vec![node]).await
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        self.flushed(change.size).await?.set_attr(change).await
    }

    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node> {
        if !self.log.tree.has_holes() {
            return Err(Error::new(Kind::Unsupported, "allocating space needs -o vers=4.2"));
        }
        self.flushed(None).await?.allocate(range, how).await
    }

    async fn copy(&self, _source: &dyn OpenFile, _from: Range<u64>, _offset: u64) -> Result<(u64, Node)> {
        Err(Error::new(Kind::Unsupported, "server-side copy is not supported over NFS"))
    }

    async fn seek(&self, offset: u64, hole: bool) -> Result<u64> {
        let unknown = |e: Error| Error::new(Kind::Unsupported, "unsent data would pass for a hole").caused_by(e);
        self.log.shared.flush_node(&self.locator).await.map_err(unknown)?;
        self.at_server(false).await?.seek(offset, hole).await
    }

    fn as_any(&self) -> &dyn std::any::Any {
        self
    }
}

impl LogCore {
    /// Waits for whatever a change to the node at `locator` must not overtake. `size` is that of a
    /// truncation.
    pub(super) async fn wait_for_change(self: &Arc<Self>, locator: &Bytes, size: Option<u64>) -> Result<()> {
        let refusal = match self.flush_node(locator).await {
            Err(e) if size.is_none() => return Err(e),
            flushed => flushed.err(),
        };
        let select = |state: &mut LogState| {
            let node = state.id_of(locator).and_then(|id| state.nodes.get_mut(&id));
            if let Some(node) = node {
                node.direct_changes += 1;
            }
            Key::ahead_of(&Actor::current(), Class::Small).collect()
        };
        self.wait_as(size.is_some(), select).await?;
        match size.zip(refusal) {
            Some((size, refusal)) => self.cut_off(locator, size, refusal).await,
            None => Ok(()),
        }
    }
}
