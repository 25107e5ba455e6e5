//! Shows an object's metadata as the HTTP headers of S3, and sets it from them.
//!
//! An uploader must not choose the mode or the owner that mounts see. Headers with such names, and
//! those that a store might alter, are kept in the extended attribute [`HTTP_XATTR`] instead.

use super::metadata::{STORED_HEADERS, posix_texts};
use crate::objects::{CONTENT_FACTS, Metadata, ObjectLimits, XATTR_KEY};
use crate::{HTTP_XATTR, HttpHeaders};
use efc_common::Result;

const USER: &str = "x-amz-meta-";
const CONTENT_TYPE: &str = "content-type";

/// The header for the tags that the store itself keeps, encoded as a form.
pub const STORE_TAGS: &str = "store-tags";

/// Returns whether a key of user metadata has a meaning to EFC or to the store.
fn is_reserved(key: &str) -> bool {
    ["mode", "uid", "gid", "mtime", "atime", "ctime", XATTR_KEY, "hdi_isfolder"].contains(&key)
        || ["efc-", "efc_"].iter().any(|start| key.starts_with(start))
}

fn is_standard(name: &str) -> bool {
    STORED_HEADERS.iter().any(|header| header == name)
}

impl Metadata {
    /// Returns whether the store keeps tags for the object, which cost another request.
    pub fn has_tags(&self) -> bool {
        self.headers.keys().any(|name| name.ends_with("-tagging-count"))
    }

    /// Returns the type, the encoding, the other stored headers and the user metadata.
    pub fn http_headers(&self) -> HttpHeaders {
        let mut all = HttpHeaders::from_iter(self.headers.clone().into_iter().filter(|(name, _)| is_standard(name)));
        all.extend(self.content_type.clone().map(|value| (CONTENT_TYPE.into(), value)));
        // Only other programs mean the attributes of a file as metadata.
        let is_foreign = !self.other.contains_key("efc-file");
        if is_foreign {
            all.extend(posix_texts(self).map(|(key, value)| (format!("{USER}{key}"), value)));
        }
        for (key, value) in &self.other {
            match key.as_str() {
                CONTENT_FACTS => all.insert(key.clone(), value.clone()),
                key if key.starts_with("efc-") || key == XATTR_KEY => None,
                key => all.insert(format!("{USER}{key}"), value.clone()),
            };
        }
        all.extend(crate::headers_among(&self.xattrs()));
        all
    }

    /// Adds headers that describe the present content.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::ValueTooLarge`] if they do not fit. Nothing has changed then.
    pub fn set_http_headers(&mut self, all: HttpHeaders, limits: &ObjectLimits) -> Result<()> {
        let mut new = Metadata { is_described: true, ..self.clone() };
        let mut rest = HttpHeaders::new();
        let is_key = |key: &&str| {
            let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
            let is_allowed = key.bytes().all(|b| is_plain(b) || limits.takes_any_key && b"-.".contains(&b));
            is_allowed && key.starts_with(|c: char| !c.is_ascii_digit() || limits.takes_any_key) && !is_reserved(key)
        };
        for (name, value) in all {
            let is_text = !value.is_empty() && value.bytes().all(|b| (b' '..=b'~').contains(&b));
            match name.strip_prefix(USER).filter(is_key) {
                _ if !is_text => rest.insert(name, value),
                Some(key) => new.other.insert(key.into(), value),
                None if name == CONTENT_FACTS => new.other.insert(name, value),
                None if name == CONTENT_TYPE => new.content_type.replace(value),
                None if is_standard(&name) && (limits.takes_any_key || name != "expires") => {
                    new.headers.insert(name, value)
                }
                None => rest.insert(name, value),
            };
        }
        let mut xattrs = Vec::from_iter(new.xattrs().into_iter().filter(|(name, _)| name != HTTP_XATTR));
        xattrs.extend((!rest.is_empty()).then(|| (HTTP_XATTR.into(), serde_json::json!(rest).to_string().into())));
        new.set_xattrs(&xattrs, usize::MAX)?;
        new.check_room(new.other.get(XATTR_KEY).map_or(0, String::len), limits.metadata_bytes_max).map(|()| *self = new)
    }
}
