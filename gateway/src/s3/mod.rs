//! The S3 protocol. The crate `s3s` parses requests and checks their signatures.
//!
//! A key is a path. A directory is a prefix, and an empty one is also the key `DIR/`. As in S3, a
//! prefix goes away with its last key.

mod checksums;
mod headers;
mod hosts;
mod limits;
mod list;
mod multipart;
mod objects;
mod tags;
mod uploads;

use crate::buckets::{Gateway, Requester, ServedBucket};
use crate::files::{ClientId, TAGS};
use async_trait::async_trait;
use efc_common::fair::CallerId;
use efc_common::{Error, Kind};
use efc_vfs::LockTable;
use http::header::{AUTHORIZATION, CONTENT_RANGE, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::*;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// The starts of the headers that ask for something that the gateway cannot give, or for a
/// partial write, which would replace the file if the header were ignored.
const REFUSED: [&str; 5] = [
    "x-amz-website-",
    "x-amz-server-side-encryption",
    "x-amz-object-lock-",
    "x-amz-write-offset-bytes",
    "content-range",
];
/// The starts of all parameters of a plain write. The library takes any call that it does not know,
/// such as RenameObject, for such a write.
const PLAIN: [&str; 7] = ["x-id", "x-amz-", "awsaccesskeyid", "signature", "expires", "content-", "versionid"];

/// The operations that need a key which may write, and that use PUT or POST.
const WRITES: [&str; 8] = [
    "PutObject",
    "PutObjectTagging",
    "CopyObject",
    "DeleteObjects",
    "CreateMultipartUpload",
    "UploadPart",
    "UploadPartCopy",
    "CompleteMultipartUpload",
];

/// The longest life of a presigned URL, as on Amazon S3.
const PRESIGNED_SECS_MAX: u64 = 7 * 86_400;

type Reply<T> = S3Result<S3Response<T>>;

#[derive(Clone)]
struct S3Door {
    gateway: Arc<Gateway>,
    cursors: list::Cursors,
    hosts: hosts::HostNames,
    /// By upload. A repeated completion waits for the first.
    completions: Arc<LockTable<String>>,
}

fn config() -> S3Config {
    let mut config = S3Config::default();
    // boto3 presigns URLs with version 2 by default. `check` refuses that version in a header.
    config.enable_sig_v2 = true;
    // That version does not sign `x-id`, so the holder of a URL could choose another operation.
    config.operation_id_routing = false;
    // An upload is a stream, so only its dataset limits its size.
    config.put_object_max_size = None;
    config
}

pub(crate) fn service(gateway: Arc<Gateway>, domains: &[String]) -> S3Service {
    let cursors = list::new_cursors();
    let hosts = hosts::HostNames::new(domains);
    let door = S3Door { gateway, cursors, hosts, completions: Arc::default() };
    let mut service = S3ServiceBuilder::new(door.clone());
    service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config()))));
    service.set_host(door.hosts.clone());
    service.set_auth(door.clone());
    service.set_access(door.clone());
    service.set_validation(door);
    service.build()
}

pub(crate) async fn answer(service: &S3Service, request: Request<axum::body::Body>) -> Response<Body> {
    let failed =
        || Response::builder().status(StatusCode::INTERNAL_SERVER_ERROR).body(Body::empty()).unwrap_or_default();
    let refuse = |e: S3Error| finished(e.to_http_response().unwrap_or_else(|_| failed()));
    let (mut head, body) = request.into_parts();
    let admission = Arc::<Mutex<limits::Admission>>::default();
    head.extensions.insert(admission.clone());
    if let Err(e) = limits::check(&head) {
        return refuse(e);
    }
    let body = Body::http_body_unsync(limits::bounded(&head, body, &admission));
    let response = finished(service.call(Request::from_parts(head, body)).await.unwrap_or_else(|_| failed()));
    let excess = admission.lock().excess.take();
    excess.map_or(response, |limit| refuse(s3_error!(MaxMessageLengthExceeded, "{limit}")))
}

/// Adds what the library leaves out: the request's id, and the object's size in the refusal of a
/// range. The AWS CRT reads with ranges, and knows an empty object only by that.
fn finished(mut response: Response<Body>) -> Response<Body> {
    let id = format!("{:016X}", rand::random::<u64>());
    let document = response.body().bytes().filter(|body| response.status().as_u16() >= 400 && !body.is_empty());
    if let Some(document) = document {
        let size =
            response.headers().get(CONTENT_RANGE).and_then(|range| range.to_str().ok()?.strip_prefix("bytes */"));
        let size = size.map(|size| format!("<ActualObjectSize>{size}</ActualObjectSize>")).unwrap_or_default();
        let end = format!("<RequestId>{id}</RequestId>{size}</Error>");
        *response.body_mut() = String::from_utf8_lossy(&document).replace("</Error>", &end).into();
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    }
    // It also ignores the status of a HEAD.
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    response.headers_mut().extend(headers::encode([("x-amz-request-id".into(), id)].into()));
    response
}

/// Translates an error of the file system.
fn refusal(e: Error) -> S3Error {
    use S3ErrorCode as Code;
    let own = |name: &'static str| Code::Custom(name.into());
    let (code, status) = match e.kind() {
        Kind::NotFound if e.context("bucket").is_some() => (Code::NoSuchBucket, None),
        Kind::NotFound => (Code::NoSuchKey, None),
        Kind::NotADirectory | Kind::IsADirectory => (own("PathConflict"), Some(StatusCode::CONFLICT)),
        Kind::PermissionDenied | Kind::NotPermitted => (Code::AccessDenied, None),
        Kind::Invalid => (Code::InvalidArgument, None),
        Kind::NameTooLong => (Code::KeyTooLongError, None),
        Kind::Conflict => (Code::PreconditionFailed, None),
        Kind::TooLarge => (Code::EntityTooLarge, None),
        Kind::ValueTooLarge | Kind::OutOfRange => (Code::MetadataTooLarge, None),
        Kind::NoQuota => (own("QuotaExceeded"), Some(StatusCode::FORBIDDEN)),
        Kind::NoSpace => (own("InsufficientStorage"), Some(StatusCode::INSUFFICIENT_STORAGE)),
        Kind::Unsupported => (Code::NotImplemented, None),
        Kind::Stale | Kind::Busy | Kind::Exhausted | Kind::Unavailable | Kind::Timeout | Kind::Fenced => {
            (Code::ServiceUnavailable, None)
        }
        _ => (Code::InternalError, None),
    };
    let mut error = S3Error::with_message(code, e.to_string());
    if let Some(status) = status {
        error.set_status_code(status);
    }
    error
}

/// Lets `?` pass on the errors of the file system.
trait OrRefuse<T> {
    fn s3(self) -> S3Result<T>;
}

impl<T> OrRefuse<T> for efc_common::Result<T> {
    fn s3(self) -> S3Result<T> {
        self.map_err(refusal)
    }
}

fn requester<T>(request: &S3Request<T>) -> Requester {
    let address = request.extensions.get::<SocketAddr>().map_or(Ipv4Addr::UNSPECIFIED.into(), SocketAddr::ip);
    Requester { key: request.credentials.as_ref().map(|key| key.access_key.clone()), address }
}

impl S3Door {
    /// Tells the request's [`limits::Admission`] what its body is, and who sends it.
    fn admit_body(&self, request: &mut S3AccessContext<'_>) {
        let is_upload = matches!(request.s3_op().name(), "PutObject" | "UploadPart");
        let address = request.extensions_mut().get::<SocketAddr>().map(SocketAddr::ip);
        let caller = match request.credentials() {
            Some(key) if self.gateway.keys.are_required() => CallerId::of(&key.access_key),
            _ => CallerId::of(address),
        };
        if let Some(admission) = request.extensions_mut().get::<Arc<Mutex<limits::Admission>>>() {
            let mut admission = admission.lock();
            admission.is_upload = is_upload;
            admission.caller = caller;
        }
    }

    async fn open(&self, who: Requester, bucket: &str, writes: bool) -> S3Result<(Arc<ServedBucket>, ClientId)> {
        self.gateway.bucket(&who, bucket, writes).await.s3()
    }
}

impl NameValidation for S3Door {
    fn validate_bucket_name(&self, name: &str) -> bool {
        !name.is_empty()
    }
}

#[async_trait]
impl S3Auth for S3Door {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        self.gateway
            .keys
            .secret_of(id)
            .map(Into::into)
            .ok_or_else(|| s3_error!(InvalidAccessKeyId, "the key id is unknown"))
    }
}

#[async_trait]
impl S3Access for S3Door {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let headers = request.headers();
        let is_signed = request.credentials().is_some();
        let query: Vec<(String, String)> =
            serde_urlencoded::from_str(request.uri().query().unwrap_or_default()).unwrap_or_default();
        let parameter = |name: &str| query.iter().find(|(given, _)| given == name).map(|(_, value)| value.as_str());
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        // The library removes the framing of such a body only as it checks a signature in a header.
        let is_framed = limits::is_framed(headers);
        let signed = parameter("X-Amz-SignedHeaders")
            .or_else(|| text(AUTHORIZATION.as_str()).split("SignedHeaders=").nth(1)?.split(',').next());
        if !is_signed && self.gateway.keys.are_required() || is_framed && (!is_signed || signed.is_none()) {
            return Err(s3_error!(AccessDenied, "the request needs a signature"));
        }
        if text(AUTHORIZATION.as_str()).starts_with("AWS ") {
            // The library would accept a replay of such a request for ever.
            return Err(s3_error!(InvalidRequest, "use Signature Version 4"));
        }
        let host = Some(text("host")).filter(|host| !host.is_empty()).or(request.uri().host());
        self.hosts.check(host.unwrap_or_default(), &self.gateway).await?;
        // The library reads and parses a document before it calls the operation.
        let operation = request.s3_op().name();
        if WRITES.contains(&operation) {
            let key = request.credentials().map(|key| &*key.access_key);
            let bucket = request.s3_path().get_bucket_name();
            self.gateway.check_key(key, bucket.unwrap_or_default(), true).s3()?;
        } else if [Method::PUT, Method::POST].contains(request.method()) && operation != "CreateBucket" {
            return Err(s3_error!(NotImplemented, "{operation} is not supported"));
        }
        let is_plain = |name: &str| PLAIN.iter().any(|start| name.to_ascii_lowercase().starts_with(start));
        if matches!(operation, "PutObject" | "CopyObject" | "DeleteObject")
            && let Some((name, _)) = query.iter().find(|(name, _)| !is_plain(name))
        {
            return Err(s3_error!(NotImplemented, "the parameter {name} is not supported"));
        }
        for name in headers.keys().map(|name| name.as_str()) {
            // The holder of a presigned URL could otherwise turn an upload into a copy of any file.
            if name.starts_with("x-amz-")
                && name != "x-amz-content-sha256"
                && signed.is_some_and(|signed| !signed.split(';').any(|one| one.trim() == name))
            {
                return Err(s3_error!(AccessDenied, "the header {name} is not signed"));
            }
            if REFUSED.iter().any(|start| name.starts_with(start)) {
                return Err(s3_error!(NotImplemented, "the header {name} is not supported"));
            }
        }
        if !matches!(text("x-amz-storage-class"), "" | "STANDARD") {
            return Err(s3_error!(InvalidStorageClass, "a dataset has only the class STANDARD"));
        }
        if parameter("X-Amz-Expires").is_some_and(|secs| secs.parse().is_ok_and(|secs: u64| secs > PRESIGNED_SECS_MAX))
        {
            return Err(s3_error!(AuthorizationQueryParametersError, "a presigned URL may last seven days"));
        }
        tags::check(text(TAGS))?;
        if parameter("versionId").is_some_and(|id| id != "null")
            || parameter("partNumber").is_some_and(|n| n != "1") && request.method() != Method::PUT
        {
            return Err(s3_error!(InvalidArgument, "a file has neither versions nor parts"));
        }
        self.admit_body(request);
        Ok(())
    }
}

#[async_trait]
impl S3 for S3Door {
    async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let bucket = |(name, created)| Bucket {
            name: Some(name),
            creation_date: Some(headers::timestamp(created)),
            ..Default::default()
        };
        let buckets = self.gateway.buckets(&requester(&request)).await.s3()?.into_iter().map(bucket).collect();
        Ok(S3Response::new(ListBucketsOutput { buckets: Some(buckets), ..Default::default() }))
    }

    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Reply<HeadBucketOutput> {
        self.open(requester(&request), &request.input.bucket, false).await.map(|_| S3Response::new(Default::default()))
    }

    async fn get_bucket_location(&self, request: S3Request<GetBucketLocationInput>) -> Reply<GetBucketLocationOutput> {
        self.open(requester(&request), &request.input.bucket, false).await.map(|_| S3Response::new(Default::default()))
    }

    async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> Reply<GetBucketVersioningOutput> {
        self.open(requester(&request), &request.input.bucket, false).await.map(|_| S3Response::new(Default::default()))
    }

    /// Many clients create their bucket before they write, in case it is missing.
    async fn create_bucket(&self, request: S3Request<CreateBucketInput>) -> Reply<CreateBucketOutput> {
        match self.open(requester(&request), &request.input.bucket, false).await {
            Err(e) if *e.code() == S3ErrorCode::NoSuchBucket => {
                Err(s3_error!(AccessDenied, "a bucket is a dataset; use `efc dataset create`"))
            }
            opened => opened.map(|_| S3Response::new(Default::default())),
        }
    }

    async fn delete_bucket(&self, request: S3Request<DeleteBucketInput>) -> Reply<DeleteBucketOutput> {
        let (bucket, _) = self.open(requester(&request), &request.input.bucket, true).await?;
        Err(match bucket.list(&[], false).await.s3()?.is_empty() {
            true => s3_error!(AccessDenied, "a bucket is a dataset; use `efc dataset delete`"),
            false => s3_error!(BucketNotEmpty, "the dataset has files"),
        })
    }

    async fn list_objects(&self, request: S3Request<ListObjectsInput>) -> Reply<ListObjectsOutput> {
        list::first_version(self, request).await
    }

    async fn list_objects_v2(&self, request: S3Request<ListObjectsV2Input>) -> Reply<ListObjectsV2Output> {
        list::second_version(self, request).await
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        objects::get(self, request).await
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        objects::head(self, request).await
    }

    async fn get_object_tagging(&self, request: S3Request<GetObjectTaggingInput>) -> Reply<GetObjectTaggingOutput> {
        tags::get(self, request).await
    }

    async fn put_object_tagging(&self, request: S3Request<PutObjectTaggingInput>) -> Reply<PutObjectTaggingOutput> {
        tags::set(self, &request, [&request.input.bucket, &request.input.key], &request.input.tagging.tag_set).await
    }

    async fn delete_object_tagging(
        &self,
        request: S3Request<DeleteObjectTaggingInput>,
    ) -> Reply<DeleteObjectTaggingOutput> {
        tags::set(self, &request, [&request.input.bucket, &request.input.key], &[]).await
    }

    async fn put_object(&self, request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        objects::put(self, request).await
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
        objects::copy(self, request).await
    }

    async fn delete_object(&self, request: S3Request<DeleteObjectInput>) -> Reply<DeleteObjectOutput> {
        objects::delete(self, request).await
    }

    async fn delete_objects(&self, request: S3Request<DeleteObjectsInput>) -> Reply<DeleteObjectsOutput> {
        objects::delete_many(self, request).await
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Reply<CreateMultipartUploadOutput> {
        multipart::begin(self, request).await
    }

    async fn upload_part(&self, request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
        multipart::upload(self, request).await
    }

    async fn upload_part_copy(&self, request: S3Request<UploadPartCopyInput>) -> Reply<UploadPartCopyOutput> {
        multipart::copy(self, request).await
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
        multipart::list_parts(self, request).await
    }

    async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Reply<ListMultipartUploadsOutput> {
        multipart::list(self, request).await
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        multipart::complete(self, request).await
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        multipart::abort(self, request).await
    }
}
