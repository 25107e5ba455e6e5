//! Converts file metadata, cache policies and volume limits between their protobuf messages and the
//! types in [`efc_common`]. File metadata from the wire is validated here.

use crate::{control, data};
use bytes::Bytes;
use efc_common::amount::{Amount, IoLimits};
use efc_common::node::{Attr, Entry, FileKind, LOCATOR_BYTES_MAX, Node, Time, VERSION_BYTES_MAX};
use efc_common::policy::{CachePolicy, PinMark};
use efc_common::user::{Actor, GROUPS_MAX, User};
use efc_common::{Error, Kind, Result};

pub(crate) fn corrupt<T>(what: &'static str) -> Result<T> {
    Err(Error::new(Kind::Corrupt, what))
}

/// Copies a field that may be kept for long. A decoded field shares the stream's read buffer, so a
/// key of 50 bytes would keep 8 KiB alive.
pub(crate) fn detached(field: &[u8]) -> Bytes {
    Bytes::copy_from_slice(field)
}

pub(crate) fn required<T>(part: Option<T>, what: &'static str) -> Result<T> {
    part.ok_or_else(|| Error::new(Kind::Corrupt, what))
}

/// Returns the policy with which workers cache a dataset's data.
pub fn cache_policy(dataset: &control::Dataset) -> CachePolicy {
    let p = dataset.cache.unwrap_or_default();
    let ttl = (p.ttl_seconds > 0).then(|| std::time::Duration::from_secs(p.ttl_seconds));
    CachePolicy { ttl, pin: p.pin, dataset: dataset.id, revision: dataset.revision }
}

impl From<PinMark> for data::PinMark {
    fn from(mark: PinMark) -> data::PinMark {
        data::PinMark { tag: mark.tag.into(), round: mark.round.into() }
    }
}

impl From<data::PinMark> for PinMark {
    fn from(wire: data::PinMark) -> PinMark {
        PinMark { tag: wire.tag as u16, round: wire.round as u16 }
    }
}

/// Decodes an amount of bytes and files. A missing message means zero.
pub fn amount(wire: Option<control::Amount>) -> Amount {
    wire.map_or(Amount::ZERO, |a| Amount { bytes: a.bytes, files: a.files })
}

/// Encodes an amount as an optional message field.
pub fn amount_wire(a: Amount) -> Option<control::Amount> {
    Some(control::Amount { bytes: a.bytes, files: a.files })
}

/// Decodes I/O limits. A missing message means no limits.
pub fn io_limits_from_wire(wire: Option<control::IoLimits>) -> IoLimits {
    let control::IoLimits { bandwidth, request_rate, readahead } = wire.unwrap_or_default();
    IoLimits { bandwidth, request_rate, readahead }
}

/// Encodes I/O limits as an optional message field.
pub fn io_limits_to_wire(IoLimits { bandwidth, request_rate, readahead }: IoLimits) -> Option<control::IoLimits> {
    Some(control::IoLimits { bandwidth, request_rate, readahead })
}

/// Encodes the user of `actor`. There is none if a process acts for itself.
pub fn actor_to_wire(actor: &Actor) -> Option<data::User> {
    let User { uid, gid, groups } = actor.user()?;
    Some(data::User { uid: *uid, gid: *gid, groups: groups.iter().copied().take(GROUPS_MAX).collect() })
}

/// Decodes the result of [`actor_to_wire`].
pub fn actor_from_wire(wire: Option<&data::User>) -> Actor {
    let groups = |user: &data::User| user.groups.iter().copied().take(GROUPS_MAX).collect();
    wire.map(|user| User { uid: user.uid, gid: user.gid, groups: groups(user) }).into()
}

/// Encodes a node, which describes a file, directory or link at the origin.
pub fn node_to_wire(n: &Node) -> data::Node {
    data::Node {
        locator: n.locator.clone(),
        version: n.version.clone(),
        kind: n.attr.kind as u32,
        size: n.attr.size,
        mtime_secs: n.attr.mtime.secs,
        mtime_nanos: n.attr.mtime.nanos,
        ctime_secs: n.attr.ctime.secs,
        ctime_nanos: n.attr.ctime.nanos,
        mode: n.attr.mode,
        uid: n.attr.uid,
        gid: n.attr.gid,
        nlink: n.attr.nlink,
        fileid: n.attr.fileid,
        used: n.attr.used,
        atime_secs: n.attr.atime.map(|t| t.secs),
        atime_nanos: n.attr.atime.map_or(0, |t| t.nanos),
        rdev: n.attr.rdev,
        partial: n.attr.partial,
        has_xattrs: n.attr.has_xattrs,
    }
}

/// Decodes and validates a node.
///
/// # Errors
/// Returns [`Kind::Corrupt`] for an unknown file type, an oversized locator or version, or an
/// invalid timestamp.
pub fn node_from_wire(n: data::Node) -> Result<Node> {
    let kind = *required(FileKind::ALL.get(n.kind as usize), "node of unknown kind")?;
    if n.locator.len() > LOCATOR_BYTES_MAX || n.version.len() > VERSION_BYTES_MAX {
        return corrupt("node with an oversized locator or version");
    }
    if n.mtime_nanos >= 1_000_000_000 || n.ctime_nanos >= 1_000_000_000 || n.atime_nanos >= 1_000_000_000 {
        return corrupt("node with an invalid timestamp");
    }
    let attr = Attr {
        kind,
        size: n.size,
        mtime: Time { secs: n.mtime_secs, nanos: n.mtime_nanos },
        ctime: Time { secs: n.ctime_secs, nanos: n.ctime_nanos },
        mode: n.mode,
        uid: n.uid,
        gid: n.gid,
        nlink: n.nlink,
        fileid: n.fileid,
        used: n.used,
        atime: n.atime_secs.map(|secs| Time { secs, nanos: n.atime_nanos }),
        rdev: n.rdev,
        partial: n.partial,
        has_xattrs: n.has_xattrs,
    };
    Ok(Node { locator: n.locator, version: n.version, attr })
}

/// Encodes a directory entry.
pub fn entry_to_wire(e: &Entry) -> data::Entry {
    data::Entry { name: e.name.clone(), node: Some(node_to_wire(&e.node)) }
}

/// Decodes and validates a directory entry.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the name is invalid, or the node is missing or invalid.
pub fn entry_from_wire(e: data::Entry) -> Result<Entry> {
    if !valid_name(&e.name) {
        return Err(Error::new(Kind::Corrupt, "entry with an invalid name"));
    }
    let node = node_from_wire(e.node.ok_or_else(|| Error::new(Kind::Corrupt, "entry without a node"))?)?;
    Ok(Entry { name: e.name, node })
}

/// Returns whether `name` is valid for a directory entry.
pub fn valid_name(name: &Bytes) -> bool {
    !name.is_empty() && name.as_ref() != b"." && name.as_ref() != b".." && !name.iter().any(|b| *b == b'/' || *b == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn nodes_round_trip(locator in proptest::collection::vec(any::<u8>(), 0..64), size: u64, secs: i64,
                         nanos in 0u32..1_000_000_000, mode: Option<u32>, kind in 0u32..4) {
            let wire = data::Node { locator: locator.into(), kind, size, mtime_secs: secs, mtime_nanos: nanos, mode,
                                    ..Default::default() };
            let node = node_from_wire(wire.clone()).expect("valid");
            prop_assert_eq!(node_to_wire(&node), wire);
        }
    }

    #[test]
    fn invalid_values_are_rejected() {
        assert!(node_from_wire(data::Node { kind: 9, ..Default::default() }).is_err());
        assert!(node_from_wire(data::Node { mtime_nanos: 1_000_000_000, ..Default::default() }).is_err());
        assert!(
            node_from_wire(data::Node { locator: vec![0; LOCATOR_BYTES_MAX + 1].into(), ..Default::default() })
                .is_err()
        );
        for name in ["", ".", "..", "a/b", "a\0b"] {
            let e = data::Entry { name: Bytes::from_static(name.as_bytes()), node: Some(data::Node::default()) };
            assert!(entry_from_wire(e).is_err(), "{name:?}");
        }
    }
}
