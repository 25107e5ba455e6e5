//! Converts between [`Metadata`] and HTTP headers.
//!
//! POSIX attributes are stored as the user metadata `mode`, `uid`, `gid`, `mtime`, `atime` and
//! `ctime`, in a format compatible with s3fs, ossfs and rclone. We write decimal numbers. Times are
//! in seconds, with a fraction only if it is nonzero.
//!
//! We also read rclone's variants: fractions of any length, and an octal `mode`
//! (`rclone --metadata`). A mode is read as octal only if its decimal value is not a valid mode.
//! The decimal reading therefore wins if both are valid, or if it has no type bits (`420`).
//! Unparsable values stay in [`Metadata::other`], so that a copy preserves them.
//!
//! Azure allows no `-` in a name, so our own names have `_` there.
//!
//! Stores do not carry an object's storage class and encryption over to a copy or a new version, so
//! we read them from each HEAD and send them with each change.

use super::client::Dialect;
use crate::objects::{Metadata, TAGS_OF};
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, header::CONTENT_TYPE};
use std::collections::BTreeMap;

/// The content type of directory markers, the empty objects that represent directories.
pub(crate) const DIRECTORY_TYPE: &str = "application/x-directory";
/// Starts each item of user metadata in a marker's content type. See [`in_content_type`].
const PARAMETER: &str = "; meta-";

/// The standard headers, other than Content-Type, that are stored with an object.
pub(super) const STORED_HEADERS: [HeaderName; 5] = [
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::EXPIRES,
];

/// Returns the names of the headers for storage settings, such as class and encryption. Requests
/// and responses use the same names.
fn storage_header_names(dialect: Dialect) -> &'static [&'static str] {
    dialect.pick(
        &[
            "x-amz-storage-class",
            "x-amz-server-side-encryption",
            "x-amz-server-side-encryption-aws-kms-key-id",
            "x-amz-server-side-encryption-bucket-key-enabled",
            "x-amz-website-redirect-location",
        ],
        &[
            "x-oss-storage-class",
            "x-oss-server-side-encryption",
            "x-oss-server-side-encryption-key-id",
            "x-oss-server-side-data-encryption",
        ],
    )
}

/// Returns the name of the response header that holds an object's tag count.
pub(crate) fn tag_count(dialect: Dialect) -> &'static str {
    dialect.pick("x-amz-tagging-count", "x-oss-tagging-count")
}

fn prefix(dialect: Dialect) -> &'static str {
    if dialect == Dialect::Azure { "x-ms-meta-" } else { dialect.pick("x-amz-meta-", "x-oss-meta-") }
}

/// Returns the keys and values of the POSIX attributes.
pub(super) fn posix_texts<'a>(m: &Metadata) -> impl Iterator<Item = (&'a str, String)> {
    let numbers = [("mode", m.mode), ("uid", m.uid), ("gid", m.gid)].map(|(key, n)| (key, n.map(|n| n.to_string())));
    let times = [("mtime", m.mtime), ("atime", m.atime), ("ctime", m.ctime)].map(|(key, t)| (key, t.map(time_text)));
    numbers.into_iter().chain(times).filter_map(|(key, value)| Some((key, value?)))
}

/// Encodes metadata as request headers.
///
/// # Errors
/// Returns [`Kind::Invalid`] if a name or value cannot be sent in a header.
pub(crate) fn headers(dialect: Dialect, m: &Metadata) -> Result<Vec<(HeaderName, HeaderValue)>> {
    let mut own: BTreeMap<&str, String> = posix_texts(m).collect();
    for (name, value) in &m.other {
        own.entry(name).or_insert_with(|| value.clone());
    }
    let mut out = Vec::with_capacity(own.len() + 1 + m.headers.len());
    for (name, value) in own {
        let name = if dialect == Dialect::Azure { name.replacen("efc-", "efc_", 1) } else { name.into() };
        let name = HeaderName::from_bytes([prefix(dialect), &name].concat().as_bytes());
        out.push((name.map_err(|_| unsendable())?, value_of(&value)?));
    }
    if let Some(content_type) = &m.content_type {
        out.push((CONTENT_TYPE, value_of(content_type)?));
    }
    for (name, value) in &m.headers {
        if let Some(name) = STORED_HEADERS.iter().find(|k| k.as_str() == name) {
            out.push((name.clone(), value_of(value)?));
        } else if name != tag_count(dialect)
            && name != TAGS_OF
            && !storage_header_names(dialect).contains(&name.as_str())
        {
            return Err(unsendable());
        }
    }
    out.extend(store_headers(dialect, m)?);
    Ok(out)
}

/// Returns a marker's content type with the user metadata as parameters, or `None` if there is no
/// such metadata. SeaweedFS drops the user metadata of a marker, but keeps its content type.
///
/// # Errors
/// Fails in the same cases as [`headers`].
pub(crate) fn in_content_type(dialect: Dialect, m: &Metadata) -> Result<Option<HeaderValue>> {
    let is_token = |text: &&str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._%".contains(&b));
    let parameter = |(name, value): &(HeaderName, HeaderValue)| {
        let name = name.as_str().strip_prefix(prefix(dialect))?;
        let value = value.to_str().ok().filter(is_token)?;
        Some(format!("{PARAMETER}{name}={value}"))
    };
    let parameters: String = headers(dialect, m)?.iter().filter_map(parameter).collect();
    (!parameters.is_empty()).then(|| value_of(&format!("{DIRECTORY_TYPE}{parameters}"))).transpose()
}

/// Encodes only the storage settings, such as class and encryption.
///
/// # Errors
/// Fails in the same cases as [`headers`].
pub(crate) fn store_headers(dialect: Dialect, m: &Metadata) -> Result<Vec<(HeaderName, HeaderValue)>> {
    let present = storage_header_names(dialect).iter().filter_map(|name| Some((name, m.headers.get(*name)?)));
    present.map(|(name, value)| Ok((HeaderName::from_static(name), value_of(value)?))).collect()
}

fn value_of(text: &str) -> Result<HeaderValue> {
    HeaderValue::from_bytes(text.trim().as_bytes()).map_err(|_| unsendable())
}

fn unsendable() -> Error {
    Error::new(
        Kind::Invalid,
        "the metadata cannot be sent in an HTTP header: use letters, digits and `-` in names, and single-line values",
    )
}

/// Decodes metadata from response headers.
pub(crate) fn read(dialect: Dialect, headers: &HeaderMap) -> Metadata {
    let text = |v: &HeaderValue| String::from_utf8_lossy(v.as_bytes()).trim().to_string();
    let mut m = Metadata { content_type: headers.get(CONTENT_TYPE).map(text), ..Metadata::default() };
    let kept = STORED_HEADERS.iter().map(HeaderName::as_str).chain(storage_header_names(dialect).iter().copied());
    for name in kept.chain([tag_count(dialect)]) {
        if let Some(value) = headers.get(name) {
            m.headers.insert(name.to_string(), text(value));
        }
    }
    let full_type = m.content_type.clone().unwrap_or_default();
    let parameters = full_type.strip_prefix(DIRECTORY_TYPE).and_then(|rest| rest.strip_prefix(PARAMETER));
    if parameters.is_some() {
        m.content_type = Some(DIRECTORY_TYPE.into());
    }
    let in_type = parameters.into_iter().flat_map(|all| all.split(PARAMETER)).filter_map(|p| p.split_once('='));
    let in_headers = headers.iter().filter_map(|(n, v)| Some((n.as_str().strip_prefix(prefix(dialect))?, text(v))));
    for (name, value) in in_type.map(|(name, value)| (name, value.to_string())).chain(in_headers) {
        let known = match name {
            "mode" => set(&mut m.mode, mode_of(&value)),
            "uid" => set(&mut m.uid, value.parse().ok()),
            "gid" => set(&mut m.gid, value.parse().ok()),
            "mtime" => set(&mut m.mtime, time_of(&value)),
            "atime" => set(&mut m.atime, time_of(&value)),
            "ctime" => set(&mut m.ctime, time_of(&value)),
            _ => false,
        };
        if !known {
            m.other
                .insert(if dialect == Dialect::Azure { name.replacen("efc_", "efc-", 1) } else { name.into() }, value);
        }
    }
    // Azure shows a copy's metadata before its bytes. The mark would say that the copy is done.
    if headers.get(super::azure::COPY_STATUS).is_some_and(|status| status != "success") {
        m.other.remove(crate::objects::MARK);
    }
    m
}

fn set<T>(slot: &mut Option<T>, value: Option<T>) -> bool {
    *slot = value;
    slot.is_some()
}

/// Parses a mode as decimal, or as octal if the decimal value is not a valid mode.
fn mode_of(text: &str) -> Option<u32> {
    let is_mode = |m: &u32| matches!(m >> 12, 0 | 1 | 2 | 4 | 6 | 8 | 10 | 12);
    // The octal mode of a setgid or sticky directory, such as 42755, looks like the decimal mode of
    // a symbolic link with one of these bits. Real links never have them.
    let is_odd_link = |m: &u32| m >> 12 == 10 && m & 0o7000 != 0;
    let decimal = text.parse().ok().filter(|m| is_mode(m) && !is_odd_link(m));
    decimal.or_else(|| u32::from_str_radix(text, 8).ok().filter(is_mode))
}

/// Formats a time as seconds with an optional fraction. `nanos` always counts forward, so
/// `secs = -1` plus half a second becomes `-0.5`.
fn time_text(t: Time) -> String {
    match (t.secs, t.nanos) {
        (secs, 0) => secs.to_string(),
        (secs, nanos) if secs >= 0 => format!("{secs}.{nanos:09}"),
        (secs, nanos) => format!("-{}.{:09}", (secs + 1).unsigned_abs(), 1_000_000_000 - nanos.min(999_999_999)),
    }
}

fn time_of(text: &str) -> Option<Time> {
    let (negative, digits) = text.strip_prefix('-').map_or((false, text), |d| (true, d));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|b| b.is_ascii_digit()) {
        return None;
    }
    let secs: i64 = whole.parse().ok()?;
    let nanos = fraction.bytes().chain(std::iter::repeat(b'0')).take(9).fold(0, |n, b| n * 10 + u32::from(b - b'0'));
    Some(match (negative, nanos) {
        (false, nanos) => Time { secs, nanos },
        (true, 0) => Time { secs: -secs, nanos: 0 },
        (true, nanos) => Time { secs: -secs - 1, nanos: 1_000_000_000 - nanos },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read_one(name: &'static str, value: &str) -> Metadata {
        let mut headers = HeaderMap::new();
        headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).expect("value"));
        read(Dialect::S3, &headers)
    }

    #[test]
    fn metadata_from_other_tools_is_parsed() {
        for (text, secs, nanos) in [
            ("1700000000", 1_700_000_000, 0),
            ("1700000000.5", 1_700_000_000, 500_000_000),
            ("1700000000.123456789", 1_700_000_000, 123_456_789),
            ("1700000000.1234567891", 1_700_000_000, 123_456_789),
            ("-1.25", -2, 750_000_000),
            ("-0.5", -1, 500_000_000),
        ] {
            assert_eq!(read_one("x-amz-meta-mtime", text).mtime, Some(Time { secs, nanos }), "{text}");
        }
        for (text, mode) in [
            ("33188", 0o100_644),
            ("100644", 0o100_644),
            ("16877", 0o40755),
            ("40755", 0o40755),
            ("120777", 0o120_777),
            ("41471", 0o120_777),
            ("42755", 0o42755),
            ("41777", 0o41777),
            ("420", 0o644),
        ] {
            assert_eq!(read_one("x-amz-meta-mode", text).mode, Some(mode), "{text}");
        }
        for (name, text) in [
            ("x-amz-meta-mode", "-rw-r--r--"),
            ("x-amz-meta-uid", "root"),
            ("x-amz-meta-mtime", "yesterday"),
            ("x-amz-meta-mtime", "1."),
            ("x-amz-meta-mtime", "2024-01-01T00:00:00Z"),
        ] {
            let m = read_one(name, text);
            if text == "1." {
                assert_eq!(m.mtime, Some(Time { secs: 1, nanos: 0 }));
                continue;
            }
            assert_eq!((m.mode, m.uid, m.mtime, m.other.len()), (None, None, None, 1), "{text} should stay unparsed");
        }
    }

    #[test]
    fn metadata_that_does_not_fit_a_header_is_rejected() {
        for m in [
            Metadata { other: [("a b".into(), "v".into())].into(), ..Metadata::default() },
            Metadata { other: [("a".into(), "two\nlines".into())].into(), ..Metadata::default() },
            Metadata { content_type: Some("x\r\ny".into()), ..Metadata::default() },
            Metadata { headers: [("authorization".into(), "x".into())].into(), ..Metadata::default() },
        ] {
            assert!(headers(Dialect::S3, &m).is_err_and(|e| e.is(Kind::Invalid)), "{m:?}");
        }
    }

    proptest! {
        #[test]
        fn metadata_round_trips_through_headers(
            mode in proptest::option::of(prop_oneof![Just(0o100_644u32), Just(0o40755), Just(0o120_777), 0u32..0o10000]),
            uid: Option<u32>,
            gid: Option<u32>,
            secs in -10_000_000_000i64..10_000_000_000,
            nanos in 0u32..1_000_000_000,
            oss: bool,
        ) {
            let m = Metadata {
                mode,
                uid,
                gid,
                mtime: Some(Time { secs, nanos }),
                atime: gid.map(|secs| Time { secs: secs.into(), nanos }),
                ctime: uid.map(|secs| Time { secs: secs.into(), nanos: 0 }),
                content_type: Some("text/plain".into()),
                other: [("author".to_string(), "who else".to_string())].into(),
                headers: [("cache-control".to_string(), "no-cache".to_string())].into(),
                is_described: false,
            };
            let dialect = if oss { Dialect::Oss } else { Dialect::S3 };
            let sent: HeaderMap = headers(dialect, &m).expect("headers").into_iter().collect();
            prop_assert_eq!(read(dialect, &sent), m);
        }
    }
}
