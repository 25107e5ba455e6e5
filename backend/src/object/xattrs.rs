//! Keeps extended attributes in an object's user metadata.
//!
//! The key `xattr` holds a percent-encoded JSON object, which maps each name to its value in
//! base64. s3fs and ossfs use the same format.

use crate::objects::{Metadata, XATTR_KEY};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::BTreeMap;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
/// The room that the mode, the owner, the times and EFC's own keys may need.
const RESERVED_BYTES: usize = 256;

impl Metadata {
    /// Returns the names and values of the extended attributes. There are none if another program
    /// has stored something else under their key.
    pub fn xattrs(&self) -> Vec<(Bytes, Bytes)> {
        let decode = |text: &str| -> Option<Vec<(Bytes, Bytes)>> {
            let json = Vec::from_iter(percent_decode_str(text));
            let all: BTreeMap<String, String> = serde_json::from_slice(&json).ok()?;
            all.into_iter().map(|(name, value)| Some((name.into(), STANDARD.decode(value).ok()?.into()))).collect()
        };
        self.other.get(XATTR_KEY).and_then(|text| decode(text)).unwrap_or_default()
    }

    /// Replaces the extended attributes. The store allows `bytes_max` for all user metadata.
    ///
    /// # Errors
    /// Returns [`Kind::ValueTooLarge`] if they do not fit, and [`Kind::Invalid`] if a name is not
    /// UTF-8. Nothing has changed then.
    pub fn set_xattrs(&mut self, all: &[(Bytes, Bytes)], bytes_max: usize) -> Result<()> {
        let mut texts = BTreeMap::new();
        for (name, value) in all {
            let invalid = |_| Error::new(Kind::Invalid, "an object's extended attributes need names in UTF-8");
            texts.insert(str::from_utf8(name).map_err(invalid)?, STANDARD.encode(value));
        }
        if texts.is_empty() {
            self.other.remove(XATTR_KEY);
            return Ok(());
        }
        let text = utf8_percent_encode(&serde_json::json!(texts).to_string(), ESCAPED).to_string();
        if self.other.get(XATTR_KEY).is_none_or(|before| text.len() > before.len()) {
            self.check_room(text.len(), bytes_max)?;
        }
        self.other.insert(XATTR_KEY.into(), text);
        Ok(())
    }

    /// Checks that the other user metadata leaves room for extended attributes of `xattr_bytes`.
    pub(super) fn check_room(&self, xattr_bytes: usize, bytes_max: usize) -> Result<()> {
        let others = self.other.iter().filter(|(key, _)| *key != XATTR_KEY).map(|(key, value)| key.len() + value.len());
        if others.sum::<usize>() + xattr_bytes + RESERVED_BYTES > bytes_max {
            let text = "the attributes exceed the store's limit for the metadata of an object";
            return Err(Error::new(Kind::ValueTooLarge, text).with("max_bytes", bytes_max));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_that_of_s3fs_and_the_limit_holds() {
        let mut m = Metadata::default();
        let one = [(Bytes::from("user.a"), Bytes::from("web"))];
        m.set_xattrs(&one, 2048).expect("room");
        assert_eq!(m.other[XATTR_KEY], "%7B%22user.a%22%3A%22d2Vi%22%7D");
        let refused = m.set_xattrs(&[("user.b".into(), vec![0; 1500].into())], 2048);
        assert!(refused.is_err_and(|e| e.is(Kind::ValueTooLarge)));
        assert_eq!(m.xattrs(), one);
    }
}
