//! Carries modes, owners, times, ACLs and extended attributes from one kind of origin to another.

use bytes::Bytes;
use efc_backend::checksum::Verifier;
use efc_backend::connect::Connected;
use efc_backend::headers_among;
use efc_backend::object::etag_of;
use efc_backend::objects::{DynObjects, Metadata};
use efc_backend::tree::{Change, DynTree, SetTime};
use efc_common::acl::is_acl;
use efc_common::id::{ContentId, hex};
use efc_common::node::{Attr, FileKind, Node, Time};
use efc_common::user::User;
use efc_common::{Kind, Result};

/// The metadata key under which a copy of an object names the version of its original.
const COPY_OF: &str = "efc-copy-of";

/// Returns the time of a node. A directory that only its keys imply has none.
fn time_of(attr: &Attr) -> Option<Time> {
    Some(attr.mtime).filter(|time| attr.kind != FileKind::Directory || *time != Time::default())
}

/// Returns whether `there` has all the attributes that `wanted` names. Only root can set owners.
pub(crate) fn agree(wanted: &Attr, there: &Attr) -> bool {
    let same = |wanted: Option<u32>, there| wanted.is_none() || wanted == there;
    let has_owner = User::own().uid != 0 || same(wanted.uid, there.uid) && same(wanted.gid, there.gid);
    let has_rest = same(wanted.mode, there.mode) && time_of(wanted).is_none_or(|time| time == there.mtime);
    has_owner && (has_rest || wanted.kind == FileKind::Symlink)
}

/// Returns the ACLs and the `user.` attributes of a node.
pub(crate) async fn extended(from: &Connected, node: &Node) -> Result<Vec<(Bytes, Bytes)>> {
    let can = from.backend.capabilities();
    let mut all = Vec::new();
    let may_have =
        matches!(node.attr.kind, FileKind::File | FileKind::Directory) && (can.posix_attr || node.attr.has_xattrs);
    if may_have && can.xattr {
        all.extend(
            from.backend.xattrs(&node.locator).await?.into_iter().filter(|(name, _)| name.starts_with(b"user.")),
        );
    }
    if may_have && can.acl {
        match from.backend.acls(&node.locator).await {
            Err(e) if e.is(Kind::Unsupported) => {}
            acls => all.extend(acls?.xattrs()),
        }
    }
    Ok(all)
}

/// Gives the node at `locator` the attributes `attr` and `extended`. Fails if it is no longer the
/// node that had the attributes `seen`.
pub(crate) async fn apply(
    attr: &Attr,
    extended: &[(Bytes, Bytes)],
    tree: &DynTree,
    locator: &Bytes,
    seen: &Attr,
) -> Result<()> {
    let held = tree.hold(locator, seen, false).await?;
    let (acls, plain): (Vec<_>, Vec<_>) = extended.iter().partition(|(name, _)| is_acl(name));
    for (name, value) in plain.into_iter().chain(acls) {
        match held.set_xattr(name, value).await {
            // NFSv3 has none. The loss of an ACL would change who may read the file.
            Err(e) if e.is(Kind::Unsupported) && !is_acl(name) => {
                static WARNING: std::sync::Once = std::sync::Once::new();
                WARNING.call_once(|| tracing::warn!("the destination does not keep extended attributes"));
            }
            set => set.map_err(|e| e.with("attribute", name.escape_ascii()))?,
        }
    }
    let mode = if attr.kind == FileKind::Symlink { None } else { attr.mode };
    let all = Change { mode, uid: attr.uid, gid: attr.gid, mtime: time_of(attr).map(SetTime::At), ..Change::default() };
    if all == Change::default() {
        return Ok(());
    }
    // Without its owner, a set-id program would run as whoever has copied it.
    let harmless = if attr.kind == FileKind::Directory { 0o7777 } else { 0o1777 };
    let unowned = Change { mode: mode.map(|mode| mode & harmless), uid: None, gid: None, ..all };
    let first = if attr.uid.is_some() && attr.gid.is_some() { all } else { Change { mode: unowned.mode, ..all } };
    match held.set_attr(&first).await {
        Err(e) if e.is(Kind::NotPermitted) || e.is(Kind::PermissionDenied) => held.set_attr(&unowned).await.map(drop),
        set => set.map(drop),
    }
}

/// Returns what the copy of an object records about the version of its original.
fn mark_of(original: &Node) -> String {
    hex(&ContentId::of(&[&original.version]).0[..8])
}

/// Returns whether the ETags show that `copy` was not made from this version of the object
/// `original`. Stores derive the ETags of equal bytes in different ways, so a copy records it.
pub(crate) fn is_other_version(original: &Node, copy: &Node, metadata: &Metadata) -> bool {
    let is_md5 = |node: &Node| etag_of(&node.version).and_then(|etag| Verifier::of_etag(&etag)).is_some();
    let differs = |mark: &String| *mark != mark_of(original);
    original.version != copy.version && metadata.other.get(COPY_OF).map_or(is_md5(original) && is_md5(copy), differs)
}

/// Returns the metadata for an object that is a copy of `node`, with the attributes `extended`.
/// Everything else comes from `kept` if the object only changes its attributes.
pub(crate) async fn metadata(
    from: &Connected,
    node: &Node,
    extended: &[(Bytes, Bytes)],
    to: &DynObjects,
    kept: Option<Metadata>,
) -> Result<Metadata> {
    let attr = &node.attr;
    let objects = if attr.kind == FileKind::File { from.objects.as_ref() } else { None };
    let mut kept = match (kept, objects) {
        (Some(kept), _) => kept,
        (None, Some(objects)) => {
            let mut original = objects.head(&node.locator).await?.1;
            original.headers.retain(|name, _| !name.starts_with("x-"));
            original.other.retain(|name, _| !name.starts_with("efc-"));
            original
        }
        (None, None) => Metadata::default(),
    };
    if attr.kind == FileKind::File && !from.backend.capabilities().posix_attr {
        kept.other.insert(COPY_OF.into(), mark_of(node));
    }
    // Asking for the limit makes each process probe the bucket with writes.
    kept.set_xattrs(extended, if extended.is_empty() { usize::MAX } else { to.limits().await?.metadata_bytes_max })?;
    if let Some(headers) = Some(headers_among(extended)).filter(|all| !all.is_empty() && attr.kind == FileKind::File) {
        kept.set_http_headers(headers, &to.limits().await?)?;
    }
    let kind = match attr.kind {
        FileKind::Directory => 0o040_000,
        FileKind::Symlink => 0o120_000,
        _ => 0o100_000,
    };
    let mode = attr.mode.or((attr.kind == FileKind::Symlink).then_some(0o777)).map(|mode| kind | mode);
    Ok(Metadata { mode, uid: attr.uid, gid: attr.gid, mtime: time_of(attr), atime: None, ctime: None, ..kept })
}
