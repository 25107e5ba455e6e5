//! Finds the earlier versions of objects in a bucket with versioning.
//!
//! Our versions hold no id of the store's, so a file has one version whether or not it has been
//! replaced. We look its id up by the ETag and the size, once a read has found it replaced.

use super::client::StoreRequest;
use super::list::{Element, decode_key, each_element};
use super::put::node_of;
use super::version::{Version, bare_etag, file_locator, key_of};
use super::{ObjectBackend, error, metadata};
use crate::objects::Metadata;
use crate::revisions::{HistoryCursor, HistoryPage, Markers, Revision};
use bytes::Bytes;
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use http::Method;
use moka::sync::Cache;
use reqsign_core::time::Timestamp;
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

/// An entry of ListObjectVersions.
struct Listed {
    key: Vec<u8>,
    fields: HashMap<String, String>,
    is_deletion: bool,
}

impl Listed {
    fn version(&self) -> Option<Version> {
        let etag = bare_etag(self.fields.get("ETag")?.as_bytes()).to_vec();
        Some(Version { size: self.fields.get("Size")?.parse().ok()?, mtime_secs: 0, etag })
    }

    fn into_revision(self) -> Option<Revision> {
        let time: Timestamp = self.fields.get("LastModified")?.trim().parse().ok()?;
        let id = self.fields.get("VersionId")?.clone();
        let made = Time { secs: time.as_second(), nanos: time.subsec_nanosecond().try_into().ok()? };
        let is_latest = self.fields.get("IsLatest").is_some_and(|text| text == "true");
        let mut revision = Revision { key: self.key.clone().into(), id, made, is_latest, object: None };
        if !self.is_deletion {
            let version = Version { mtime_secs: made.secs, ..self.version()? };
            let source = version.clone().in_history(&revision.id).encode();
            let is_marker = self.key.ends_with(b"/") && version.size == 0;
            let locator = if is_marker { revision.key.clone() } else { file_locator(self.key) };
            revision.object = Some((node_of(&locator, version), source));
        }
        Some(revision)
    }
}

/// Parses a page of ListObjectVersions. Also returns where the next one starts.
fn parse(text: &str) -> Result<(Vec<Listed>, Option<Markers>)> {
    let mut top = HashMap::new();
    let mut fields = HashMap::new();
    let mut entries = Vec::new();
    each_element(text, |element| {
        match element {
            Element::End([_, _, name], value) => _ = fields.insert(name.clone(), value.to_string()),
            Element::End([_, name], _) if name == "Version" || name == "DeleteMarker" => {
                entries.push((std::mem::take(&mut fields), name == "DeleteMarker"))
            }
            Element::End([_, name], value) => _ = top.insert(name.clone(), value.to_string()),
            _ => {}
        }
        Ok(())
    })?;
    let decoded = |text: Option<&String>| decode_key(text.map_or("", String::as_str), top.contains_key("EncodingType"));
    let listed = |(fields, is_deletion): (HashMap<String, String>, bool)| Listed {
        key: decoded(fields.get("Key")),
        fields,
        is_deletion,
    };
    let next = [decoded(top.get("NextKeyMarker")), top.get("NextVersionIdMarker").cloned().unwrap_or_default().into()];
    let goes_on = top.get("IsTruncated").is_some_and(|text| text == "true");
    Ok((entries.into_iter().map(listed).collect(), goes_on.then_some(next)))
}

/// Searches a page of ListObjectVersions for the id of one version of `key`. Also returns the next
/// page, if that can have more versions of the key.
pub(super) fn search(text: &str, key: &[u8], wanted: &Version) -> Result<(Option<String>, Option<Markers>)> {
    let (entries, mut next) = parse(text)?;
    if entries.iter().any(|entry| entry.key != key) {
        next = None;
    }
    let is_wanted = |entry: &Listed| entry.key == key && entry.version().as_ref() == Some(wanted);
    Ok((entries.into_iter().find(is_wanted).and_then(|mut entry| entry.fields.remove("VersionId")), next))
}

fn versions_query<'a>(prefix: &'a [u8], after: Option<&'a Markers>) -> Vec<(&'static str, &'a [u8])> {
    let mut query = vec![("versions", &b""[..]), ("encoding-type", b"url"), ("prefix", prefix)];
    if let Some([key, id]) = after {
        query.push(("key-marker", key));
        query.extend((!id.is_empty()).then_some(("version-id-marker", &id[..])));
    }
    query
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

    /// See [`crate::objects::Objects::revisions`].
    pub(super) async fn list_revisions(&self, prefix: &[u8], from: Option<&HistoryCursor>) -> Result<HistoryPage> {
        let text = self.get_document(&versions_query(prefix, from.map(|cursor| &cursor.markers))).await?;
        let (entries, next) = parse(&text)?;
        let mut paging = from.map(|cursor| cursor.paging).unwrap_or_default();
        if let Some(markers) = &next {
            paging.advance(&markers.concat(), entries.is_empty())?;
        }
        let revisions = entries.into_iter().map(Listed::into_revision).collect::<Option<_>>();
        let revisions =
            revisions.ok_or_else(|| Error::new(Kind::Corrupt, "the store has listed an incomplete version"))?;
        Ok(HistoryPage { revisions, next: next.map(|markers| HistoryCursor { markers, paging }) })
    }

    /// See [`crate::objects::Objects::metadata_of`].
    pub(super) async fn head_revision(&self, revision: &Revision) -> Result<Metadata> {
        let query = [("versionId", revision.id.as_bytes())];
        let call = StoreRequest { query: &query, ..StoreRequest::new(Method::HEAD, &revision.key) };
        Ok(metadata::read(self.client.dialect, self.client.send(&call).await?.headers()))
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
            let mut query = versions_query(key, after.as_ref());
            query.extend(after.is_none().then_some(("max-keys", FIRST_PAGE)));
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
