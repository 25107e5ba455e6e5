//! An in-memory object store for tests. It implements either the native OSS API or the S3 API,
//! verifies signatures, injects faults and counts requests.
//!
//! No installable server implements native OSS, so this one is validated against the official SDKs
//! (see `testkit/judge/`). It runs inside the test process as an [`OssServer`], or standalone as
//! `efc-oss-server`.
//!
//! `serve` accepts a request and applies faults, `auth` verifies its signature, and `dispatch`
//! calls a handler in `bucket`, `object` or `multipart`. One lock guards all buckets, and no
//! handler waits while holding it.

mod auth;
mod bucket;
mod error;
mod fault;
mod multipart;
mod object;
mod request;
mod reset;
mod serve;
mod store;

pub use fault::{Action, Fault, Stats};
pub use serve::OssServer;
pub use store::BucketQuirk;

use auth::Access;
use bytes::Bytes;
use error::ApiError;
use request::{HandlerResult, Req};
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use store::{Bucket, Buckets};

/// The API that a server implements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dialect {
    /// Alibaba Cloud OSS.
    Oss,
    /// Amazon S3.
    S3,
}

impl Dialect {
    /// Returns a vendor-specific header name, `x-oss-NAME` or `x-amz-NAME`.
    pub fn header(self, name: &str) -> String {
        match self {
            Dialect::Oss => format!("x-oss-{name}"),
            Dialect::S3 => format!("x-amz-{name}"),
        }
    }
}

/// A set of credentials that the server accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The access key id.
    pub key_id: String,
    /// The secret access key.
    pub secret: String,
    /// The STS security token that requests must include, if any.
    pub token: Option<String>,
    /// Whether only reads are allowed.
    pub read_only: bool,
    /// Whether all requests for objects are refused.
    #[serde(default)]
    pub list_only: bool,
}

impl Identity {
    /// Creates an identity with full access.
    pub fn new(key_id: &str, secret: &str) -> Identity {
        Identity { key_id: key_id.into(), secret: secret.into(), token: None, read_only: false, list_only: false }
    }
}

/// The configuration of a server.
#[derive(Debug, Clone)]
pub struct OssOptions {
    /// The API to implement.
    pub dialect: Dialect,
    /// The region that V4 signatures must use.
    pub region: String,
    /// The server's host name. `BUCKET.domain` always addresses a bucket, even one that does not
    /// exist.
    pub domain: String,
    /// The address to listen on.
    pub host: Ipv4Addr,
    /// The port to listen on, or 0 for any free port.
    pub port: u16,
    /// The accepted credentials.
    pub identities: Vec<Identity>,
}

impl Default for OssOptions {
    fn default() -> Self {
        OssOptions {
            dialect: Dialect::Oss,
            region: "cn-hangzhou".into(),
            domain: "oss.test".into(),
            host: Ipv4Addr::LOCALHOST,
            port: 0,
            identities: vec![Identity::new("efckey", "efcsecret")],
        }
    }
}

impl OssOptions {
    /// Returns options for an S3 server with the credentials and region of
    /// [`crate::S3Target::default`].
    pub fn s3() -> Self {
        OssOptions { dialect: Dialect::S3, region: "us-east-1".into(), domain: "s3.test".into(), ..Self::default() }
    }
}

/// A handler's response, before faults are applied to it.
#[derive(Debug)]
struct Reply {
    status: u16,
    headers: Vec<(String, String)>,
    chunks: Vec<Bytes>,
    length: u64,
}

impl Reply {
    fn new(status: u16) -> Reply {
        Reply { status, headers: Vec::new(), chunks: Vec::new(), length: 0 }
    }

    fn header(mut self, name: &str, value: impl Into<String>) -> Reply {
        self.headers.push((name.to_string(), value.into()));
        self
    }

    fn chunks(mut self, chunks: Vec<Bytes>, length: u64) -> Reply {
        (self.chunks, self.length) = (chunks, length);
        self
    }

    fn xml(self, document: String) -> Reply {
        let length = document.len() as u64;
        self.header("content-type", "application/xml").chunks(vec![document.into()], length)
    }
}

fn bucket<'a>(state: &'a Buckets, req: &Req) -> Result<&'a Bucket, ApiError> {
    let name = req.bucket_name();
    state.get(name).ok_or_else(|| ApiError::no_such_bucket(name))
}

fn bucket_mut<'a>(state: &'a mut Buckets, req: &Req) -> Result<&'a mut Bucket, ApiError> {
    let name = req.bucket_name();
    state.get_mut(name).ok_or_else(|| ApiError::no_such_bucket(name))
}

/// Returns the name of a request's operation. Counters and fault rules use the same names.
fn operation(req: &Req) -> &'static str {
    let copies = req.vendor_header("copy-source").is_some();
    let (bucket, key) = (req.bucket.is_some(), !req.key.is_empty());
    match req.method.as_str() {
        "GET" if !bucket => "list_buckets",
        "GET" if !key && req.has("uploads") => "list_uploads",
        "GET" if !key && req.has("bucketInfo") => "bucket_info",
        "GET" if !key && req.has("location") => "location",
        "GET" if !key && req.has("stat") => "stat",
        "GET" if !key && req.has("acl") => "acl",
        "GET" if !key && req.has("versioning") => "versioning",
        "GET" if !key => "list",
        "GET" | "PUT" | "DELETE" if key && req.has("tagging") => "tagging",
        "GET" if req.has("uploadId") => "list_parts",
        "GET" if req.has("symlink") => "get_symlink",
        "GET" => "get",
        "HEAD" if !key => "head_bucket",
        "HEAD" if req.has("objectMeta") => "object_meta",
        "HEAD" => "head",
        "PUT" if !key && req.has("acl") => "acl",
        "PUT" if !key => "create_bucket",
        "PUT" if req.has("uploadId") && copies => "part_copy",
        "PUT" if req.has("uploadId") => "part",
        "PUT" if req.has("symlink") => "put_symlink",
        "PUT" if copies => "copy",
        "PUT" => "put",
        "POST" if !key && req.has("delete") => "delete_many",
        "POST" if key && req.has("uploads") => "initiate",
        "POST" if key && req.has("uploadId") => "complete",
        "POST" if key && req.has("append") => "append",
        "POST" if key && req.has("x-oss-rename") => "rename",
        "DELETE" if !key => "delete_bucket",
        "DELETE" if req.has("uploadId") => "abort",
        "DELETE" => "delete",
        _ => "unknown",
    }
}

/// Checks that the caller may run the operation. Read-only identities cannot write, and anonymous
/// callers are limited by the bucket's ACL.
fn authorize(op: &str, req: &Req, access: &Access, state: &Buckets) -> Result<(), ApiError> {
    let reads = matches!(op, "get" | "head" | "list" | "head_bucket" | "object_meta" | "get_symlink");
    let acl = req.bucket.as_ref().and_then(|b| state.get(b)).map_or("private", |b| b.acl.as_str());
    let denied = || ApiError::access_denied("You have no right to access this object because of bucket acl.");
    match &access.identity {
        Some(identity) if identity.list_only && !req.key.is_empty() => Err(denied()),
        Some(identity) if identity.read_only && !reads && req.method != "GET" => Err(denied()),
        Some(_) => Ok(()),
        None if acl == "public-read-write" || (acl == "public-read" && reads) => Ok(()),
        None => Err(denied()),
    }
}

/// Runs the operation.
fn dispatch(op: &str, req: &Req, state: &mut Buckets, region: &str) -> HandlerResult {
    let oss_only = matches!(op, "append" | "put_symlink" | "get_symlink" | "object_meta" | "bucket_info" | "stat");
    if oss_only && req.dialect != Dialect::Oss {
        return Err(ApiError::new(501, "NotImplemented", "S3 does not offer this."));
    }
    if req.key.len() > 1024 {
        return Err(ApiError::new(400, "InvalidObjectName", "The key is longer than 1024 bytes."));
    }
    match op {
        "list_buckets" => bucket::list_buckets(req, state, region),
        "create_bucket" => bucket::create(req, state),
        "delete_bucket" => bucket::delete(req, state),
        "head_bucket" => bucket::head(req, state),
        "bucket_info" => bucket::info(req, state, region),
        "location" => bucket::location(req, state, region),
        "stat" => bucket::stat(req, state),
        "acl" => bucket::acl(req, state),
        "versioning" => bucket::versioning(req, state),
        "list" => bucket::list(req, state),
        "delete_many" => bucket::delete_many(req, state),
        "get" | "head" => object::get(req, state),
        "object_meta" => object::object_meta(req, state),
        "put" => object::put(req, state),
        "delete" => object::delete(req, state),
        "append" => object::append(req, state),
        "rename" => object::rename(req, state),
        "copy" => object::copy(req, state),
        "put_symlink" => object::put_symlink(req, state),
        "get_symlink" => object::get_symlink(req, state),
        "tagging" => object::tagging(req, state),
        "initiate" => multipart::initiate(req, state),
        "part" => multipart::part(req, state),
        "part_copy" => multipart::part_copy(req, state),
        "complete" => multipart::complete(req, state),
        "abort" => multipart::abort(req, state),
        "list_parts" => multipart::list_parts(req, state),
        "list_uploads" => multipart::list_uploads(req, state),
        _ => Err(ApiError::method_not_allowed()),
    }
}
