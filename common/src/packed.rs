//! A compact in-memory encoding of [`Node`], the metadata of a file. A process caches millions of
//! nodes and rarely uses most of them again.
//!
//! The locator (the file's key, handle or path at the origin) is omitted if it is just the
//! directory's path followed by the name. The version (opaque bytes that change with the file's
//! content) usually embeds attributes such as the size and mtime. Those parts are stored as
//! references to the attributes. Packed nodes never leave the process, so the layout may change at
//! any time.
//!
//! ```text
//! head u16, size, mtime, [ctime], [atime], nlink, [mode], [uid], [gid], fileid, [used], [rdev],
//! [locator length, locator], version length, version pieces
//! ```
//!
//! `head` holds the file kind and flags for the optional fields. Numbers use LEB128, and seconds
//! are zigzag-encoded first. Each piece of the version starts with a tag byte:
//!
//! - `0..64`: `tag + 1` literal bytes follow.
//! - `64..128`: `tag - 63` bytes follow, each of which expands to two lower-case hex digits.
//! - `128..`: the piece is entry `tag - 128` of `version_fields`.

use crate::node::{Attr, Entry, FileKind, Node, Time};
use bytes::{Buf, Bytes};

const KIND: u16 = 7;
/// The locator is the directory's path followed by the name.
const PATH: u16 = 1 << 3;
/// Like `PATH`, with a trailing `/`.
const PATH_OF_DIRECTORY: u16 = 1 << 4;
const CTIME: u16 = 1 << 5;
const ATIME: u16 = 1 << 6;
/// The atime equals the mtime and is not stored.
const ATIME_IS_MTIME: u16 = 1 << 7;
const MODE: u16 = 1 << 8;
const UID: u16 = 1 << 9;
const GID: u16 = 1 << 10;
const USED: u16 = 1 << 11;
const RDEV: u16 = 1 << 12;
const PARTIAL: u16 = 1 << 13;
const XATTRS: u16 = 1 << 14;

/// The first tag for pieces of hex digits.
const HEX: u8 = 64;
/// The first tag for pieces that repeat an attribute.
const REPEATED: u8 = 128;
/// The maximum number of bytes after one tag.
const PIECE_MAX: usize = 64;
/// The initial buffer size for unpacking. It fits the name, locator and version of most entries.
const ENTRY_BYTES: usize = 256;
/// Shorter runs of hex digits are stored literally.
const HEX_MIN: usize = 8;

/// Returns the part of `locator` before `name`, which all entries of a directory share. The result
/// is empty if the locator is not a path.
pub fn base_of<'a>(locator: &'a [u8], name: &[u8]) -> &'a [u8] {
    if name.is_empty() {
        return &[];
    }
    let path = locator.strip_suffix(b"/").unwrap_or(locator);
    path.strip_suffix(name).unwrap_or_default()
}

/// Appends the encoding of `node` to `out`. `base` is the directory's locator prefix from
/// [`base_of`]. Neither `base` nor `name` is stored.
pub fn pack(out: &mut Vec<u8>, base: &[u8], name: &[u8], node: &Node) {
    let Attr { kind, size, atime, mtime, ctime, mode, uid, gid, nlink, fileid, used, rdev, partial, has_xattrs } =
        &node.attr;
    let path = node.locator.strip_prefix(base).and_then(|rest| rest.strip_prefix(name));
    let mut head = *kind as u16;
    head |= match path {
        Some(b"") => PATH,
        Some(b"/") => PATH_OF_DIRECTORY,
        _ => 0,
    };
    let mut flag = |is: bool, bit: u16| head |= if is { bit } else { 0 };
    flag(ctime != mtime, CTIME);
    flag(*atime == Some(*mtime), ATIME_IS_MTIME);
    flag(atime.is_some_and(|a| a != *mtime), ATIME);
    flag(mode.is_some(), MODE);
    flag(uid.is_some(), UID);
    flag(gid.is_some(), GID);
    flag(used.is_some(), USED);
    flag(*rdev != 0, RDEV);
    flag(*partial, PARTIAL);
    flag(*has_xattrs, XATTRS);

    out.extend(head.to_le_bytes());
    put(out, *size);
    put_time(out, mtime);
    if head & CTIME != 0 {
        put_time(out, ctime);
    }
    if head & ATIME != 0
        && let Some(atime) = atime
    {
        put_time(out, atime);
    }
    put(out, (*nlink).into());
    for n in [mode, uid, gid].into_iter().flatten() {
        put(out, (*n).into());
    }
    put(out, *fileid);
    if let Some(n) = used {
        put(out, *n);
    }
    if *rdev != 0 {
        put(out, (*rdev).into());
    }
    if head & (PATH | PATH_OF_DIRECTORY) == 0 {
        put_bytes(out, &node.locator);
    }
    put_version(out, &node.version, &node.attr);
}

/// Decodes a node that [`pack`] wrote with the same `base` and name. The name is passed as parts to
/// concatenate.
///
/// The name, locator and version share one allocation, because most entries are used once and then
/// dropped.
pub fn unpack(from: &mut &[u8], base: &[u8], name: &[&[u8]]) -> Entry {
    let head = u16::from_le_bytes([take_byte(from), take_byte(from)]);
    let size = take(from);
    let mtime = take_time(from);
    let ctime = if head & CTIME != 0 { take_time(from) } else { mtime };
    let atime = match head & (ATIME | ATIME_IS_MTIME) {
        0 => None,
        ATIME => Some(take_time(from)),
        _ => Some(mtime),
    };
    let nlink = take(from) as u32;
    let mut given = |bit| (head & bit != 0).then(|| take(from));
    let [mode, uid, gid] = [MODE, UID, GID].map(|bit| given(bit).map(|n| n as u32));
    let fileid = take(from);
    let mut given = |bit| (head & bit != 0).then(|| take(from));
    let used = given(USED);
    let rdev = given(RDEV).unwrap_or_default() as u32;
    let mut bytes = Vec::with_capacity(ENTRY_BYTES);
    let path = head & (PATH | PATH_OF_DIRECTORY);
    if path != 0 {
        bytes.extend(base);
    }
    let begin = bytes.len();
    for part in name {
        bytes.extend(*part);
    }
    let end = bytes.len();
    match path {
        0 => bytes.extend(take_bytes(from)),
        PATH => {}
        _ => bytes.push(b'/'),
    }
    let locator = if path == 0 { end } else { 0 }..bytes.len();
    let kind = kind_of(head);
    let partial = head & PARTIAL != 0;
    let has_xattrs = head & XATTRS != 0;
    let attr = Attr { kind, size, atime, mtime, ctime, mode, uid, gid, nlink, fileid, used, rdev, partial, has_xattrs };
    take_version(from, &attr, &mut bytes);
    let bytes = Bytes::from(bytes);
    let version = bytes.slice(locator.end..);
    Entry { name: bytes.slice(begin..end), node: Node { locator: bytes.slice(locator), version, attr } }
}

/// Returns the kind, size and [`Attr::partial`] flag of a packed node without decoding the rest.
pub fn peek(mut from: &[u8]) -> (FileKind, u64, bool) {
    let head = u16::from_le_bytes([take_byte(&mut from), take_byte(&mut from)]);
    (kind_of(head), take(&mut from), head & PARTIAL != 0)
}

fn kind_of(head: u16) -> FileKind {
    FileKind::ALL[usize::from(head & KIND).min(FileKind::ALL.len() - 1)]
}

/// Returns the byte patterns that versions commonly embed, each with its length. NFS and `file`
/// sources use big-endian attributes. Object stores use a little-endian size and zeros.
fn version_fields(attr: &Attr) -> [([u8; 8], usize); 10] {
    let long = |n: u64| (n.to_be_bytes(), 8);
    let short = |n: u32| ((u64::from(n) << 32).to_be_bytes(), 4);
    let secs = |t: &Time| t.secs.cast_unsigned();
    [
        long(attr.fileid),
        long(secs(&attr.ctime)),
        short(attr.ctime.nanos),
        long(secs(&attr.mtime)),
        short(attr.mtime.nanos),
        long(attr.size),
        short(secs(&attr.ctime) as u32),
        short(secs(&attr.mtime) as u32),
        (attr.size.to_le_bytes(), 8),
        ([0; 8], 8),
    ]
}

fn put_version(out: &mut Vec<u8>, version: &[u8], attr: &Attr) {
    let repeated = version_fields(attr);
    let known = |rest: &[u8]| repeated.iter().position(|(bytes, length)| rest.starts_with(&bytes[..*length]));
    put(out, version.len() as u64);
    let mut rest = version;
    let mut plain = 0;
    while let Some(next) = rest.get(plain..).filter(|next| !next.is_empty()) {
        let digits =
            next.iter().take(2 * PIECE_MAX).take_while(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')).count() & !1;
        let field = known(next);
        if field.is_none() && digits < HEX_MIN {
            plain += 1;
            continue;
        }
        put_plain(out, &rest[..plain]);
        let length = match field {
            Some(field) => {
                out.push(REPEATED + field as u8);
                repeated[field].1
            }
            None => {
                out.push(HEX + (digits / 2 - 1) as u8);
                let (pairs, _) = next[..digits].as_chunks();
                out.extend(pairs.iter().map(|&[high, low]| digit(high) << 4 | digit(low)));
                digits
            }
        };
        rest = &next[length..];
        plain = 0;
    }
    put_plain(out, rest);
}

fn put_plain(out: &mut Vec<u8>, bytes: &[u8]) {
    for piece in bytes.chunks(PIECE_MAX) {
        out.push((piece.len() - 1) as u8);
        out.extend(piece);
    }
}

fn take_version(from: &mut &[u8], attr: &Attr, version: &mut Vec<u8>) {
    let length = take(from) as usize;
    let end = version.len().saturating_add(length);
    while version.len() < end && !from.is_empty() {
        match take_byte(from) {
            plain @ 0..HEX => version.extend(take_slice(from, usize::from(plain) + 1)),
            hex @ HEX..REPEATED => {
                let pairs = take_slice(from, usize::from(hex - HEX) + 1);
                version
                    .extend(pairs.iter().flat_map(|b| [b >> 4, b & 15]).map(|d| b"0123456789abcdef"[usize::from(d)]));
            }
            field => {
                let known = version_fields(attr);
                let (bytes, length) = known[usize::from(field - REPEATED).min(known.len() - 1)];
                version.extend(&bytes[..length]);
            }
        }
    }
}

fn digit(hex: u8) -> u8 {
    if hex.is_ascii_digit() { hex - b'0' } else { hex - b'a' + 10 }
}

/// Appends `n` in LEB128 encoding.
pub fn put(out: &mut Vec<u8>, mut n: u64) {
    while n >= 128 {
        out.push(n as u8 | 128);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Appends `bytes` with a length prefix.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend(bytes);
}

fn put_time(out: &mut Vec<u8>, t: &Time) {
    put(out, ((t.secs << 1) ^ (t.secs >> 63)).cast_unsigned());
    put(out, t.nanos.into());
}

fn take_slice<'a>(from: &mut &'a [u8], length: usize) -> &'a [u8] {
    let (taken, rest) = from.split_at(length.min(from.len()));
    *from = rest;
    taken
}

fn take_byte(from: &mut &[u8]) -> u8 {
    from.try_get_u8().unwrap_or_default()
}

/// Reads a number written by [`put`].
pub fn take(from: &mut &[u8]) -> u64 {
    let mut n = 0;
    for shift in (0..64).step_by(7) {
        let byte = take_byte(from);
        n |= u64::from(byte & 127) << shift;
        if byte < 128 {
            break;
        }
    }
    n
}

/// Reads a byte string written by [`put_bytes`].
pub fn take_bytes<'a>(from: &mut &'a [u8]) -> &'a [u8] {
    let length = take(from) as usize;
    take_slice(from, length)
}

fn take_time(from: &mut &[u8]) -> Time {
    let secs = take(from);
    Time { secs: (secs >> 1).cast_signed() ^ -(secs & 1).cast_signed(), nanos: take(from) as u32 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    fn time() -> impl Strategy<Value = Time> {
        let secs = prop_oneof![0i64..4, any::<i64>(), 1_700_000_000..1_800_000_000i64];
        (secs, 0u32..1_000_000_000).prop_map(|(secs, nanos)| Time { secs, nanos })
    }

    prop_compose! {
        fn attr()(
            (kind, size, atime, mtime) in (0..FileKind::ALL.len(), any::<u64>(), option::of(time()), time()),
            (ctime, changed, read, partial) in (time(), any::<bool>(), any::<bool>(), any::<bool>()),
            (mode, uid, gid) in (option::of(any::<u32>()), option::of(any::<u32>()), option::of(any::<u32>())),
            (nlink, fileid, used, rdev) in (any::<u32>(), any::<u64>(), option::of(any::<u64>()), any::<u32>()),
        ) -> Attr {
            let ctime = if changed { ctime } else { mtime };
            let atime = if read { atime } else { Some(mtime) };
            let kind = FileKind::ALL[kind];
            let has_xattrs = nlink % 2 == 0;
            Attr { kind, size, atime, mtime, ctime, mode, uid, gid, nlink, fileid, used, rdev, partial, has_xattrs }
        }
    }

    proptest! {
        #[test]
        fn pack_and_unpack_round_trip(
            attr in attr(),
            name in vec(prop_oneof![Just(b'/'), any::<u8>()], 0..30),
            base in vec(prop_oneof![Just(b'/'), any::<u8>()], 0..30),
            (literal, path, slash) in (vec(any::<u8>(), 0..30), any::<bool>(), any::<bool>()),
            pieces in vec((0usize..14, vec(any::<u8>(), 0..150)), 0..5),
        ) {
            let tail: &[u8] = if slash { b"/" } else { b"" };
            let locator = if path { [&base, &name, tail].concat() } else { literal };
            let fields = version_fields(&attr);
            let version: Vec<u8> = pieces.into_iter().flat_map(|(what, bytes)| match fields.get(what) {
                Some((field, length)) => field[..*length].to_vec(),
                None if what % 2 == 0 => bytes,
                None => bytes.iter().flat_map(|b| format!("{b:02x}").into_bytes()).collect(),
            }).collect();
            let node = Node { locator: locator.into(), version: version.into(), attr };
            let mut out = vec![7];
            pack(&mut out, &base, &name, &node);
            prop_assert_eq!(peek(&out[1..]), (node.attr.kind, node.attr.size, node.attr.partial));
            let mut from = &out[1..];
            let (start, end) = name.split_at(name.len() / 2);
            prop_assert_eq!(unpack(&mut from, &base, &[start, end]), Entry { name: name.clone().into(), node });
            prop_assert!(from.is_empty());
        }
    }

    #[test]
    fn a_typical_node_packs_into_55_bytes() {
        let mtime = Time { secs: 1_765_000_000, nanos: 123_456_789 };
        let fileid = 12_345_678;
        let size = 112_000;
        let name = b"sample-00012345-with-a-name-of-usual-length.jpg";
        let attr = Attr {
            mode: Some(0o644),
            uid: Some(1000),
            gid: Some(1000),
            fileid,
            used: Some(size),
            atime: Some(mtime),
            ..Attr::object(size, mtime)
        };
        let nas = [
            &fileid.to_be_bytes()[..],
            &mtime.secs.to_be_bytes(),
            &mtime.nanos.to_be_bytes(),
            &mtime.secs.to_be_bytes(),
            &mtime.nanos.to_be_bytes(),
            &size.to_be_bytes(),
        ];
        let bucket = [&[2][..], &size.to_le_bytes(), &[0; 8], b"0123456789abcdef0123456789abcdef"];
        for version in [nas.concat(), bucket.concat()] {
            let locator = [b"/data/train/", &name[..]].concat().into();
            let node = Node { locator, version: version.into(), attr: attr.clone() };
            let mut out = Vec::new();
            pack(&mut out, base_of(&node.locator, name), name, &node);
            assert!(out.len() <= 55, "{} bytes", out.len());
        }
    }
}
