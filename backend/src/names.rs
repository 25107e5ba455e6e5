//! Maps object key segments to POSIX file names and back. This module does no I/O.
//!
//! Listing a directory (prefix `d/`, delimiter `/`) yields *segments*. Here, a segment is the part
//! of a key between the prefix and the next `/`. A segment that is a valid POSIX name is shown
//! unchanged, even if it contains newlines or invalid UTF-8. The exceptions use escape sequences
//! that start with `%efc-`:
//!
//! | segment | shown as |
//! |---|---|
//! | empty (`a//b`, a key that ends in `/` and has content) | `%efc-empty` |
//! | `.` | `%efc-dot` |
//! | `..` | `%efc-dotdot` |
//! | a NUL byte in it | `%efc-nul` in its place |
//! | a literal `%efc-` in it | `%efc-lit-` in its place |
//! | object `a` beside prefix `a/` | the directory is `a`, the object `a%efc-file` |
//!
//! The mapping has three invariants:
//!
//! - [`decode`] reverses [`encode`].
//! - Different inputs to [`encode`] never produce the same name.
//! - [`decode`] rejects names that [`encode`] cannot produce, so no object has two names.
//!
//! These hold because a literal `%efc-` in a segment is always escaped with `lit-`, and because two
//! occurrences of `%efc-` cannot overlap (`%` appears only at the start).
//!
//! Every key that exists has a name, but not every name may be created. A file is uploaded after
//! its `open` has succeeded, which is too late for a refusal. [`check_new`] therefore admits only
//! the names that all stores take.

use efc_common::{Error, Kind, Result};
use std::borrow::Cow;

/// The maximum length of a key in S3. OSS allows one byte less.
pub(crate) const KEY_BYTES_MAX: usize = 1024;
/// The maximum length of a name in bytes. This is the kernel's `FUSE_NAME_MAX`.
pub const NAME_BYTES_MAX: usize = 1024;
/// The maximum length of a new name. MinIO keeps objects as files, and allows no more.
const NEW_NAME_BYTES_MAX: usize = 255;
/// The maximum length of a new key, without a directory's final slash. OSS takes 1,023 bytes.
const NEW_KEY_BYTES_MAX: usize = 1022;

const ESCAPE: &[u8] = b"%efc-";
const EMPTY: &[u8] = b"%efc-empty";
const DOT: &[u8] = b"%efc-dot";
const DOTDOT: &[u8] = b"%efc-dotdot";
const NUL: &[u8] = b"nul";
const LITERAL: &[u8] = b"lit-";
const FILE: &[u8] = b"%efc-file";

/// A decoded name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The bytes of the key segment.
    pub bytes: Vec<u8>,
    /// Whether the name refers to an object that has the same segment as a sibling directory.
    pub beside_directory: bool,
}

/// Returns the POSIX name for `segment`, which must not contain `/`.
///
/// Set `beside_directory` for an object that has the same segment as a sibling directory. Ordinary
/// names are returned without allocating.
pub fn encode(segment: &[u8], beside_directory: bool) -> Cow<'_, [u8]> {
    let mut name = match segment {
        b"" => Cow::Borrowed(EMPTY),
        b"." => Cow::Borrowed(DOT),
        b".." => Cow::Borrowed(DOTDOT),
        _ if is_plain(segment) => Cow::Borrowed(segment),
        _ => Cow::Owned(escape(segment)),
    };
    if beside_directory {
        name.to_mut().extend_from_slice(FILE);
    }
    name
}

/// Returns how many bytes a new name in the directory `prefix` may have.
pub fn new_name_bytes_max(prefix: &[u8]) -> usize {
    NEW_KEY_BYTES_MAX.saturating_sub(prefix.len()).min(NEW_NAME_BYTES_MAX)
}

/// Checks that a store will take a new file or directory `name` in the directory `prefix`.
///
/// # Errors
/// Returns [`Kind::NameTooLong`] if the name exceeds [`new_name_bytes_max`], and [`Kind::Invalid`]
/// if stores refuse it for another reason.
pub fn check_new(prefix: &[u8], name: &[u8]) -> Result<()> {
    let refusal = |kind, why: &str| Error::new(kind, format!("cannot create `{}`: {why}", name.escape_ascii()));
    let bytes_max = new_name_bytes_max(prefix);
    if name.len() > bytes_max {
        return Err(refusal(Kind::NameTooLong, &format!("a name in this directory can have {bytes_max} bytes")));
    }
    let Some(segment) = decode(name) else {
        return Err(refusal(Kind::Invalid, "`%efc-` is reserved for keys that are not valid file names"));
    };
    let Ok(text) = str::from_utf8(&segment.bytes) else {
        return Err(refusal(Kind::Invalid, "the names in a bucket must be UTF-8"));
    };
    // SeaweedFS takes a backslash for a slash. MinIO ignores white space around `.` and `..`.
    let is_path_syntax = |part: &str| part.is_empty() || matches!(part.trim(), "." | "..");
    if text.contains('\0') || text.split('\\').any(is_path_syntax) {
        return Err(refusal(Kind::Invalid, "stores refuse keys with NUL, an empty part, `.` or `..`"));
    }
    if text.ends_with("__XLDIR__") {
        return Err(refusal(Kind::Invalid, "MinIO stores a key with this suffix as a directory"));
    }
    Ok(())
}

fn is_plain(segment: &[u8]) -> bool {
    !segment.iter().any(|b| *b == 0 || *b == b'%')
}

fn escape(segment: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(segment.len() + FILE.len());
    let mut rest = segment;
    while let Some((&byte, tail)) = rest.split_first() {
        if byte == 0 {
            out.extend_from_slice(ESCAPE);
            out.extend_from_slice(NUL);
        } else if let Some(after) = rest.strip_prefix(ESCAPE) {
            out.extend_from_slice(ESCAPE);
            out.extend_from_slice(LITERAL);
            rest = after;
            continue;
        } else {
            out.push(byte);
        }
        rest = tail;
    }
    out
}

/// Returns the segment that encodes to `name`, or `None` if there is none.
pub fn decode(name: &[u8]) -> Option<Segment> {
    let (base, beside_directory) = match name.strip_suffix(FILE) {
        Some(base) => (base, true),
        None => (name, false),
    };
    let bytes = match base {
        EMPTY => Vec::new(),
        DOT => b".".to_vec(),
        DOTDOT => b"..".to_vec(),
        _ => unescape(base)?,
    };
    // Accept canonical names only. This rejects `.`, an empty base, names with a `/` and so on.
    let canonical = !bytes.contains(&b'/') && encode(&bytes, beside_directory) == name;
    canonical.then_some(Segment { bytes, beside_directory })
}

fn unescape(base: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(base.len());
    let mut rest = base;
    while let Some((&byte, tail)) = rest.split_first() {
        if let Some(word) = rest.strip_prefix(ESCAPE) {
            if let Some(after) = word.strip_prefix(NUL) {
                out.push(0);
                rest = after;
            } else {
                rest = word.strip_prefix(LITERAL)?;
                out.extend_from_slice(ESCAPE);
            }
        } else {
            out.push(byte);
            rest = tail;
        }
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// Generates segments that mix plain bytes with sequences that the mapping treats specially.
    fn segment() -> impl Strategy<Value = Vec<u8>> {
        let piece = prop_oneof![
            Just(b"%efc-".to_vec()),
            Just(b"%efc".to_vec()),
            Just(b"%".to_vec()),
            Just(b"-".to_vec()),
            Just(b"\0".to_vec()),
            Just(b".".to_vec()),
            Just(b"lit-".to_vec()),
            Just(b"nul".to_vec()),
            Just(b"file".to_vec()),
            Just(b"empty".to_vec()),
            Just(b"dot".to_vec()),
            Just(b"\n".to_vec()),
            vec(any::<u8>().prop_filter("no slash", |b| *b != b'/'), 0..4),
        ];
        vec(piece, 0..7).prop_map(|v| v.concat())
    }

    fn is_posix(name: &[u8]) -> bool {
        !name.is_empty() && name != b"." && name != b".." && !name.contains(&0) && !name.contains(&b'/')
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn decode_reverses_encode(bytes in segment(), beside_directory: bool) {
            let name = encode(&bytes, beside_directory);
            prop_assert!(is_posix(&name));
            prop_assert_eq!(decode(&name), Some(Segment { bytes, beside_directory }));
        }

        #[test]
        fn no_two_keys_share_a_name(a in segment(), b in segment(), fa: bool, fb: bool) {
            prop_assume!((&a, fa) != (&b, fb));
            prop_assert_ne!(encode(&a, fa), encode(&b, fb));
        }

        #[test]
        fn any_name_decodes_to_its_own_segment_or_to_nothing(name in segment()) {
            if let Some(s) = decode(&name) {
                prop_assert_eq!(encode(&s.bytes, s.beside_directory).to_vec(), name);
            }
        }

        #[test]
        fn ordinary_names_are_unchanged(name in vec(any::<u8>(), 1..40)) {
            prop_assume!(is_posix(&name) && !name.windows(5).any(|w| w == ESCAPE));
            prop_assert_eq!(encode(&name, false).to_vec(), name);
        }
    }

    #[test]
    fn only_names_that_every_store_takes_can_be_created() {
        let refusal = |prefix: &[u8], name: &[u8]| check_new(prefix, name).err().map(|e| e.kind());
        for name in ["a", "...", " ", "a\nb", "a\\b", "日本語", "x%efc-lit-y", &"n".repeat(255)] {
            assert_eq!(refusal(b"d/", name.as_bytes()), None, "{name}");
        }
        for name in [&b"caf\xe9"[..], b". ", b" ..", b"%efc-dot", b"%efc-empty", b"a%efc-nul", b"%efc-x"] {
            assert_eq!(refusal(b"d/", name), Some(Kind::Invalid), "{name:?}");
        }
        for name in [r"..\x", r"x\.", r"\", r"x\", "a__XLDIR__"] {
            assert_eq!(refusal(b"d/", name.as_bytes()), Some(Kind::Invalid), "{name}");
        }
        assert_eq!(refusal(b"", &[b'n'; 256]), Some(Kind::NameTooLong));
        let deep = b"d/".repeat(510);
        assert_eq!(refusal(&deep, b"ab"), None);
        assert_eq!(refusal(&deep, b"abc"), Some(Kind::NameTooLong));
    }

    #[test]
    fn names_match_the_documented_table() {
        for (segment, beside, name) in [
            (&b""[..], false, &b"%efc-empty"[..]),
            (b".", false, b"%efc-dot"),
            (b"..", false, b"%efc-dotdot"),
            (b"a\0b", false, b"a%efc-nulb"),
            (b"x%efc-y", false, b"x%efc-lit-y"),
            (b"a", true, b"a%efc-file"),
            (b"", true, b"%efc-empty%efc-file"),
            (b".", true, b"%efc-dot%efc-file"),
            (b"a\n\xff", false, b"a\n\xff"),
            (b"...", false, b"..."),
        ] {
            assert_eq!(encode(segment, beside), name);
        }
        for name in [&b""[..], b".", b"..", b"a/b", b"a\0", b"%efc-", b"%efc-x", b"%efc-file", b"%efc-dota"] {
            assert_eq!(decode(name), None, "{name:?}");
        }
    }
}
