//! Finds the earlier versions of objects in a bucket with versioning.
//!
//! Our versions hold no id of the store's, so a file has one version whether or not it has been
//! replaced. We look its id up by the ETag and the size, once a read has found it replaced.

use super::list::{Element, decode_key, each_element};
use super::version::{Version, bare_etag, key_of};
use super::{ObjectBackend, error};
use bytes::Bytes;
use efc_common::{Kind, Result};
use moka::sync::Cache;
use std::collections::HashMap;

const IDS_MAX: u64 = 16_384;
/// Other keys can start with the wanted one, so the first request asks for few versions.
const FIRST_PAGE: &[u8] = b"16";

/// The store's ids of replaced versions, by our locator and version.
pub(super) struct VersionIds(Cache<(Bytes, Bytes), String>);

impl Default for VersionIds {
    fn default() -> VersionIds {
        VersionIds(Cache::new(IDS_MAX))
    }
}

impl VersionIds {
    pub(super) fn get(&self, locator: &Bytes, version: &Bytes) -> Option<String> {
        self.0.get(&(locator.clone(), version.clone()))
    }
}

/// The key marker and the version id marker of a page. MinIO's key marker is not just a key.
type Markers = [Vec<u8>; 2];

/// Searches a page of ListObjectVersions for the id of one version of `key`. Also returns the next
/// page, if that can have more versions of the key.
pub(super) fn search(text: &str, key: &[u8], wanted: &Version) -> Result<(Option<String>, Option<Markers>)> {
    let mut top = HashMap::new();
    let mut fields = HashMap::new();
    let mut versions = Vec::new();
    each_element(text, |element| {
        match element {
            Element::End([_, _, name], value) => _ = fields.insert(name.clone(), value.to_string()),
            Element::End([_, name], _) if name == "Version" || name == "DeleteMarker" => {
                versions.push(std::mem::take(&mut fields))
            }
            Element::End([_, name], value) => _ = top.insert(name.clone(), value.to_string()),
            _ => {}
        }
        Ok(())
    })?;
    let decoded = |text: &String| decode_key(text, top.contains_key("EncodingType"));
    let count = versions.len();
    versions.retain(|fields| fields.get("Key").is_some_and(|text| decoded(text) == key));
    let goes_on = top.get("IsTruncated").is_some_and(|v| v == "true") && versions.len() == count;
    let next = if goes_on { top.get("NextKeyMarker").zip(top.get("NextVersionIdMarker")) } else { None };
    let is_wanted = |fields: &HashMap<String, String>| {
        fields.get("ETag").is_some_and(|etag| bare_etag(etag.as_bytes()) == wanted.etag)
            && fields.get("Size") == Some(&wanted.size.to_string())
    };
    let found = versions.into_iter().find(is_wanted).and_then(|mut fields| fields.remove("VersionId"));
    Ok((found, next.map(|(key, id)| [decoded(key), id.clone().into_bytes()])))
}

impl ObjectBackend {
    async fn get_document(&self, query: &[(&'static str, &[u8])]) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.client.get(b"", query).await?).into())
    }

    /// See [`crate::objects::Objects::keeps_versions`].
    pub(super) async fn has_versioning(&self) -> Result<bool> {
        let mut is_enabled = false;
        each_element(&self.get_document(&[("versioning", b"")]).await?, |element| {
            is_enabled |= matches!(element, Element::End([_, name], "Enabled") if name == "Status");
            Ok(())
        })?;
        Ok(is_enabled)
    }

    /// Returns the store's id for a replaced version, if `old_versions` is set and the store has
    /// it.
    pub(super) async fn find_in_history(&self, locator: &Bytes, version: &Bytes) -> Result<Option<String>> {
        let key = key_of(locator)?;
        let wanted = Version::decode(version)?;
        let Some(ids) = &self.history else { return Ok(None) };
        if wanted.etag.is_empty() {
            return Ok(None);
        }
        let mut after = None::<Markers>;
        loop {
            let mut query = vec![("versions", &b""[..]), ("encoding-type", b"url"), ("prefix", key)];
            match &after {
                Some([key, id]) => query.extend([("key-marker", &key[..]), ("version-id-marker", id)]),
                None => query.push(("max-keys", FIRST_PAGE)),
            }
            let text = match self.get_document(&query).await {
                Err(e) if e.is(Kind::PermissionDenied) || error::is_unknown_request(&e) => return Ok(None),
                text => text?,
            };
            match search(&text, key, &wanted)? {
                (None, next) if next.is_some() && next != after => after = next,
                (found, _) => {
                    return Ok(found.inspect(|id| ids.0.insert((locator.clone(), version.clone()), id.clone())));
                }
            }
        }
    }
}
