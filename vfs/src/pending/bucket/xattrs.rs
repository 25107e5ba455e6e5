//! Changes the extended attributes and ACLs in an object's metadata.

use super::meta;
use bytes::Bytes;
use efc_backend::objects::{Metadata, ObjectLimits};
use efc_backend::{HTTP_XATTR, HttpHeaders};
use efc_common::acl::{self, Acl, Acls};
use efc_common::{Error, Kind, Result};

/// A request to set or remove one extended attribute.
pub(super) struct XattrChange<'a> {
    pub(super) name: &'a [u8],
    /// The value and the flags of `setxattr(2)`, or `None` for a removal.
    pub(super) to: Option<(&'a [u8], i32)>,
    /// Whether a previous process may have made the change already.
    pub(super) is_in_doubt: bool,
    pub(super) limits: ObjectLimits,
}

impl XattrChange<'_> {
    /// Returns the headers that this gives to a file, which need no flag on its directory.
    pub(super) fn headers(&self) -> Option<HttpHeaders> {
        if self.name != HTTP_XATTR {
            return None;
        }
        serde_json::from_slice(self.to?.0).ok()
    }

    /// Changes the metadata of a node whose type bits are `kind`. On an error, it stays as it is.
    pub(super) fn apply(&self, m: &mut Metadata, kind: u32) -> Result<()> {
        if let Some(headers) = self.headers()
            && kind == libc::S_IFREG
        {
            return m.set_http_headers(headers, &self.limits);
        }
        let mut all = m.xattrs();
        let old = all.iter().position(|(name, _)| name == self.name).map(|at| all.remove(at));
        let flags = self.to.map_or(libc::XATTR_REPLACE, |(_, flags)| flags);
        match old {
            _ if self.is_in_doubt => {}
            Some(_) if flags & libc::XATTR_CREATE != 0 => {
                return Err(Error::new(Kind::AlreadyExists, "it is set already"));
            }
            None if flags & libc::XATTR_REPLACE != 0 => {
                return Err(Error::new(Kind::NoData, "there is no such attribute"));
            }
            _ => {}
        }
        let value = self.to.map(|(value, _)| Bytes::copy_from_slice(value));
        let access = match &value {
            Some(value) if self.name == acl::ACCESS => Some(Acl::decode(value)?),
            _ => None,
        };
        let is_kept = access.as_ref().is_none_or(|acl| !acl.is_minimal());
        if is_kept && let Some(value) = value {
            all.push((Bytes::copy_from_slice(self.name), value));
        }
        m.set_xattrs(&all, self.limits.metadata_bytes_max)?;
        if let Some(acl) = access {
            m.mode = Some(kind | m.mode.unwrap_or(0) & 0o7000 | acl.mode());
        }
        m.ctime = Some(meta::now());
        Ok(())
    }
}

/// Returns the metadata that a new entry with `mode` inherits from its directory's marker.
pub(super) fn inherited(marker: Option<&Metadata>, mode: u32, is_dir: bool) -> Result<Metadata> {
    let acls = Acls::among(&marker.map_or(Vec::new(), Metadata::xattrs))?.inherited(mode, is_dir);
    let mut m = Metadata::default();
    // The store reports it if they do not fit.
    m.set_xattrs(&Vec::from_iter(acls.xattrs()), usize::MAX).map(|()| m)
}
