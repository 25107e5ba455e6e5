//! Parses the ListObjects responses of S3 and OSS into raw keys.
//!
//! The parser does no I/O and makes a single pass. The caller limits the size of the body.
//!
//! We always request `encoding-type=url`, because XML cannot represent most control characters.
//! Keys are then encoded like form fields, with `%XX` escapes and `+` for a space.
//!
//! Old stores know only the first version of the call. It has no continuation token, and continues
//! after a key (the *marker*) instead. Our token then holds that key.

use super::sign::encode_query;
use super::version::{self, ETAG_BYTES_MAX, Version};
use efc_common::{Error, Kind, Result, Retry};
use percent_encoding::percent_decode;
use quick_xml::events::{BytesRef, Event};
use reqsign_core::time::Timestamp;
use std::borrow::Cow;

/// Starts a token that holds a percent-encoded marker. XML cannot carry this character, so a
/// store's own token never starts with it.
const MARKER_TAG: char = '\0';

/// Returns the token of the page that starts after `key`.
pub(crate) fn marker_token(key: &[u8]) -> String {
    format!("{MARKER_TAG}{}", encode_query(key))
}

/// Returns the marker in a page token, unless the token is the store's own.
pub(crate) fn marker_in(token: &str) -> Option<Vec<u8>> {
    Some(percent_decode(token.strip_prefix(MARKER_TAG)?.as_bytes()).collect())
}

/// One object of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Object {
    /// The object's full key.
    pub(crate) key: Vec<u8>,
    /// The object's size, modification time and ETag.
    pub(crate) version: Version,
}

/// One parsed page of a list response.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ListResponse {
    /// Objects, in the server's order.
    pub(crate) objects: Vec<Object>,
    /// Common prefixes, each ending in the delimiter.
    pub(crate) prefixes: Vec<Vec<u8>>,
    /// Where the next page starts; `None` at the end.
    pub(crate) next: Option<String>,
    /// Keys that cannot be used, with the reason.
    pub(crate) unusable: Vec<(Vec<u8>, &'static str)>,
}

/// Fields of the element that is being read.
#[derive(Default)]
struct Fields {
    key: Option<String>,
    size: Option<u64>,
    mtime: Option<Timestamp>,
    etag: Vec<u8>,
    symlink: bool,
    prefix: Option<String>,
}

/// Parses the body of a list response.
pub(crate) fn parse(body: &[u8]) -> Result<ListResponse> {
    // Validating is several times faster than the lossy conversion.
    let text = str::from_utf8(body).map_or_else(|_| String::from_utf8_lossy(body), Cow::Borrowed);
    // If the server ignored the requested encoding, any bytes that are not UTF-8 have been lost.
    let lossy = matches!(text, Cow::Owned(_));
    let mut page = ListParser { lossy, ..ListParser::default() };
    let mut seen_root = false;
    each_element(&text, |event| {
        match event {
            Element::Start(path) => {
                seen_root |= path.first().is_some_and(|n| n == "ListBucketResult");
                if path.len() == 2 {
                    page.fields = Fields::default();
                }
            }
            Element::End(path, value) => page.end(path, value),
        }
        Ok(())
    })?;
    if !seen_root {
        return Err(corrupt(
            "the response to a list request is not a ListBucketResult: is this an S3 or OSS endpoint?",
        ));
    }
    page.finish()
}

/// Decodes a key from a response. `encoded` indicates URL encoding.
pub(super) fn decode_key(text: &str, encoded: bool) -> Vec<u8> {
    if encoded { percent_decode(text.replace('+', " ").as_bytes()).collect() } else { text.as_bytes().to_vec() }
}

fn corrupt(message: impl Into<String>) -> Error {
    Error::new(Kind::Corrupt, message).with_retry(Retry::Later)
}

/// The parser state. Keys are decoded at the end, once the encoding is known.
#[derive(Default)]
struct ListParser {
    lossy: bool,
    encoded: bool,
    truncated: bool,
    token: Option<String>,
    marker: Option<String>,
    fields: Fields,
    objects: Vec<(String, Fields)>,
    prefixes: Vec<String>,
}

impl ListParser {
    fn end(&mut self, path: &[String], value: &str) {
        let f = &mut self.fields;
        let names: &[&str] = match path {
            [_root, name] => &[name],
            [_root, parent, name] => &[parent, name],
            _ => return,
        };
        match names {
            ["EncodingType"] => self.encoded = value == "url",
            ["IsTruncated"] => self.truncated = value.trim() == "true",
            ["NextContinuationToken"] => self.token = Some(value.into()),
            ["NextMarker"] => self.marker = Some(value.into()),
            ["Contents", "Key"] => f.key = Some(value.into()),
            ["Contents", "Size"] => f.size = value.trim().parse().ok(),
            ["Contents", "LastModified"] => f.mtime = value.trim().parse().ok(),
            ["Contents", "ETag"] => f.etag = version::bare_etag(value.as_bytes()).to_vec(),
            ["Contents", "Type"] => f.symlink = value == "Symlink",
            ["CommonPrefixes", "Prefix"] => f.prefix = Some(value.into()),
            ["Contents"] => {
                let mut fields = std::mem::take(f);
                if let Some(key) = fields.key.take() {
                    self.objects.push((key, fields));
                }
            }
            ["CommonPrefixes"] => self.prefixes.extend(f.prefix.take()),
            _ => {}
        }
    }

    fn key(&self, text: &str) -> Vec<u8> {
        decode_key(text, self.encoded)
    }

    /// Decodes a key. If invalid UTF-8 has damaged it, returns the key and the reason as an error.
    fn usable_key(&self, text: &str) -> std::result::Result<Vec<u8>, (Vec<u8>, &'static str)> {
        if self.lossy && text.contains('\u{fffd}') {
            return Err((text.as_bytes().to_vec(), "the server listed this key as unencoded, invalid UTF-8"));
        }
        Ok(self.key(text))
    }

    fn finish(mut self) -> Result<ListResponse> {
        let mut out = ListResponse::default();
        if let Some(token) = self.token.take().filter(|token| self.truncated && !token.is_empty()) {
            out.next = Some(token);
        } else if self.truncated {
            // NextMarker is optional and is not always encoded, so it must name one of the entries.
            let keys = Vec::from_iter(self.objects.iter().map(|(key, _)| self.key(key)));
            let prefixes = Vec::from_iter(self.prefixes.iter().map(|prefix| self.key(prefix)));
            let last = keys.last().max(prefixes.last()).cloned();
            let told = self.marker.as_ref().filter(|m| !m.is_empty()).map(|marker| self.key(marker));
            let is_listed = |told: &Vec<u8>| keys.contains(told) || prefixes.contains(told);
            let marker = told.clone().filter(is_listed).or(last).or(told);
            let token = marker.map(|marker| marker_token(&marker));
            out.next = Some(token.ok_or_else(|| corrupt("a truncated list page does not say where to continue"))?);
        }
        for prefix in &self.prefixes {
            match self.usable_key(prefix) {
                Ok(key) => out.prefixes.push(key),
                Err(hidden) => out.unusable.push(hidden),
            }
        }
        for (key, fields) in std::mem::take(&mut self.objects) {
            let key = match self.usable_key(&key) {
                Ok(key) => key,
                Err(hidden) => {
                    out.unusable.push(hidden);
                    continue;
                }
            };
            match version_of(fields) {
                Ok(version) => out.objects.push(Object { key, version }),
                Err(reason) => out.unusable.push((key, reason)),
            }
        }
        Ok(out)
    }
}

fn version_of(fields: Fields) -> std::result::Result<Version, &'static str> {
    let size = fields.size.ok_or("the server lists no size for it")?;
    let mtime_secs = fields.mtime.ok_or("the server lists no modification time for it")?.as_second();
    if fields.symlink {
        return Ok(Version::broken_link(mtime_secs));
    }
    let etag = fields.etag;
    if etag.len() > ETAG_BYTES_MAX || etag.iter().any(u8::is_ascii_control) {
        return Err("its ETag cannot be used");
    }
    Ok(Version { size, mtime_secs, etag })
}

/// An event from [`each_element`]. The slice holds the element names from the root down to the
/// current element.
pub(crate) enum Element<'a> {
    /// An element was opened.
    Start(&'a [String]),
    /// An element was closed. The string is its text.
    End(&'a [String], &'a str),
}

/// The maximum nesting depth.
const DEPTH_MAX: usize = 16;

/// Walks an XML document; namespaces are ignored.
pub(crate) fn each_element(text: &str, mut step: impl FnMut(Element<'_>) -> Result<()>) -> Result<()> {
    let bad = |e: quick_xml::Error| corrupt("the server's response is not XML").caused_by(e);
    let mut reader = quick_xml::Reader::from_str(text);
    let mut path: Vec<String> = Vec::new();
    let mut value = String::new();
    loop {
        match reader.read_event().map_err(bad)? {
            Event::Start(tag) => {
                if path.len() == DEPTH_MAX {
                    return Err(corrupt("the server's XML is nested too deeply"));
                }
                path.push(tag.local_name().as_ref().to_string());
                value.clear();
                step(Element::Start(&path))?;
            }
            Event::Empty(tag) => {
                path.push(tag.local_name().as_ref().to_string());
                step(Element::Start(&path))?;
                step(Element::End(&path, ""))?;
                path.pop();
                value.clear();
            }
            Event::End(_) => {
                step(Element::End(&path, &value))?;
                value.clear();
                path.pop();
            }
            Event::Text(t) => value.push_str(&t.xml10_content()),
            Event::CData(t) => value.push_str(&t.xml10_content()),
            Event::GeneralRef(r) => push_reference(&mut value, &r).map_err(bad)?,
            Event::Eof if path.is_empty() => return Ok(()),
            Event::Eof => return Err(corrupt("the server's XML ends early")),
            _ => {}
        }
    }
}

fn push_reference(value: &mut String, r: &BytesRef<'_>) -> std::result::Result<(), quick_xml::Error> {
    if let Some(c) = r.resolve_char_ref()? {
        value.push(c);
    } else if let Some(text) = quick_xml::escape::resolve_predefined_entity(&r.xml10_content()) {
        value.push_str(text);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PAGE: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Name>b</Name><Prefix>d/</Prefix><EncodingType>url</EncodingType>
<IsTruncated>true</IsTruncated><NextContinuationToken>a&amp;b==</NextContinuationToken>
<Contents><Key>d/a+b%2Bc%0A%FF</Key><LastModified>2026-01-01T00:00:01.500Z</LastModified><ETag>&quot;ab-1&#34;</ETag><Size>12</Size>
<Owner><ID>o</ID></Owner><StorageClass>STANDARD</StorageClass></Contents>
<Contents><Key>d/link</Key><LastModified>2026-01-01T00:00:01Z</LastModified><ETag>"x"</ETag><Type>Symlink</Type><Size>1</Size></Contents>
<Contents><Key>d/odd</Key><ETag>"x"</ETag><Size>1</Size></Contents>
<CommonPrefixes><Prefix>d/e%2F/</Prefix></CommonPrefixes></ListBucketResult>"#;

    #[test]
    fn an_encoded_page_is_parsed() {
        let page = parse(PAGE.as_bytes()).expect("page");
        let version = Version { size: 12, mtime_secs: 1_767_225_601, etag: b"ab-1".to_vec() };
        let link = Object { key: b"d/link".to_vec(), version: Version::broken_link(1_767_225_601) };
        assert_eq!(page.objects, [Object { key: b"d/a b+c\n\xff".to_vec(), version }, link]);
        assert_eq!(page.prefixes, [b"d/e//".to_vec()]);
        assert_eq!(page.next.as_deref(), Some("a&b=="));
        assert_eq!(page.unusable.iter().map(|(k, _)| &k[..]).collect::<Vec<_>>(), [b"d/odd"]);
    }

    #[test]
    fn unencoded_keys_are_taken_literally() {
        let body = b"<ListBucketResult><Contents><Key>a+%20</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>\
            </Contents><Contents><Key>\xff</Key></Contents><CommonPrefixes><Prefix>\xfe/</Prefix></CommonPrefixes></ListBucketResult>";
        let page = parse(body).expect("page");
        assert_eq!(page.objects[0].key, b"a+%20");
        assert_eq!(page.unusable.len(), 2);
    }

    #[test]
    fn invalid_list_responses_are_rejected() {
        for body in [
            "",
            "<html></html>",
            "<ListBucketResult>",
            "{}",
            "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        ] {
            assert!(parse(body.as_bytes()).is_err_and(|e| e.is(Kind::Corrupt)), "{body}");
        }
    }

    proptest! {
        #[test]
        fn damaged_pages_never_panic(at in 0usize..PAGE.len(), byte: u8) {
            let mut body = PAGE.as_bytes().to_vec();
            body[at] = byte;
            let _ = parse(&body);
            prop_assert!(parse(&body[..at]).is_err());
        }
    }
}
