//! WebHDFS (hadoop.apache.org/docs/stable/hadoop-project-dist/hadoop-hdfs/WebHDFS.html).
//!
//! The first name of a path is a bucket. A client proves its key with Basic authentication, or with
//! the bearer token `KEY_ID:SECRET`. Hadoop's OAuth2 client gets that token from [`TOKEN_PATH`].

use crate::body::{BodyReader, pieces};
use crate::buckets::{Gateway, Requester, ServedBucket};
use crate::files::path::{Names, is_public, join, parse, unlistable};
use crate::files::{ClientId, Expected, Status, is_no_file};
use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use efc_backend::tree::{Change, RenameMode, SetTime};
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Starts the path of every request.
pub(crate) const PREFIX: &str = "/webhdfs/";
const TOKEN_PATH: &str = "/webhdfs/token";
const TOKEN_REQUEST_BYTES_MAX: usize = 4096;
/// Hadoop splits its work by this size.
const BLOCK_BYTES: u64 = 128 << 20;
const CONCURRENT_LOOKUPS: usize = 32;

fn invalid(text: impl Into<String>) -> Error {
    Error::new(Kind::Invalid, text)
}

/// Returns the exception that Hadoop's client throws for an error.
fn exception(e: &Error) -> Response {
    let (status, class) = match e.kind() {
        Kind::NotFound => (StatusCode::NOT_FOUND, "java.io.FileNotFoundException"),
        Kind::Invalid | Kind::NameTooLong => (StatusCode::BAD_REQUEST, "java.lang.IllegalArgumentException"),
        Kind::Unsupported => (StatusCode::BAD_REQUEST, "java.lang.UnsupportedOperationException"),
        Kind::PermissionDenied | Kind::NotPermitted => {
            (StatusCode::FORBIDDEN, "org.apache.hadoop.security.AccessControlException")
        }
        Kind::AlreadyExists | Kind::Conflict | Kind::IsADirectory => {
            (StatusCode::FORBIDDEN, "org.apache.hadoop.fs.FileAlreadyExistsException")
        }
        Kind::NotADirectory => (StatusCode::FORBIDDEN, "org.apache.hadoop.fs.ParentNotDirectoryException"),
        Kind::NotEmpty => (StatusCode::FORBIDDEN, "org.apache.hadoop.fs.PathIsNotEmptyDirectoryException"),
        _ => (StatusCode::FORBIDDEN, "java.io.IOException"),
    };
    // HdfsCLI knows a missing path only by Hadoop's words.
    let message = if e.is(Kind::NotFound) { format!("File does not exist: {e}") } else { e.to_string() };
    let exception = json!({ "exception": class.rsplit('.').next(), "javaClassName": class, "message": message });
    (status, Json(json!({ "RemoteException": exception }))).into_response()
}

fn millis(time: Time) -> i64 {
    time.secs.saturating_mul(1000).saturating_add((time.nanos / 1_000_000).into())
}

fn file_status(name: &str, Status { is_dir, attr, .. }: &Status) -> Value {
    json!({
        "pathSuffix": name,
        "type": if *is_dir { "DIRECTORY" } else { "FILE" },
        "length": if *is_dir { 0 } else { attr.size },
        "owner": attr.uid.to_string(),
        "group": attr.gid.to_string(),
        "permission": format!("{:o}", attr.mode & 0o1777),
        "accessTime": millis(attr.atime),
        "modificationTime": millis(attr.mtime),
        "blockSize": if *is_dir { 0 } else { BLOCK_BYTES },
        "replication": u8::from(!is_dir),
    })
}

/// Answers with whether something was done. Hadoop expects `false` for these errors.
fn boolean(outcome: Result<()>) -> Result<Response> {
    match outcome {
        Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::AlreadyExists | Kind::NotADirectory) => Err(e),
        outcome => Ok(Json(json!({ "boolean": outcome.is_ok() })).into_response()),
    }
}

/// One request, for a path in a bucket.
struct HdfsCall {
    head: Parts,
    /// By their names in lower case.
    parameters: HashMap<String, String>,
    bucket: Arc<ServedBucket>,
    path: Vec<String>,
    by: ClientId,
    is_tls: bool,
}

pub(crate) async fn answer(gateway: &Gateway, request: Request, is_tls: bool) -> Response {
    let path = request.uri().path().to_string();
    let answer = if path == TOKEN_PATH {
        token(gateway, request.into_body()).await
    } else {
        dispatch(gateway, request, is_tls).await
    };
    answer.unwrap_or_else(|e| exception(&e.with("path", path)))
}

/// Implements the grant for client credentials (RFC 6749, section 4.4).
async fn token(gateway: &Gateway, body: Body) -> Result<Response> {
    let form = BodyReader::new(pieces(body.into_data_stream())).take(TOKEN_REQUEST_BYTES_MAX).await?;
    let form: HashMap<String, String> = serde_urlencoded::from_bytes(&form).unwrap_or_default();
    let key =
        form.get("client_id").zip(form.get("client_secret")).filter(|(id, secret)| gateway.keys.is_valid(id, secret));
    let (id, secret) =
        key.ok_or_else(|| Error::new(Kind::PermissionDenied, "client_id and client_secret are not a valid key"))?;
    Ok(Json(json!({ "access_token": format!("{id}:{secret}"), "token_type": "Bearer", "expires_in": 86_400 }))
        .into_response())
}

/// Returns the `KEY_ID:SECRET` in an `Authorization` header.
fn presented_key(header: &HeaderValue) -> Option<String> {
    match header.to_str().ok()?.split_once(' ')? {
        ("Basic", encoded) => String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok(),
        (_, token) => Some(token.into()),
    }
}

fn requester(gateway: &Gateway, head: &Parts) -> Result<Requester> {
    let key = head.headers.get(AUTHORIZATION).and_then(presented_key).and_then(|key| {
        key.split_once(':').filter(|(id, secret)| gateway.keys.is_valid(id, secret)).map(|(id, _)| id.to_string())
    });
    if key.is_none() && gateway.keys.are_required() {
        return Err(Error::new(
            Kind::PermissionDenied,
            "the request needs a valid key, through OAuth2 or Basic authentication",
        ));
    }
    Ok(Requester {
        key,
        address: head.extensions.get::<SocketAddr>().map_or(Ipv4Addr::UNSPECIFIED.into(), SocketAddr::ip),
    })
}

/// Returns the names in a request's path, and its parameters by their names in lower case.
fn parse_uri(uri: &Uri) -> Result<(Vec<String>, HashMap<String, String>)> {
    let parameters: Vec<(String, String)> =
        serde_urlencoded::from_str(uri.query().unwrap_or_default()).unwrap_or_default();
    let parameters = HashMap::from_iter(parameters.into_iter().map(|(name, value)| (name.to_ascii_lowercase(), value)));
    let path = uri.path().strip_prefix("/webhdfs/v1").ok_or_else(|| invalid("a path must start with /webhdfs/v1"))?;
    let path = percent_decode_str(path).decode_utf8().map_err(|_| invalid("a path must be UTF-8"))?;
    Ok((parse(path.trim_start_matches('/'))?, parameters))
}

async fn dispatch(gateway: &Gateway, request: Request, is_tls: bool) -> Result<Response> {
    let (head, body) = request.into_parts();
    let who = requester(gateway, &head)?;
    let (path, parameters) = parse_uri(&head.uri)?;
    let operation = parameters.get("op").map(|op| op.to_ascii_uppercase()).unwrap_or_default();
    let top = |name: &str| file_status(name, &Status::of_virtual_dir());
    let (name, path) = match (operation.as_str(), path.split_first()) {
        ("GETHOMEDIRECTORY", _) => return Ok(Json(json!({ "Path": "/" })).into_response()),
        (_, Some((name, path))) => (name, path.into()),
        ("GETFILESTATUS", None) => return Ok(Json(json!({ "FileStatus": top("") })).into_response()),
        ("LISTSTATUS", None) => {
            let all = Vec::from_iter(gateway.buckets(&who).await?.keys().map(|name| top(name)));
            return Ok(Json(json!({ "FileStatuses": { "FileStatus": all } })).into_response());
        }
        _ => return Err(invalid("a path must start with the name of a dataset")),
    };
    let (bucket, by) = gateway.bucket(&who, name, head.method != Method::GET).await?;
    let call = HdfsCall { head, parameters, bucket, path, by, is_tls };
    match call.head.method {
        Method::GET => call.read(&operation).await.map_err(|e| match e.kind() {
            Kind::NotADirectory | Kind::IsADirectory => Error::new(Kind::NotFound, "no such file").caused_by(e),
            _ => e,
        }),
        _ => call.change(&operation, body).await,
    }
}

impl HdfsCall {
    fn flag(&self, name: &str) -> bool {
        self.parameters.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn number(&self, name: &str, radix: u32) -> Result<Option<u64>> {
        let text = self.parameters.get(name).filter(|text| *text != "-1");
        text.map(|text| {
            u64::from_str_radix(text, radix).map_err(|_| invalid(format!("{name}={text} is not a valid number")))
        })
        .transpose()
    }

    /// Returns the parameter `permission`, which cannot make a program set-id.
    fn mode(&self) -> Result<Option<u32>> {
        Ok(self.number("permission", 8)?.map(|mode| (mode & 0o1777) as u32))
    }

    /// Sends a client that is about to move data back to this gateway.
    fn redirect(&self) -> Response {
        let host = self.head.headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let uri = &self.head.uri;
        let query =
            Vec::from_iter(uri.query().unwrap_or_default().split('&').filter(|pair| !pair.starts_with("noredirect=")));
        let location =
            format!("http{}://{host}{}?{}&data=true", if self.is_tls { "s" } else { "" }, uri.path(), query.join("&"));
        match self.flag("noredirect") {
            true => Json(json!({ "Location": location })).into_response(),
            false => (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, location)]).into_response(),
        }
    }

    /// Returns the name and the status of each file and directory in `dir`.
    async fn entries(&self, dir: &Names) -> Result<Vec<(String, Status)>> {
        let describe = |name: String| async move {
            let name = name.trim_end_matches('/').to_string();
            if !is_public(&name) {
                return Err(unlistable(&name));
            }
            match self.bucket.status(&join(dir, &[&name])).await {
                Err(e) if is_no_file(&e) => Ok(None),
                status => status.map(|status| Some((name, status))),
            }
        };
        let names = self.bucket.list(dir, false).await?;
        // A link to a directory could lead a recursive listing in a circle.
        let dirs = std::collections::HashSet::<String>::from_iter(
            names.iter().filter_map(|name| Some(name.strip_suffix('/')?.into())),
        );
        let all: Vec<_> = stream::iter(names).map(describe).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
        let mut all =
            Vec::from_iter(all.into_iter().flatten().filter(|(name, status)| status.is_dir == dirs.contains(name)));
        all.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(all)
    }

    async fn summary(&self, top: Status) -> Result<Value> {
        let mut todo = vec![(self.path.clone(), top)];
        let [mut dirs, mut files, mut bytes] = [0u64; 3];
        while let Some((path, status)) = todo.pop() {
            if status.is_dir {
                dirs += 1;
                todo.extend(
                    self.entries(&path).await?.into_iter().map(|(name, status)| (join(&path, &[&name]), status)),
                );
            } else {
                files += 1;
                bytes += status.attr.size;
            }
        }
        Ok(
            json!({ "directoryCount": dirs, "fileCount": files, "length": bytes, "spaceConsumed": bytes, "quota": -1, "spaceQuota": -1 }),
        )
    }

    async fn read(&self, operation: &str) -> Result<Response> {
        let offset = self.number("offset", 10)?.unwrap_or(0);
        let length = self.number("length", 10)?.unwrap_or(u64::MAX);
        let within =
            |status: &Status| offset.min(status.attr.size)..offset.saturating_add(length).min(status.attr.size);
        if operation == "OPEN" && !self.flag("noredirect") {
            let (tree, path) = self.bucket.tree(&self.path)?;
            let content = tree.read(path, self.by, &within).await?;
            let range = within(&content.status);
            let headers = [
                (CONTENT_TYPE, "application/octet-stream".into()),
                (CONTENT_LENGTH, (range.end - range.start).to_string()),
            ];
            return Ok((headers, Body::from_stream(content.bytes)).into_response());
        }
        let status = self.bucket.status(&self.path).await?;
        let answer = match operation {
            "OPEN" => return Ok(self.redirect()),
            "GETFILESTATUS" => json!({ "FileStatus": file_status("", &status) }),
            "GETCONTENTSUMMARY" => json!({ "ContentSummary": self.summary(status).await? }),
            "LISTSTATUS" | "LISTSTATUS_BATCH" => {
                let mut all =
                    if status.is_dir { self.entries(&self.path).await? } else { vec![(String::new(), status)] };
                all.retain(|(name, _)| self.parameters.get("startafter").is_none_or(|after| name > after));
                let all = json!({ "FileStatuses": { "FileStatus": Vec::from_iter(all.iter().map(|(name, status)| file_status(name, status))) } });
                if operation == "LISTSTATUS" {
                    all
                } else {
                    json!({ "DirectoryListing": { "partialListing": all, "remainingEntries": 0 } })
                }
            }
            "GETFILEBLOCKLOCATIONS" => {
                // Schedulers take `localhost` for no place in particular.
                let whole = json!({ "offset": 0, "length": status.attr.size, "corrupt": false, "hosts": ["localhost"], "names": ["localhost:0"], "cachedHosts": [], "topologyPaths": [], "storageTypes": [] });
                json!({ "BlockLocations": { "BlockLocation": Vec::from_iter((!within(&status).is_empty()).then_some(whole)) } })
            }
            _ => return Err(Error::new(Kind::Unsupported, format!("GET with op={operation} is not supported"))),
        };
        Ok(Json(answer).into_response())
    }

    async fn rename(&self) -> Result<Response> {
        let wanted = self.parameters.get("destination").and_then(|path| path.strip_prefix('/'));
        let wanted = parse(wanted.ok_or_else(|| invalid("destination must be an absolute path"))?)?;
        let (tree, from) = self.bucket.tree(&self.path)?;
        let elsewhere = || Error::new(Kind::CrossDevice, "a rename must stay within one source");
        let to = wanted
            .strip_prefix(std::slice::from_ref(&self.bucket.name))
            .and_then(|to| to.strip_prefix(&tree.at[..]))
            .ok_or_else(elsewhere)?;
        if let Some(options) = self.parameters.get("renameoptions").filter(|options| !options.is_empty()) {
            let mode = if options.to_ascii_uppercase().contains("OVERWRITE") {
                RenameMode::Replace
            } else {
                RenameMode::NoReplace
            };
            return tree.rename(from, to, mode).await.map(|()| StatusCode::OK.into_response());
        }
        // As with `mv`, a directory takes the file in.
        let to = match (tree.status(to).await, from.last()) {
            (Ok(status), Some(name)) if status.is_dir && from != to => join(to, &[name]),
            _ => to.into(),
        };
        boolean(tree.rename(from, &to, RenameMode::NoReplace).await)
    }

    async fn change(&self, operation: &str, body: Body) -> Result<Response> {
        if operation == "MKDIRS" && self.bucket.status(&self.path).await.is_ok_and(|status| status.is_dir) {
            return boolean(Ok(()));
        }
        let (tree, path) = self.bucket.tree(&self.path)?;
        let done = |()| StatusCode::OK.into_response();
        let time = |name| {
            Ok::<_, Error>(
                self.number(name, 10)?
                    .map(|ms| SetTime::At(Time { secs: (ms / 1000) as i64, nanos: (ms % 1000) as u32 * 1_000_000 })),
            )
        };
        match (self.head.method.as_str(), operation) {
            ("PUT", "CREATE") if !self.flag("data") => match tree.status(path).await {
                Ok(status) if status.is_dir || !self.flag("overwrite") => {
                    Err(Error::new(Kind::AlreadyExists, "the path exists"))
                }
                Err(e) if !e.is(Kind::NotFound) => Err(e),
                _ => Ok(self.redirect()),
            },
            ("PUT", "CREATE") => {
                let mut draft = tree.draft(path, self.mode()?, self.by).await?;
                draft.write(pieces(body.into_data_stream())).await?;
                let expected = if self.flag("overwrite") { Expected::Anything } else { Expected::Nothing };
                draft.publish(path, &expected, true).await.map(|_| StatusCode::CREATED.into_response())
            }
            ("POST", "APPEND") if !self.flag("data") => tree.status(path).await.map(|_| self.redirect()),
            ("POST", "APPEND") => tree.append(path, pieces(body.into_data_stream()), self.by).await.map(done),
            ("PUT", "MKDIRS") => {
                tree.make_dirs(path, self.mode()?.unwrap_or(0o755)).await.and_then(|()| boolean(Ok(())))
            }
            ("PUT", "RENAME") => self.rename().await,
            ("PUT", "SETPERMISSION") => {
                tree.change(path, Change { mode: self.mode()?, ..Change::default() }).await.map(done)
            }
            ("PUT", "SETTIMES") => tree
                .change(
                    path,
                    Change { mtime: time("modificationtime")?, atime: time("accesstime")?, ..Change::default() },
                )
                .await
                .map(done),
            ("PUT", "SETREPLICATION") => boolean(tree.status(path).await.map(drop)),
            ("DELETE", "DELETE") if self.flag("recursive") => boolean(tree.remove_all(path).await),
            ("DELETE", "DELETE") => match tree.remove_file(path).await {
                Err(e) if e.is(Kind::IsADirectory) => boolean(tree.remove_dir(path).await),
                removed => boolean(removed),
            },
            (method, _) => Err(Error::new(Kind::Unsupported, format!("{method} with op={operation} is not supported"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_webhdfs() {
        efc_samples::fuzz(&["/webhdfs/v1/b/%2e%2ea/c%2Fd?OP=OPEN&offset=1&user.name=%FF", "Basic azE6cw=="], |bytes| {
            _ = HeaderValue::from_bytes(bytes).as_ref().map(presented_key);
            let (path, _) = Uri::try_from(bytes).ok().and_then(|uri| parse_uri(&uri).ok()).unwrap_or_default();
            assert!(path.iter().all(|name| !["", ".", ".."].contains(&&**name) && !name.contains(['/', '\0'])));
        });
    }
}
