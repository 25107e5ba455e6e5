//! Azure Blob Storage (learn.microsoft.com/rest/api/storageservices/blob-service-rest-api).
//!
//! GET, HEAD and DELETE work as in S3. The parts of an upload are *blocks*, which belong to the
//! blob's name and to no upload. Azure drops unused ones after a week, or when the blob is written.
//! There is thus nothing to begin, to abort or to list.
//!
//! Blobfuse marks the directory `a` with an empty blob `a`, which has the metadata `hdi_isfolder`.
//! That blob counts as the marker `a/`, and is deleted with it. An account with a hierarchical
//! namespace shows its real directories that way too, and refuses every name that ends in a slash.

use super::client::{BucketClient, StoreRequest};
use super::credentials::{BEARER, SAS};
use super::list::{Element, ListResponse, Object, each_element};
use super::multipart::{COMPLETE_EXTRA_TIMEOUT, copy_extra_timeout, map_copy_error};
use super::put::{Headers, if_match, map_condition_error};
use super::sign::{encode_path, header_value};
use super::version::{Version, bare_etag, key_of, parse_date};
use super::{ObjectBackend, has_marker, head_version};
use crate::objects::{
    Body, Condition, Metadata, NativeRename, ObjectLimits, Objects, OpenUpload, UploadId, UploadedPart, body_bytes,
    new_mark,
};
use crate::outgoing::RequestBody;
use crate::payload::Payload;
use crate::{Backend, ListPage, progress};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::source::StaticKeys;
use efc_common::{Error, Kind, Result, Retry};
use futures::TryStreamExt;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request};
use object_store::azure::{AzureAccessKey, AzureAuthorizer, AzureCredential, split_sas};
use object_store::client::HttpRequestBody;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The version of the API for unsigned requests. The signer names its own.
const API_VERSION: &str = "2023-11-03";
const COPY_SOURCE: &str = "x-ms-copy-source";
pub(super) const COPY_STATUS: &str = "x-ms-copy-status";
const COPY_POLL: Duration = Duration::from_millis(200);
/// How many questions about a running copy may fail in a row. Azure refuses to start it again.
const FAILED_POLLS_MAX: u32 = 300;
const IS_FOLDER: &str = "hdi_isfolder";
/// Stands for the ETag of a blob that marks a directory. No store's ETag has a space.
pub(super) const FOLDER: &[u8] = b"a folder";

/// Returns S3's name for an error that callers branch on.
pub(super) fn usual_code(code: &str) -> &str {
    match code {
        "ContainerNotFound" => "NoSuchBucket",
        "BlobNotFound" | "CannotVerifyCopySource" => "NoSuchKey",
        "BlobAlreadyExists" => "ObjectAlreadyExists",
        "BlobArchived" => "InvalidObjectState",
        "BlobImmutableDueToPolicy" | "SnapshotsPresent" => "FileImmutable",
        "InvalidAuthenticationInfo" => "InvalidToken",
        "AuthorizationPermissionMismatch" => "AccessDenied",
        "InvalidBlockList" => "NoSuchUpload",
        other => other,
    }
}

/// Returns whether `e` says that no blob can have the name `key`, because it ends in a slash.
pub(super) fn has_no_markers(key: &[u8], e: &Error) -> bool {
    key.ends_with(b"/") && e.context("code") == Some("InvalidUri")
}

/// Signs a request that is otherwise complete.
pub(super) fn authorize(request: &mut Request<RequestBody>, keys: Option<&StaticKeys>) -> Result<()> {
    // The cause could quote the secret.
    fn invalid<E>(_: E) -> Error {
        Error::new(Kind::Invalid, "the Azure account key or SAS token is malformed")
    }
    let Some(StaticKeys { id, secret, .. }) = keys else {
        request.headers_mut().insert("x-ms-version", HeaderValue::from_static(API_VERSION));
        return Ok(());
    };
    let credential = match id.as_str() {
        BEARER => AzureCredential::BearerToken(secret.expose().into()),
        SAS => AzureCredential::SASToken(split_sas(secret.expose()).map_err(invalid)?),
        _ => AzureCredential::AccessKey(AzureAccessKey::try_new(secret.expose()).map_err(invalid)?),
    };
    if let Some(source) = request.headers_mut().get_mut(COPY_SOURCE)
        && id == SAS
    {
        let token = secret.expose().trim_start_matches('?');
        *source = header_value(&format!("{}?{token}", source.to_str().unwrap_or_default()))?;
    }
    let mut signed = Request::new(HttpRequestBody::empty());
    *signed.method_mut() = request.method().clone();
    *signed.uri_mut() = request.uri().clone();
    std::mem::swap(signed.headers_mut(), request.headers_mut());
    AzureAuthorizer::new(&credential, id).try_authorize(&mut signed).map_err(invalid)?;
    let (signed, _) = signed.into_parts();
    *request.uri_mut() = signed.uri;
    *request.headers_mut() = signed.headers;
    Ok(())
}

/// See [`ObjectBackend::list_keys`].
pub(super) async fn list(
    client: &BucketClient,
    prefix: &[u8],
    fold: bool,
    max: usize,
    token: &str,
) -> Result<ListResponse> {
    let max = max.to_string();
    let delimiter = if fold { &b"/"[..] } else { b"" };
    let mut query = vec![("restype", &b"container"[..]), ("comp", b"list"), ("maxresults", max.as_bytes())];
    query.extend([("prefix", prefix), ("delimiter", delimiter), ("marker", token.as_bytes())]);
    query.retain(|(_, value)| !value.is_empty());
    query.push(("include", b"metadata"));
    let mut page = parse_list(&String::from_utf8_lossy(&client.get(b"", &query).await?))?;
    if !fold {
        for blob in page.objects.iter_mut().filter(|blob| blob.version.etag == FOLDER) {
            blob.key.push(b'/');
        }
        page.objects.sort_by(|a, b| a.key.cmp(&b.key));
        page.objects.dedup_by(|a, b| a.key == b.key);
    }
    // A directory with entries shows that it exists. Only its rename needs the marker too.
    let needs_marker = page.len() == 0 || !fold && max != "1";
    if token.is_empty()
        && needs_marker
        && !has_marker(prefix, &page)
        && let Some(folder) = folder_blob(client, prefix).await?
    {
        page.objects.insert(0, Object { key: prefix.into(), ..folder });
    }
    Ok(page)
}

/// Returns Blobfuse's marker of the directory `prefix`, if it has one.
pub(super) async fn folder_blob(client: &BucketClient, prefix: &[u8]) -> Result<Option<Object>> {
    let Some(key) = prefix.strip_suffix(b"/").filter(|key| !key.is_empty()) else { return Ok(None) };
    let headers = match client.send(&StoreRequest::new(Method::HEAD, key)).await {
        Err(e) if e.retry() == Retry::Never => return Ok(None),
        response => response?.into_parts().0.headers,
    };
    let flag = headers.get(format!("x-ms-meta-{IS_FOLDER}"));
    let is_folder =
        |version: &Version| version.size == 0 && flag.is_some_and(|flag| flag.as_bytes().eq_ignore_ascii_case(b"true"));
    Ok(Some(head_version(&headers)?).filter(is_folder).map(|version| Object { key: key.into(), version }))
}

pub(super) fn parse_list(text: &str) -> Result<ListResponse> {
    let mut page = ListResponse::default();
    let mut fields = HashMap::new();
    let mut is_list = false;
    let version = |fields: &HashMap<String, String>| {
        let size = fields.get("Content-Length")?.parse().ok()?;
        let etag = bare_etag(fields.get("Etag")?.as_bytes());
        let etag = if size == 0 && fields.contains_key(IS_FOLDER) { FOLDER } else { etag };
        let version = Version { size, mtime_secs: parse_date(fields.get("Last-Modified")?)?, etag: etag.into() };
        Version::decode(&version.encode()).is_ok().then_some(version)
    };
    each_element(text, |element| {
        match element {
            Element::End([root], _) => is_list = root == "EnumerationResults",
            Element::End([_, name], token) if name == "NextMarker" && !token.is_empty() => {
                page.next = Some(token.into())
            }
            Element::End([_, _, kind], _) => {
                let key = Vec::from(fields.remove("Name").unwrap_or_default());
                match version(&std::mem::take(&mut fields)) {
                    _ if kind == "BlobPrefix" => page.prefixes.push(key),
                    Some(version) => page.objects.push(Object { key, version }),
                    None => page.unusable.push((key, "the server lists no usable size, time or ETag for it")),
                }
            }
            // Users choose these names, which must not be taken for a blob's properties.
            Element::End([_, _, _, part, name], value) if part == "Metadata" => {
                let is_flag = name.eq_ignore_ascii_case(IS_FOLDER) && value.eq_ignore_ascii_case("true");
                fields.extend(is_flag.then(|| (IS_FOLDER.into(), String::new())));
            }
            Element::End([_, _, _, .., name], value) => _ = fields.insert(name.clone(), value.to_string()),
            _ => {}
        }
        Ok(())
    })?;
    let other = || Error::new(Kind::Corrupt, "the response is no list of blobs: is this an Azure endpoint?");
    is_list.then_some(page).ok_or_else(|| other().with_retry(Retry::Later))
}

/// The write interface of a container.
pub(crate) struct Blobs(pub(crate) Arc<ObjectBackend>);

/// What completing an upload must know about a block. Azure needs no ETags.
struct Receipt {
    bytes: u64,
    /// The length of its id, if that is not the usual one.
    id_bytes: Option<usize>,
}

impl Receipt {
    fn encode(&self) -> Vec<u8> {
        let id_bytes = self.id_bytes.map_or_else(String::new, |bytes| format!(" {bytes}"));
        format!("{}{id_bytes}", self.bytes).into()
    }

    fn decode(text: &[u8]) -> Option<Receipt> {
        let mut numbers = str::from_utf8(text).ok()?.split(' ');
        Some(Receipt { bytes: numbers.next()?.parse().ok()?, id_bytes: numbers.next().and_then(|n| n.parse().ok()) })
    }
}

/// Returns the id of a block. All ids of a blob must have one length, so that may be given.
fn block_id(upload: &UploadId, number: u32, id_bytes: Option<usize>) -> String {
    let mark = upload.0.split(' ').next().unwrap_or_default();
    let Some(bytes) = id_bytes else { return BASE64_STANDARD.encode(format!("{mark}{number:08}")) };
    // A blob has at most 50,000 blocks.
    let id = (number as u16).to_be_bytes().into_iter().chain(mark.bytes().cycle());
    BASE64_STANDARD.encode(Vec::from_iter(id.take(bytes)))
}

impl Blobs {
    fn headers(&self, locator: &Bytes, metadata: &Metadata, condition: &Condition) -> Result<Headers> {
        let mut headers = self.0.client.metadata_headers(locator, metadata)?;
        for (name, _) in headers.iter_mut().filter(|(name, _)| !name.as_str().starts_with("x-ms-")) {
            *name = HeaderName::try_from(format!("x-ms-blob-{name}")).unwrap_or(name.clone());
        }
        match condition {
            Condition::Any => {}
            Condition::Absent => headers.push(self.0.client.absent_header()),
            Condition::Version(version) | Condition::VersionIfPresent(version) => {
                headers.push(if_match(header::IF_MATCH, &Version::decode(version)?.etag)?)
            }
        }
        Ok(headers)
    }

    /// Waits for a copy to end. Within one account, that is usually the case at once.
    async fn finish_copy(&self, target: &[u8], mut headers: HeaderMap) -> Result<HeaderMap> {
        let mut failed_polls = 0;
        loop {
            match headers.get(COPY_STATUS).map(HeaderValue::as_bytes) {
                Some(b"success") => return Ok(headers),
                Some(b"pending") => tokio::time::sleep(COPY_POLL).await,
                _ => {
                    return Err(Error::new(
                        Kind::Io,
                        "the store has given up a copy, or another client has replaced it",
                    ));
                }
            }
            match self.0.head_raw(target).await {
                Ok(now) => {
                    headers = now;
                    failed_polls = 0;
                }
                Err(e) if e.retry() != Retry::Never && failed_polls < FAILED_POLLS_MAX => failed_polls += 1,
                Err(e) => return Err(e),
            }
        }
    }

    /// Returns the length of the ids of the blocks that another program has left under `key`.
    async fn foreign_id_bytes(&self, key: &[u8]) -> Result<Option<usize>> {
        let list = self.0.client.get(key, &[("comp", b"blocklist"), ("blocklisttype", b"all")]).await?;
        let mut last = None;
        each_element(&String::from_utf8_lossy(&list), |element| {
            if let Element::End([.., name], id) = element
                && name == "Name"
            {
                last = BASE64_STANDARD.decode(id.as_bytes()).ok().map(|id| id.len());
            }
            Ok(())
        })?;
        Ok(last.filter(|bytes| *bytes >= size_of::<u16>()))
    }

    async fn put_block(&self, key: &[u8], id: &str, body: Payload) -> (Result<()>, Payload) {
        let query: &[(_, &[u8])] = &[("comp", b"block"), ("blockid", id.as_bytes())];
        let call = StoreRequest { query, body, ..StoreRequest::new(Method::PUT, key) };
        (self.0.client.change(&call).await.map(drop), call.body)
    }
}

#[async_trait]
impl Objects for Blobs {
    async fn limits(&self) -> Result<ObjectLimits> {
        Ok(ObjectLimits {
            has_deleted: false,
            part_bytes_min: 1 << 20,
            parts_max: 50_000,
            copy_bytes_max: u64::MAX,
            append: false,
            rename: NativeRename::Nothing,
            compose: false,
            conditional: true,
            conditional_version: true,
            overlooks_removal: false,
            metadata_bytes_max: 8 << 10,
            takes_any_key: false,
        })
    }

    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
        // Azure would store these under another name, or could not list them.
        let is_plain = str::from_utf8(name).is_ok_and(|name| !name.contains(|c: char| c.is_control() || c == '\\'));
        if !is_plain || name.starts_with(b"%efc-dot") {
            let text = format!(
                "Azure cannot store the name `{}`; use UTF-8 without backslashes or control characters",
                name.escape_ascii()
            );
            return Err(Error::new(Kind::Invalid, text));
        }
        self.0.child(dir, name, directory)
    }

    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        let mut headers = self.headers(locator, metadata, condition)?;
        headers.push((HeaderName::from_static("x-ms-blob-type"), HeaderValue::from_static("BlockBlob")));
        let key = key_of(locator)?;
        let mut answer = self.0.client.put_raw(key, headers.clone(), &body).await;
        if answer.as_ref().is_err_and(|e| has_no_markers(key, e)) {
            headers.push((HeaderName::from_static("x-ms-meta-hdi_isfolder"), HeaderValue::from_static("true")));
            answer = self.0.client.put_raw(&key[..key.len() - 1], headers, &body).await;
        }
        self.0.written(locator, &answer.map_err(|e| map_condition_error(e, condition))?, None, body_bytes(&body)).await
    }

    /// Azure takes the metadata at the end, so the id carries it.
    async fn begin(&self, _: &Bytes, metadata: &Metadata) -> Result<UploadId> {
        Ok(UploadId(format!("{} {}", new_mark(), serde_json::json!(metadata))))
    }

    async fn part(&self, locator: &Bytes, upload: &UploadId, number: u32, body: Payload) -> Result<UploadedPart> {
        let key = key_of(locator)?;
        let mut receipt = Receipt { bytes: body.bytes(), id_bytes: None };
        let (mut sent, body) = self.put_block(key, &block_id(upload, number, None), body).await;
        if sent.as_ref().is_err_and(|e| e.context("code") == Some("InvalidBlobOrBlock"))
            && let Some(id_bytes) = self.foreign_id_bytes(key).await?
        {
            receipt.id_bytes = Some(id_bytes);
            (sent, _) = self.put_block(key, &block_id(upload, number, receipt.id_bytes), body).await;
        }
        sent.map(|()| UploadedPart { number, etag: receipt.encode() })
    }

    /// Azure's own call needs a second authorization for the source, so the bytes pass through
    /// here.
    async fn part_copy(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        let body = self.0.read(source.0, source.1, range).await?.inspect_ok(|_| progress::report());
        self.part(locator, upload, number, body.try_collect::<Body>().await?.into()).await
    }

    async fn complete(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        condition: &Condition,
    ) -> Result<Node> {
        let foreign = || Error::new(Kind::Invalid, "the upload was not begun at this store");
        let metadata =
            upload.0.split_once(' ').and_then(|(_, json)| serde_json::from_str(json).ok()).ok_or_else(foreign)?;
        let mut size = 0;
        let mut blocks = String::new();
        for part in parts {
            let receipt = Receipt::decode(&part.etag).ok_or_else(foreign)?;
            size += receipt.bytes;
            blocks += &format!("<Latest>{}</Latest>", block_id(upload, part.number, receipt.id_bytes));
        }
        let call = StoreRequest {
            query: &[("comp", b"blocklist")],
            headers: self.headers(locator, &metadata, condition)?,
            body: vec![format!("<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>{blocks}</BlockList>").into()]
                .into(),
            extra_timeout: COMPLETE_EXTRA_TIMEOUT,
            ..StoreRequest::new(Method::PUT, key_of(locator)?)
        };
        let answer = self.0.client.change(&call).await.map_err(|e| map_condition_error(e, condition))?;
        self.0.written(locator, &answer, None, size).await
    }

    async fn abort(&self, _: &Bytes, _: &UploadId) -> Result<()> {
        Ok(())
    }

    async fn open_uploads(&self) -> Result<Vec<OpenUpload>> {
        Ok(Vec::new())
    }

    async fn append(&self, _: &Bytes, _: u64, _: Body, _: &Metadata) -> Result<Node> {
        Err(Error::new(Kind::Unsupported, "Azure cannot append to block blobs"))
    }

    async fn copy(
        &self,
        (source, version): (&Bytes, &Bytes),
        target: &Bytes,
        metadata: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node> {
        let wanted = Version::decode(version)?;
        let key = key_of(target)?;
        let client = &self.0.client;
        let (found, kept) = self.0.head_object(source).await.map_err(map_copy_error)?;
        if found.version != *version {
            return Err(map_copy_error(Error::new(Kind::Stale, "its ETag differs")));
        }
        let mut metadata =
            Metadata { content_type: None, headers: Default::default(), ..metadata.unwrap_or(&kept).clone() };
        let mut call = StoreRequest::new(Method::PUT, key);
        if source == target {
            self.0.check(target, condition).await?;
            call.query = &[("comp", b"metadata")];
            call.headers = self.headers(target, &metadata, &Condition::Version(version.clone()))?;
            let answer = client.change(&call).await.map_err(map_copy_error)?;
            return self.0.written(target, &answer, None, wanted.size).await;
        }
        // A copy without any metadata would get that of its source.
        metadata.other.entry(crate::objects::MARK.into()).or_insert_with(new_mark);
        let url = format!("{}/{}/{}", client.about.endpoint, client.about.bucket, encode_path(key_of(source)?));
        call.headers = self.headers(target, &metadata, condition)?;
        call.extra_timeout = copy_extra_timeout(wanted.size);
        call.headers.push((HeaderName::from_static(COPY_SOURCE), header_value(&url)?));
        call.headers.push(if_match(HeaderName::from_static("x-ms-source-if-match"), &wanted.etag)?);
        let begun = self.0.client.change(&call).await.map_err(|e| match e.context("code") {
            Some("SourceConditionNotMet" | "NoSuchKey") => map_copy_error(e),
            _ => map_condition_error(e, condition),
        })?;
        let done = self.finish_copy(key, begun).await?;
        self.0.written(target, &done, None, wanted.size).await
    }

    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        self.0.delete(locators).await
    }

    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        self.0.delete_unchanged(nodes).await
    }

    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        self.0.head_object(locator).await
    }

    async fn keys_below(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.0.keys_below(dir, from).await
    }
}
