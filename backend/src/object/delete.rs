//! Deletes objects in batches of up to 1,000. Keys that XML cannot represent are deleted
//! individually. So are all keys if the store refuses the batch, as Google's and some gateways do.
//!
//! A key counts as deleted only if the store confirms it by name. OSS does not report failures and
//! simply omits those keys, so we request the verbose response. A key that is reported as neither
//! deleted nor failed is deleted again on its own, which gives an unambiguous status.

use super::ObjectBackend;
use super::client::{Dialect, StoreRequest};
use super::document::{self, element};
use super::error;
use super::list::decode_key;
use super::put::{if_match, map_condition_error};
use super::sign;
use super::version::{Version, key_of};
use crate::objects::{Condition, is_forbidden};
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use http::header::{self, HeaderValue};
use http::{HeaderMap, Method};
use quick_xml::escape::escape;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;

/// The maximum number of keys per request.
pub(crate) const BATCH_KEYS: usize = 1000;
/// The number of concurrent single-key deletions.
pub(super) const CONCURRENT_DELETES: usize = 16;

impl ObjectBackend {
    /// See [`crate::objects::Objects::delete_unchanged`].
    pub(super) async fn delete_versions(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        let locators: Vec<Bytes> = nodes.iter().map(|node| node.locator.clone()).collect();
        if self.client.dialect == Dialect::Oss || self.listed.has_mismatch() {
            return self.delete_objects(&locators, &[]).await;
        }
        let etag = |node: &Node| match key_of(&node.locator) {
            Ok(key) if !key.ends_with(b"/") => Ok(Version::decode(&node.version)?.store_etag().to_vec()),
            _ => Ok(Vec::new()),
        };
        let etags = nodes.iter().map(etag).collect::<Result<Vec<_>>>()?;
        let is_unknown = |e: &Error| e.is(Kind::Unsupported) || e.is(Kind::Invalid);
        let changed = |e: Error| map_condition_error(e, &Condition::Version(Bytes::new()));
        match self.delete_objects(&locators, &etags).await {
            Ok(failed) if !failed.iter().any(|(_, e)| is_unknown(e)) => {
                Ok(failed.into_iter().map(|(i, e)| (i, changed(e))).collect())
            }
            Err(e) if !is_unknown(&e) => Err(e),
            _ => self.delete_objects(&locators, &[]).await,
        }
    }

    /// See [`crate::objects::Objects::delete`]. An object with an entry in `etags` that is not
    /// empty must still have that ETag.
    pub(super) async fn delete_objects(&self, locators: &[Bytes], etags: &[Vec<u8>]) -> Result<Vec<(usize, Error)>> {
        self.record_directories(locators).await?;
        let mut failed = Vec::new();
        let mut batched = Vec::new();
        let mut single = Vec::<(usize, &[u8])>::new();
        for (i, locator) in locators.iter().enumerate() {
            match key_of(locator) {
                Ok(key) => if is_xml_safe(key) { &mut batched } else { &mut single }.push((i, key)),
                Err(e) => failed.push((i, e)),
            }
        }
        batched.sort_by_key(|(_, key)| turn(key));
        for batch in batched.chunks(BATCH_KEYS) {
            if batch.len() == 1 || self.lacks_batch_delete.load(Relaxed) {
                single.extend(batch);
                continue;
            }
            let answer = match self.delete_batch(batch, etags).await {
                Err(e) if error::is_unknown_request(&e) || is_forbidden(&e) => {
                    self.lacks_batch_delete.fetch_or(e.is(Kind::Unsupported) && etags.is_empty(), Relaxed);
                    Deleted::default()
                }
                answer => answer?,
            };
            for &(i, key) in batch {
                match answer.failed.get(key) {
                    Some(e) => failed.push((i, e.share())),
                    None if answer.deleted.contains(key) => {}
                    None => single.push((i, key)),
                }
            }
        }
        single.sort_by_key(|(_, key)| turn(key));
        let turns: Vec<_> = single.chunk_by(|a, b| turn(a.1) == turn(b.1)).collect();
        for keys in turns {
            let deletions: Vec<_> = keys.iter().map(|(i, key)| self.delete_numbered(*i, key, etags)).collect();
            let outcomes: Vec<_> = stream::iter(deletions).buffer_unordered(CONCURRENT_DELETES).collect().await;
            failed.extend(outcomes.into_iter().filter_map(|(i, e)| Some((i, e?))));
        }
        failed.sort_by_key(|(i, _)| *i);
        Ok(failed)
    }

    /// Deletes one object. Succeeds if the object does not exist.
    pub(super) async fn delete_one(&self, locator: &Bytes) -> Result<()> {
        self.delete_key(key_of(locator)?, None).await
    }

    async fn delete_key(&self, key: &[u8], etag: Option<&[u8]>) -> Result<()> {
        if self.client.dialect == Dialect::Azure
            && let Some(folder) = super::azure::folder_blob(&self.client, key).await?
        {
            self.client.remove(&StoreRequest::new(Method::DELETE, &folder.key)).await?;
        }
        let headers = etag.map(|etag| if_match(header::IF_MATCH, etag)).into_iter().collect::<Result<_>>()?;
        match self.client.remove(&StoreRequest { headers, ..StoreRequest::new(Method::DELETE, key) }).await {
            // No object can have that key, but a file that the store has refused can.
            Err(e) if e.is(Kind::NameTooLong) => Ok(()),
            Err(e) if super::azure::has_no_markers(key, &e) => Ok(()),
            removed => removed,
        }
    }

    async fn delete_numbered(&self, i: usize, key: &[u8], etags: &[Vec<u8>]) -> (usize, Option<Error>) {
        (i, self.delete_key(key, etag_at(etags, i)).await.err())
    }

    async fn delete_batch(&self, batch: &[(usize, &[u8])], etags: &[Vec<u8>]) -> Result<Deleted> {
        let mut xml = String::from("<Delete><Quiet>false</Quiet>");
        for (i, key) in batch {
            xml.push_str("<Object>");
            element(&mut xml, "Key", &String::from_utf8_lossy(key));
            if let Some(etag) = etag_at(etags, *i) {
                element(&mut xml, "ETag", &format!("\"{}\"", String::from_utf8_lossy(etag)));
            }
            xml.push_str("</Object>");
        }
        xml.push_str("</Delete>");
        let body = [Bytes::from(xml)];
        let headers = vec![
            (sign::CONTENT_MD5, sign::header_value(&sign::md5(body.to_vec().into())?)?),
            (header::CONTENT_TYPE, HeaderValue::from_static("application/xml")),
        ];
        // Only OSS can URL-encode the keys in its response.
        let query: &[(&'static str, &[u8])] = match self.client.dialect {
            Dialect::Oss => &[("delete", b""), ("encoding-type", b"url")],
            _ => &[("delete", b"")],
        };
        let call = StoreRequest { query, headers, body: body.to_vec().into(), ..StoreRequest::new(Method::POST, b"") };
        let answer = self.client.send(&call).await?;
        let mut reader = DeleteResultParser::default();
        document::elements(&self.client, answer, "DeleteResult", |path, value| reader.end(path, value)).await?;
        let mut out = Deleted::default();
        out.deleted.extend(reader.deleted.iter().map(|k| decode_key(k, reader.encoded)));
        for [key, code, message] in &reader.failed {
            let text = format!("<Error><Code>{}</Code><Message>{}</Message></Error>", escape(code), escape(message));
            let (e, _) = error::refused(&self.client.about, error::status_of(code), &HeaderMap::new(), text.as_bytes());
            out.failed.insert(decode_key(key, reader.encoded), e);
        }
        Ok(out)
    }
}

fn etag_at(etags: &[Vec<u8>], i: usize) -> Option<&[u8]> {
    etags.get(i).map(Vec::as_slice).filter(|etag| !etag.is_empty())
}

/// Orders deletions: first files, and then directory markers from the deepest one. Stores with real
/// directories (SeaweedFS) only delete the marker of an empty directory.
fn turn(key: &[u8]) -> Option<std::cmp::Reverse<usize>> {
    key.ends_with(b"/").then(|| std::cmp::Reverse(key.iter().filter(|b| **b == b'/').count()))
}

/// Returns whether the key survives every server's XML parser. Some parsers drop line breaks and
/// surrounding whitespace.
fn is_xml_safe(key: &[u8]) -> bool {
    std::str::from_utf8(key).is_ok_and(|k| {
        k.trim() == k
            && !k.chars().any(|c| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}' | '\u{2028}' | '\u{2029}'))
    })
}

/// The result of a batch deletion.
#[derive(Default)]
struct Deleted {
    deleted: HashSet<Vec<u8>>,
    failed: HashMap<Vec<u8>, Error>,
}

/// The parser state for a `DeleteResult` response.
#[derive(Default)]
pub(super) struct DeleteResultParser {
    encoded: bool,
    fields: [String; 3],
    deleted: Vec<String>,
    failed: Vec<[String; 3]>,
}

impl DeleteResultParser {
    pub(super) fn end(&mut self, path: &[String], value: String) {
        let names: Vec<&str> = path.iter().skip(1).map(String::as_str).collect();
        match names.as_slice() {
            ["EncodingType"] => self.encoded = value == "url",
            ["Deleted", "Key"] => self.deleted.push(value),
            ["Error", "Key"] => self.fields[0] = value,
            ["Error", "Code"] => self.fields[1] = value,
            ["Error", "Message"] => self.fields[2] = value,
            ["Error"] => self.failed.push(std::mem::take(&mut self.fields)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_xml_safe_keys_are_batched() {
        for key in [&b"a/b"[..], "\u{e9}".as_bytes(), b"a b", b"<&>\"'"] {
            assert!(is_xml_safe(key), "{}", key.escape_ascii());
        }
        for key in [&b"\xff"[..], b"a\nb", b"\x01", b" a", b"a ", b"a\0", "\u{fffe}".as_bytes(), "\u{85}".as_bytes()] {
            assert!(!is_xml_safe(key), "{}", key.escape_ascii());
        }
    }
}
