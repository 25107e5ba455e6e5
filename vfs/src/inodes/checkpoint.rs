//! Saves and restores the namespace for a takeover by a new mount process.
//!
//! The kernel keeps using its node ids, so each id must refer to the same file in the new process.
//! `proto/efc/state.proto` defines the format.

use super::known::{LENT_FOR, REPLY_DELAY_MAX};
use super::table::PAGE_SLOTS;
use super::{Dentry, Inode, InodeMode, LOST, Namespace, OWN_NUMBER, ROOT_ID, SHARDS, STALE};
use crate::journal::{BATCH_IDS, Batched};
use crate::validity::Stamp;
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::{convert, state};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const FORMAT: u32 = 2;
/// How long after a reply the kernel may still have the name that it lends.
const LENT_MAX: Duration = LENT_FOR.saturating_add(REPLY_DELAY_MAX);
// A batch is one page of each shard.
const _: () = assert!(BATCH_IDS == SHARDS * PAGE_SLOTS);

impl Batched for Namespace {
    fn batches(&self) -> BTreeSet<u64> {
        let mut batches = BTreeSet::new();
        for shard in &self.shards {
            batches.extend(shard.read().pages());
        }
        batches
    }

    fn checkpoint_batch(&self, batch: u64) -> state::Checkpoint {
        self.checkpoint_of(&Vec::from_iter((0..BATCH_IDS).filter_map(|i| self.get(batch * BATCH_IDS + i))))
    }
}

/// Returns the journal record of an inode.
pub(super) fn wire(inode: &Inode) -> state::Inode {
    let (now, dir, links) = {
        let state = inode.state.read();
        (state.content(), state.dir(), state.links())
    };
    let moved_to = inode.is_lost().then(|| inode.active_if_any()?.moved_to.lock().clone());
    let (moved_dir, moved_name) = moved_to.flatten().unwrap_or_default();
    state::Inode {
        id: inode.id,
        parent: dir.unwrap_or_default(),
        name: now.name.clone(),
        node: Some(convert::node_to_wire(&now.node())),
        lookups: inode.lookups.load(Ordering::Acquire),
        stale: inode.has(STALE),
        more: links.into_iter().map(|d| state::Name { parent: d.parent.id, name: d.name }).collect(),
        lost: inode.is_lost(),
        own_number: inode.has(OWN_NUMBER),
        moved_dir,
        moved_name,
    }
}

/// Returns the journal record of a newly created inode.
pub(super) fn wire_new(id: u64, parent: u64, name: &Bytes, node: &Node) -> state::Inode {
    let name = name.clone();
    let node = Some(convert::node_to_wire(node));
    state::Inode { id, parent, name, node, lookups: 1, ..state::Inode::default() }
}

/// Returns the names in `nodes` that the kernel may have cached as absent.
fn absent_names(nodes: &[Arc<Inode>]) -> Vec<state::Name> {
    let dirs = nodes.iter().filter_map(|inode| Some((inode.id, inode.dir.as_ref()?.absent())));
    dirs.flat_map(|(parent, names)| names.into_iter().map(move |name| state::Name { parent, name })).collect()
}

fn corrupt(what: &'static str) -> Error {
    Error::new(Kind::Corrupt, format!("invalid checkpoint from the previous mount process: {what}"))
}

impl Namespace {
    /// Journals an inode's file id and permissions, with which a successor compares the origin's.
    pub fn record_identity(&self, inode: &Inode) {
        let _changing = self.changing();
        self.record(inode);
    }

    /// Journals a name that `dir` has cached as absent, so that a successor can expire it.
    pub fn record_absent(&self, dir: &Inode, name: &Bytes) {
        if let Some(journal) = &self.journal {
            journal.absent(&state::Name { parent: dir.id, name: name.clone() });
        }
    }

    /// Records that the kernel is being lent a name. Commit the journal before the reply.
    pub fn record_lending(&self) {
        let until_us = now_us() + LENT_MAX.as_micros() as u64;
        self.lent_until_us.fetch_max(until_us, Ordering::SeqCst);
        if let Some(journal) = &self.journal {
            journal.lent(until_us);
        }
    }

    /// Returns how much longer the kernel may keep any lent name, including a predecessor's.
    pub fn lent_for(&self) -> Duration {
        Duration::from_micros(self.lent_until_us.load(Ordering::SeqCst).saturating_sub(now_us())).min(LENT_MAX)
    }

    /// Returns a checkpoint of all inodes. The namespace must not change during the call.
    pub fn checkpoint(&self) -> state::Checkpoint {
        self.checkpoint_of(&self.all())
    }

    /// Like [`Namespace::checkpoint`], without any inodes.
    pub(crate) fn empty_checkpoint(&self) -> state::Checkpoint {
        self.checkpoint_of(&[])
    }

    fn checkpoint_of(&self, nodes: &[Arc<Inode>]) -> state::Checkpoint {
        state::Checkpoint {
            format: FORMAT,
            lent_until_us: self.lent_until_us.load(Ordering::SeqCst),
            next_id: self.next_id.load(Ordering::Relaxed),
            inodes: nodes.iter().map(|i| wire(i)).collect(),
            absent: absent_names(nodes),
            ..state::Checkpoint::default()
        }
    }

    /// Rebuilds a namespace from a checkpoint.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] for an unknown format, duplicate ids or an inconsistent tree.
    pub fn restore(c: &state::Checkpoint, nodes: InodeMode) -> Result<Self> {
        if c.format != FORMAT {
            return Err(corrupt("unknown format").with("format", c.format));
        }
        let mut known: HashMap<u64, Arc<Inode>> = HashMap::with_capacity(c.inodes.len());
        let mut last = 0;
        for saved in &c.inodes {
            if saved.id <= last || saved.id >= c.next_id {
                return Err(corrupt("node id used twice, or out of order"));
            }
            last = saved.id;
            let node = convert::node_from_wire(saved.node.clone().ok_or_else(|| corrupt("node without content"))?)?;
            let inode = Inode::new(saved.id, nodes.identity(), None, node, Stamp::now(Duration::ZERO), saved.lookups);
            for (_, flag) in [(saved.stale, STALE), (saved.lost, LOST), (saved.own_number, OWN_NUMBER)]
                .into_iter()
                .filter(|(is, _)| *is)
            {
                inode.set(flag);
            }
            if matches!(nodes, InodeMode::Versions(_)) && inode.size() > 0 {
                // The journal does not record reads.
                inode.note_read();
            }
            known.insert(saved.id, Arc::new(inode));
        }
        if !known.contains_key(&ROOT_ID) {
            return Err(corrupt("no root"));
        }
        let ns = Namespace::empty(c.next_id, nodes);
        ns.lent_until_us.store(c.lent_until_us, Ordering::SeqCst);
        // Restore in id order, so that a name with several versions resolves to the newest one.
        for saved in &c.inodes {
            let Some(inode) = known.get(&saved.id) else { continue };
            if inode.id != ROOT_ID {
                ns.restore_names(&known, inode, saved)?;
            }
            ns.note_links(inode, &inode.attr());
            ns.insert(inode.clone());
        }
        check_no_cycles(&known)?;
        Ok(ns)
    }

    /// Links an inode into its parent directories under its saved names.
    fn restore_names(&self, known: &HashMap<u64, Arc<Inode>>, inode: &Arc<Inode>, saved: &state::Inode) -> Result<()> {
        let first = Some((saved.parent, &saved.name)).filter(|(parent, _)| *parent != 0);
        let mut lost = false;
        for (parent, name) in first.into_iter().chain(saved.more.iter().map(|n| (n.parent, &n.name))) {
            // The kernel can forget a directory but keep its child. That name cannot be restored.
            let Some(parent) = known.get(&parent) else {
                lost = true;
                continue;
            };
            let Some(dir) = &parent.dir else { return Err(corrupt("a node's parent is not a directory")) };
            dir.children.lock().insert(name, inode.id);
            inode.state.write().add_name(Dentry { parent: parent.clone(), name: name.clone() });
        }
        lost &= inode.is_nameless();
        let fileid = inode.attr().fileid;
        if self.follows() && (lost || inode.is_lost()) {
            inode.set(LOST);
            if !saved.moved_name.is_empty() {
                *inode.active().moved_to.lock() = Some((saved.moved_dir.clone(), saved.moved_name.clone()));
            }
            if fileid != 0 {
                self.linked.lock().insert(fileid, inode.id);
            }
        }
        Ok(())
    }
}

/// Checks that no directory is its own ancestor.
fn check_no_cycles(known: &HashMap<u64, Arc<Inode>>) -> Result<()> {
    let dirs = known.values().filter(|i| i.dir.is_some());
    for dir in dirs {
        let mut at = dir.dentry();
        let mut steps = 0;
        while let Some(d) = at {
            steps += 1;
            if steps > known.len() {
                return Err(corrupt("a directory is its own ancestor"));
            }
            at = d.parent.dentry();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{dir, file, stamp};
    use super::*;
    use efc_common::identity::Identity;

    #[test]
    fn a_successor_finds_the_same_nodes_under_the_same_ids() {
        let ns = Namespace::new(dir("p/"), InodeMode::Versions(Identity::Key));
        let name = |n: &'static str| Bytes::from_static(n.as_bytes());
        let d = ns.intern(&ns.root(), &name("d"), &dir("p/d/"), stamp()).0;
        let old = ns.intern(&d, &name("f"), &file("p/d/f", "1"), stamp()).0;
        let new = ns.intern(&d, &name("f"), &file("p/d/f", "2"), stamp()).0;
        let back = Namespace::restore(&ns.checkpoint(), InodeMode::Versions(Identity::Key)).expect("restore");
        assert_eq!(back.len(), ns.len());
        for i in [&d, &old, &new] {
            let j = back.get(i.id).expect("known");
            assert_eq!(
                (j.path(), &j.current().locator, &j.current().version),
                (i.path(), &i.current().locator, &i.current().version)
            );
        }
        let d2 = back.get(d.id).expect("dir");
        assert_eq!(back.intern(&d2, &name("f"), &file("p/d/f", "2"), stamp()).0.id, new.id);
        assert!(back.intern(&d2, &name("g"), &file("p/d/g", "1"), stamp()).0.id > new.id);
        back.forget(old.id, 1);
        assert!(back.get(old.id).is_none());
    }

    #[test]
    fn broken_checkpoints_are_refused() {
        let ns = Namespace::new(dir(""), InodeMode::Versions(Identity::Key));
        ns.intern(&ns.root(), &Bytes::from_static(b"f"), &file("f", "1"), stamp());
        let good = ns.checkpoint();
        let refuse = |change: &dyn Fn(&mut state::Checkpoint)| {
            let mut c = good.clone();
            change(&mut c);
            assert!(Namespace::restore(&c, InodeMode::Versions(Identity::Key)).is_err_and(|e| e.is(Kind::Corrupt)));
        };
        refuse(&|c| c.format = 9);
        refuse(&|c| c.inodes.reverse());
        refuse(&|c| c.inodes.push(c.inodes[1].clone()));
        refuse(&|c| (c.inodes[1].parent, c.inodes[1].node) = (2, c.inodes[0].node.clone()));
        refuse(&|c| c.inodes.clear());
        refuse(&|c| c.next_id = 2);
        refuse(&|c| c.inodes[1].node = None);
    }
}
