//! The changes that the log holds, and their records in the journal.

use crate::pending::extents::DirtyExtents;
use crate::pending::slots::SLOT_BYTES;
use bytes::Bytes;
use efc_backend::tree::{Change, SetTime};
use efc_common::node::Node;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::convert;
use efc_proto::state::{self, deferred};
use std::ops::Range;

/// Memory is allocated in pages of this size.
const PAGE_BYTES: u64 = 4096;

/// A name in the directory with the locator `dir`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Place {
    pub(super) dir: Bytes,
    pub(super) name: Bytes,
}

impl Place {
    pub(super) fn new(dir: &Bytes, name: &[u8]) -> Place {
        Place { dir: dir.clone(), name: Bytes::copy_from_slice(name) }
    }

    fn to_wire(&self) -> deferred::Name {
        deferred::Name { dir: self.dir.clone(), name: self.name.clone() }
    }

    fn from_wire(wire: Option<&deferred::Name>) -> Result<Place> {
        wire.map(|name| Place::new(&name.dir, &name.name)).ok_or_else(corrupt)
    }
}

/// Written data within one aligned MiB of a file.
#[derive(Debug, Clone)]
pub(super) struct Window {
    /// The offset in the file.
    pub(super) start: u64,
    /// The memory that has the data.
    pub(super) slot: u32,
    /// The written ranges, relative to `start`.
    pub(super) extents: DirtyExtents,
}

impl Window {
    /// Returns the written ranges of the file.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.extents.extents().map(|(from, to)| self.start + from..self.start + to)
    }
}

/// What an operation does.
#[derive(Debug, Clone)]
pub(super) enum Effect {
    /// Creates a regular file, for which the caller has asked for the group `gid`.
    Create {
        at: Place,
        gid: u32,
    },
    Write(Window),
    /// Never changes the size.
    SetAttr(Change),
    Remove(Place),
    /// `replaces` is the locator of the file at `to`.
    Rename {
        from: Place,
        to: Place,
        replaces: Option<Bytes>,
    },
}

/// One change that the server may lack.
#[derive(Debug, Clone)]
pub(super) struct Operation {
    /// Later operations have higher numbers.
    pub(super) number: u64,
    pub(super) actor: Actor,
    /// The node after the change.
    pub(super) node: Node,
    pub(super) effect: Effect,
}

impl Operation {
    /// Returns the locators of the directories whose names `operations` change.
    pub(super) fn dirs(operations: &[Operation]) -> Vec<Bytes> {
        operations.iter().flat_map(Operation::names).map(|(at, _)| at.dir.clone()).collect()
    }

    pub(super) fn window(&self) -> Option<&Window> {
        if let Effect::Write(window) = &self.effect { Some(window) } else { None }
    }

    pub(super) fn creates(&self) -> bool {
        matches!(self.effect, Effect::Create { .. })
    }

    /// Returns the memory that the operation takes, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let pages = |r: Range<u64>| r.end.div_ceil(PAGE_BYTES) - r.start / PAGE_BYTES;
        self.window().map_or(1, |window| window.ranges().map(pages).sum::<u64>()) * PAGE_BYTES
    }

    /// Returns the names that the operation changes, and whether each then refers to its node.
    pub(super) fn names(&self) -> Vec<(&Place, bool)> {
        match &self.effect {
            Effect::Create { at, .. } => vec![(at, true)],
            Effect::Remove(at) => vec![(at, false)],
            Effect::Rename { from, to, .. } => vec![(from, false), (to, true)],
            Effect::Write(_) | Effect::SetAttr(_) => Vec::new(),
        }
    }

    pub(super) fn to_wire(&self) -> state::Deferred {
        let is_now = |time: Option<SetTime>| time.map(|time| time == SetTime::Now);
        let what = match &self.effect {
            Effect::Create { at, gid } => {
                deferred::What::Create(deferred::Create { at: Some(at.to_wire()), gid: *gid })
            }
            Effect::Write(Window { start, slot, extents }) => {
                let extents = extents.extents().flat_map(<[u64; 2]>::from).collect();
                deferred::What::Write(deferred::Write { start: *start, slot: *slot, extents })
            }
            Effect::SetAttr(change) => deferred::What::SetAttr(deferred::SetAttr {
                mode: change.mode.is_some(),
                uid: change.uid.is_some(),
                gid: change.gid.is_some(),
                atime_is_now: is_now(change.atime),
                mtime_is_now: is_now(change.mtime),
            }),
            Effect::Remove(at) => deferred::What::Remove(at.to_wire()),
            Effect::Rename { from, to, replaces } => deferred::What::Rename(deferred::Rename {
                from: Some(from.to_wire()),
                to: Some(to.to_wire()),
                replaces: replaces.clone().unwrap_or_default(),
            }),
        };
        let user = convert::actor_to_wire(&self.actor);
        let node = Some(convert::node_to_wire(&self.node));
        state::Deferred { number: self.number, user, node, what: Some(what) }
    }

    /// Decodes a record. Returns `None` if it is not that of an operation.
    pub(super) fn from_wire(record: &state::Deferred) -> Result<Option<Operation>> {
        let node = convert::node_from_wire(record.node.clone().ok_or_else(corrupt)?)?;
        let time = |is_now: Option<bool>, at| is_now.map(|is_now| if is_now { SetTime::Now } else { SetTime::At(at) });
        let effect = match record.what.as_ref().ok_or_else(corrupt)? {
            deferred::What::Created(_) | deferred::What::Failure(_) => return Ok(None),
            deferred::What::Create(c) => Effect::Create { at: Place::from_wire(c.at.as_ref())?, gid: c.gid },
            deferred::What::Write(w) => {
                let mut extents = DirtyExtents::default();
                for [from, to] in w.extents.as_chunks().0 {
                    extents.write(*from..SLOT_BYTES.min(*to));
                }
                Effect::Write(Window { start: w.start, slot: w.slot, extents })
            }
            deferred::What::SetAttr(set) => Effect::SetAttr(Change {
                mode: if set.mode { node.attr.mode } else { None },
                uid: if set.uid { node.attr.uid } else { None },
                gid: if set.gid { node.attr.gid } else { None },
                size: None,
                atime: time(set.atime_is_now, node.attr.atime.unwrap_or_default()),
                mtime: time(set.mtime_is_now, node.attr.mtime),
            }),
            deferred::What::Remove(at) => Effect::Remove(Place::from_wire(Some(at))?),
            deferred::What::Rename(r) => Effect::Rename {
                from: Place::from_wire(r.from.as_ref())?,
                to: Place::from_wire(r.to.as_ref())?,
                replaces: Some(r.replaces.clone()).filter(|locator| !locator.is_empty()),
            },
        };
        Ok(Some(Operation {
            number: record.number,
            actor: convert::actor_from_wire(record.user.as_ref()),
            node,
            effect,
        }))
    }
}

fn corrupt() -> Error {
    Error::new(Kind::Corrupt, "the predecessor's journal has an incomplete record of a change")
}
