//! Identifiers. Each is a newtype, so that the compiler catches mix-ups between them.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The length of a commit's name in a Hub repository. Each locator starts with it and a slash.
pub const COMMIT_CHARS: usize = 40;
/// Starts the version of a file in a Hub repository. The hashes of its content follow.
pub const GIT_BLOB: &str = "git-blob:";

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { self.0.fmt(f) }
        }
    };
}

number_id!(
    /// The version of the workers' hash ring. The masters increase it with every change. 0 means
    /// that no ring has been received yet.
    RingEpoch
);
number_id!(
    /// Identifies one lifetime of a worker or a client session. It increases after a restart or an
    /// expiry, and the masters reject messages from older incarnations.
    Incarnation
);
number_id!(
    /// Identifies a session, which is one mount's registration with the masters. The masters assign
    /// it.
    SessionId
);

/// A worker's stable name, unique in a cluster and kept across restarts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WorkerId(pub String);

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Encodes `bytes` as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 2);
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    for byte in bytes {
        text.extend([digit(byte >> 4), digit(byte & 15)]);
    }
    text
}

macro_rules! hash_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub [u8; 16]);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { f.write_str(&hex(&self.0)) }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { write!(f, "{}({self})", stringify!($name)) }
        }
        impl $name {
            /// Hashes the length-prefixed parts with SHA-256 and keeps the first 16 bytes. The hash
            /// is cryptographic so that a user who chooses object names cannot cause a collision.
            pub fn of(parts: &[&[u8]]) -> Self {
                let mut ctx = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
                ctx.update(stringify!($name).as_bytes());
                for p in parts {
                    ctx.update(&(p.len() as u64).to_le_bytes());
                    ctx.update(p);
                }
                let mut out = [0u8; 16];
                out.copy_from_slice(&ctx.finish().as_ref()[..16]);
                $name(out)
            }
        }
    };
}

hash_id!(
    /// Identifies an origin by a hash of properties such as its kind, endpoint and bucket.
    ///
    /// Credentials and the path are excluded, so an object that is mounted under several prefixes
    /// is cached only once. A cache scope gives an origin a second id, under which its data is
    /// cached.
    SourceId
);
hash_id!(
    /// Identifies one version of a file by a hash of its source, locator, version and size. A
    /// file gets a new id whenever it changes.
    ContentId
);

impl ContentId {
    /// Returns the id of one version of a file. `locator` is the file's key, file handle or path in
    /// `source`. The size counts, so a client that states a wrong one cannot affect others.
    ///
    /// A file of a repository has one id in all commits that leave it unchanged. Its path still
    /// counts, because that decides who may read it.
    pub fn new(source: SourceId, locator: &[u8], version: &[u8], size: u64) -> Self {
        let locator = match locator.get(COMMIT_CHARS..) {
            Some(path) if version.starts_with(GIT_BLOB.as_bytes()) => path,
            _ => locator,
        };
        ContentId::of(&[&source.0, locator, version, &size.to_le_bytes()])
    }

    /// Returns the first half of the id.
    pub fn short(self) -> u64 {
        u128::from_le_bytes(self.0) as u64
    }
}

/// The cache key of a segment, which is 256 KiB of one version of a file. The last segment of a
/// file may be shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentKey {
    /// The file version that the segment belongs to.
    pub content: ContentId,
    /// File offset divided by [`crate::block::SEGMENT_BYTES`].
    pub index: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_length_prefixed() {
        assert_ne!(ContentId::of(&[b"ab", b"c"]), ContentId::of(&[b"a", b"bc"]));
        assert_ne!(ContentId::of(&[b"ab"]).0, SourceId::of(&[b"ab"]).0);
    }

    #[test]
    fn hex_round_trip() {
        let id = SourceId::of(&[b"x"]);
        assert_eq!(id.to_string(), id.0.map(|byte| format!("{byte:02x}")).concat());
    }
}
