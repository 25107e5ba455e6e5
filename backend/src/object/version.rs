//! The encoding of object versions and locators, which are opaque to all other code.
//!
//! Workers hash both into cache keys, so changing the encoding invalidates every cache. A version
//! starts with a byte that identifies its layout, so that different encodings are never confused.
//!
//! # Versions
//!
//! A version identifies an object's content. It consists of the layout byte 2, the size (u64 LE),
//! the mtime in seconds (i64 LE) and the unquoted ETag. Reads enforce the ETag with `If-Match`. If
//! the store has ETags, the mtime is set to 0. Leaving out the time has two benefits:
//!
//! - A PUT response has an ETag but no Last-Modified, yet it yields the same version as a later
//!   listing or HEAD.
//! - Changing only the metadata, by copying an object onto itself, does not invalidate cached data.
//!
//! For a symbolic link of OSS, the size and the ETag are those of its target, and the ETag follows
//! the text `link `.
//!
//! The mtime has whole seconds, because some stores report fractions in LIST but none do in HEAD.
//!
//! # Locators
//!
//! A directory's locator is its key prefix, which is empty or ends in `/`. A file's locator is its
//! key. If that key ends in `/` (a directory marker with content) or in NUL, a NUL is appended to
//! keep the locator unambiguous.

use crate::names::KEY_BYTES_MAX;
use bytes::Bytes;
use efc_common::{Error, Kind, Result};

const LAYOUT: u8 = 2;
const HEAD_BYTES: usize = 17;
/// Starts the ETag of a link. A store's own ETag has no spaces.
const LINK: &[u8] = b"link ";
/// Starts the ETag of a version in the bucket's history. A space and the store's id follow it.
const PAST: &[u8] = b"past ";
/// Stands for the ETag of a target that cannot be reached.
const NO_TARGET: &[u8] = b"none";

/// The maximum length of an ETag in a version.
pub(crate) const ETAG_BYTES_MAX: usize = 200;

/// The decoded form of an object's version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Version {
    /// The object's size in bytes.
    pub(crate) size: u64,
    /// Last-Modified, in seconds since the epoch.
    pub(crate) mtime_secs: i64,
    /// The ETag without quotes or a `W/` prefix. It is empty if the server sends none.
    pub(crate) etag: Vec<u8>,
}

impl Version {
    /// Returns the version of a link to an object with this version.
    pub(super) fn through_link(self) -> Version {
        Version { etag: [LINK, &self.etag].concat(), ..self }
    }

    /// Returns the version of a link that has not been followed. It has a byte, because a reader
    /// would take an empty file for the truth.
    pub(super) fn broken_link(mtime_secs: i64) -> Version {
        Version { size: 1, mtime_secs, etag: NO_TARGET.into() }.through_link()
    }

    /// Returns a version that a copy finds by the store's `id`, although it has been replaced.
    pub(super) fn in_history(self, id: &str) -> Version {
        Version { etag: [PAST, &self.etag, b" ", id.as_bytes()].concat(), ..self }
    }

    /// Returns the ETag and the id of a version from [`Version::in_history`].
    pub(super) fn past(&self) -> Option<(&str, &str)> {
        str::from_utf8(self.etag.strip_prefix(PAST)?).ok()?.split_once(' ')
    }

    pub(super) fn is_link(&self) -> bool {
        self.etag.starts_with(LINK)
    }

    pub(super) fn is_broken_link(&self) -> bool {
        self.etag.strip_prefix(LINK) == Some(NO_TARGET)
    }

    /// Returns the ETag that the store sends and expects.
    pub(super) fn store_etag(&self) -> &[u8] {
        self.etag.strip_prefix(LINK).unwrap_or(&self.etag)
    }

    /// Encodes the version. The time is included only if there is no ETag.
    pub(crate) fn encode(&self) -> Bytes {
        let mtime_secs = if self.etag.is_empty() { self.mtime_secs } else { 0 };
        let mut out = Vec::with_capacity(HEAD_BYTES + self.etag.len());
        out.push(LAYOUT);
        out.extend_from_slice(&self.size.to_le_bytes());
        out.extend_from_slice(&mtime_secs.to_le_bytes());
        out.extend_from_slice(&self.etag);
        out.into()
    }

    /// Decodes and validates a version, which may come from a peer.
    pub(crate) fn decode(token: &[u8]) -> Result<Version> {
        let read = || {
            let (head, etag) = token.split_at_checked(HEAD_BYTES)?;
            let size = u64::from_le_bytes(head.get(1..9)?.try_into().ok()?);
            let mtime_secs = i64::from_le_bytes(head.get(9..17)?.try_into().ok()?);
            let canonical = etag.is_empty() || mtime_secs == 0;
            (head[0] == LAYOUT && canonical && etag.len() <= ETAG_BYTES_MAX && !etag.iter().any(u8::is_ascii_control))
                .then(|| Version { size, mtime_secs, etag: etag.to_vec() })
        };
        read().ok_or_else(|| Error::new(Kind::Invalid, "invalid object version: look up the file again"))
    }
}

/// Returns the store's ETag in the version of an object, without quotes.
pub fn etag_of(version: &[u8]) -> Option<String> {
    String::from_utf8(Version::decode(version).ok()?.store_etag().into()).ok().filter(|etag| !etag.is_empty())
}

/// Strips the quotes and any `W/` prefix from an ETag.
pub(crate) fn bare_etag(text: &[u8]) -> &[u8] {
    let text = text.trim_ascii();
    let text = text.strip_prefix(b"W/").unwrap_or(text);
    text.strip_prefix(b"\"").and_then(|t| t.strip_suffix(b"\"")).unwrap_or(text)
}

/// Returns the locator for the object `key`.
pub(crate) fn file_locator(mut key: Vec<u8>) -> Bytes {
    if matches!(key.last(), Some(b'/' | 0)) {
        key.push(0);
    }
    key.into()
}

/// Returns the key of the object or directory marker at `locator`.
///
/// # Errors
/// Returns [`Kind::Invalid`] for the bucket's root, and [`Kind::NameTooLong`] if the key is too
/// long.
pub(crate) fn key_of(locator: &[u8]) -> Result<&[u8]> {
    let (ParsedLocator::Directory(key) | ParsedLocator::File(key)) = parse_locator(locator);
    match key.len() {
        0 => Err(Error::new(Kind::Invalid, "the bucket's root is not an object")),
        1..=KEY_BYTES_MAX => Ok(key),
        n => Err(Error::new(
            Kind::NameTooLong,
            format!("the key has {n} bytes, but object stores allow at most {KEY_BYTES_MAX}"),
        )),
    }
}

/// The decoded form of a locator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParsedLocator<'a> {
    /// A key prefix, empty or ending in `/`.
    Directory(&'a [u8]),
    /// An object's key.
    File(&'a [u8]),
}

/// Decodes a locator.
pub(crate) fn parse_locator(locator: &[u8]) -> ParsedLocator<'_> {
    match locator.split_last() {
        None | Some((b'/', _)) => ParsedLocator::Directory(locator),
        Some((0, key)) => ParsedLocator::File(key),
        Some(_) => ParsedLocator::File(locator),
    }
}

/// Parses an HTTP date into seconds since the epoch.
pub(super) fn parse_date(text: &str) -> Option<i64> {
    httpdate::parse_http_date(text).ok()?.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn version_round_trip(size: u64, mtime_secs: i64, etag in vec(32u8..127, 0..ETAG_BYTES_MAX)) {
            let v = Version { size, mtime_secs, etag };
            prop_assert!(v.encode().len() <= efc_common::node::VERSION_BYTES_MAX);
            let mtime_secs = if v.etag.is_empty() { v.mtime_secs } else { 0 };
            prop_assert_eq!(Version::decode(&v.encode()).expect("decode"), Version { mtime_secs, ..v });
        }

        #[test]
        fn garbage_is_refused_or_is_a_version(token in vec(any::<u8>(), 0..40)) {
            if let Ok(v) = Version::decode(&token) {
                prop_assert_eq!(v.encode(), token);
            }
        }

        #[test]
        fn file_locators_are_unambiguous(key in vec(prop_oneof![Just(b'/'), Just(0u8), Just(b'a')], 1..6)) {
            let file = file_locator(key.clone());
            prop_assert_eq!(parse_locator(&file), ParsedLocator::File(&key));
        }
    }

    #[test]
    fn etags_and_locators_are_parsed() {
        for (text, bare) in [("\"ab\"", "ab"), ("W/\"ab-1\"", "ab-1"), ("ab", "ab"), (" \"AB\" ", "AB"), ("", "")] {
            assert_eq!(bare_etag(text.as_bytes()), bare.as_bytes());
        }
        assert_eq!(file_locator(b"a/b".to_vec()), "a/b");
        assert_eq!(parse_locator(b""), ParsedLocator::Directory(b""));
        assert_eq!(parse_locator(b"a/"), ParsedLocator::Directory(b"a/"));
        assert_eq!(key_of(b"a/").expect("marker"), b"a/");
        assert_eq!(key_of(b"a/\0").expect("marker with content"), b"a/");
        assert!(key_of(b"").is_err_and(|e| e.is(Kind::Invalid)));
        assert!(key_of(&[b'k'; 1025]).is_err_and(|e| e.is(Kind::NameTooLong)));
    }
}
