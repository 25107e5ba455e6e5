//! Helpers for the XML documents that write requests send and receive. Listings are parsed in
//! `list`.
//!
//! For a copy, a part copy or the completion of an upload, S3 sends status 200 before it knows the
//! result. It keeps the connection alive with whitespace and may then send an error document. A
//! response therefore counts as a success only if it has the expected root element.

use super::client::{BucketClient, StoreRequest};
use super::error;
use super::list::{Element, each_element};
use efc_common::{Error, Kind, Result, Retry};
use http::{HeaderMap, Method, Response};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use std::fmt::Write;

/// The maximum size of a response. It allows for a deletion result with 1,000 fully escaped keys of
/// maximum length.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

impl BucketClient {
    /// Fetches a document about the object `key`, or about the bucket if that is empty.
    pub(super) async fn get(&self, key: &[u8], query: &[(&'static str, &[u8])]) -> Result<Vec<u8>> {
        let answer = self.send(&StoreRequest { query, ..StoreRequest::new(Method::GET, key) }).await?;
        self.collect(answer.into_body(), RESPONSE_BYTES_MAX).await
    }
}

/// Reads a response whose root element must be `root`. Returns its headers and the text of the
/// root's children by name.
pub(super) async fn fields(
    client: &BucketClient,
    response: Response<Incoming>,
    root: &str,
) -> Result<(HeaderMap, BTreeMap<String, String>)> {
    let mut found = BTreeMap::new();
    let keep = |path: &[String], value| {
        if let [_, name] = path {
            found.insert(name.clone(), value);
        }
    };
    Ok((elements(client, response, root, keep).await?, found))
}

/// Like [`fields`], but calls `step` with the path and text of every element as it closes.
/// Returns the headers of the response.
pub(super) async fn elements(
    client: &BucketClient,
    response: Response<Incoming>,
    root: &str,
    mut step: impl FnMut(&[String], String),
) -> Result<HeaderMap> {
    let (head, body) = response.into_parts();
    let body = &client.collect(body, RESPONSE_BYTES_MAX).await?;
    let mut seen = String::new();
    let text = String::from_utf8_lossy(body.trim_ascii());
    each_element(&text, |event| {
        match event {
            Element::Start([name]) => seen.clone_from(name),
            Element::Start(_) => {}
            Element::End(path, value) => step(path, value.into()),
        }
        Ok(())
    })?;
    match seen.as_str() {
        name if name == root => Ok(head.headers),
        "Error" => {
            let status = error::status_of(&error::Document::parse(body).code);
            Err(error::refused(&client.about, status, &head.headers, body).0)
        }
        other => {
            let message = format!("{} responded with <{other}> instead of <{root}>", client.about.endpoint);
            Err(Error::new(Kind::Corrupt, message).with_retry(Retry::Later))
        }
    }
}

/// Appends `<name>text</name>`.
pub(super) fn element(out: &mut String, name: &str, text: &str) {
    // Writing to a String cannot fail.
    let _ = write!(out, "<{name}>{}</{name}>", quick_xml::escape::escape(text));
}
