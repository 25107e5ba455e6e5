//! Parses an HTTP request into its bucket, key, query, headers and body.

use super::error::ApiError;
use super::{Dialect, Reply};
use axum::http::request::Parts;
use bytes::{Bytes, BytesMut};
use percent_encoding::percent_decode_str;
use std::net::IpAddr;

/// A parsed request with its complete body.
#[derive(Debug)]
pub(super) struct Req {
    /// The API, which determines the prefix of vendor-specific headers.
    pub(super) dialect: Dialect,
    /// The HTTP method.
    pub(super) method: String,
    /// The `Host` header.
    pub(super) host: String,
    /// The path as sent.
    pub(super) raw_path: String,
    /// The bucket, if the request names one.
    pub(super) bucket: Option<String>,
    /// The decoded key, which is empty if the request names none.
    pub(super) key: Vec<u8>,
    /// The decoded query parameters, in their original order.
    pub(super) query: Vec<(Vec<u8>, Vec<u8>)>,
    /// The headers, with lower-case names.
    pub(super) headers: Vec<(String, String)>,
    /// The body.
    pub(super) body: Bytes,
}

impl Req {
    /// Parses a request in path style or virtual-host style.
    ///
    /// `domain` is the server's own host name, and `BUCKET.domain` always addresses a bucket. A
    /// proxy or `/etc/hosts` may also route other domains here. For those, a `BUCKET.` prefix is
    /// treated as a bucket name only if that bucket exists or is being created.
    pub(super) fn new(
        dialect: Dialect,
        domain: &str,
        parts: &Parts,
        body: Bytes,
        is_bucket: impl Fn(&str) -> bool,
    ) -> Req {
        let headers: Vec<(String, String)> = parts
            .headers
            .iter()
            .map(|(n, v)| (n.as_str().to_string(), String::from_utf8_lossy(v.as_bytes()).into_owned()))
            .collect();
        let host = headers.iter().find(|(n, _)| n == "host").map(|(_, v)| v.clone()).unwrap_or_default();
        let raw_path = parts.uri.path().to_string();
        let in_path: Vec<u8> = percent_decode_str(raw_path.strip_prefix('/').unwrap_or(&raw_path)).collect();
        let creates_bucket = parts.method == "PUT" && in_path.is_empty();
        let (bucket, key) = match bucket_of_host(&host, domain, |name| creates_bucket || is_bucket(name)) {
            Some(bucket) => (Some(bucket), in_path),
            None => {
                let (bucket, key) = match in_path.iter().position(|b| *b == b'/') {
                    Some(at) => (in_path[..at].to_vec(), in_path[at + 1..].to_vec()),
                    None => (in_path, Vec::new()),
                };
                let bucket = String::from_utf8_lossy(&bucket).into_owned();
                (Some(bucket).filter(|b| !b.is_empty()), key)
            }
        };
        let query = parts.uri.query().unwrap_or("").split('&').filter(|p| !p.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode_query(name), decode_query(value))
        });
        let method = parts.method.as_str().to_string();
        Req { dialect, method, host, bucket, key, query: query.collect(), headers, raw_path, body }
    }

    /// Returns a header's value.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// Returns the value of the vendor-specific header `x-oss-NAME` or `x-amz-NAME`.
    pub(super) fn vendor_header(&self, name: &str) -> Option<&str> {
        self.header(&self.dialect.header(name))
    }

    /// Returns a query parameter as bytes.
    pub(super) fn param_bytes(&self, name: &str) -> Option<&[u8]> {
        self.query.iter().find(|(n, _)| n == name.as_bytes()).map(|(_, v)| v.as_slice())
    }

    /// Returns a query parameter as text.
    pub(super) fn param(&self, name: &str) -> Option<&str> {
        self.param_bytes(name).and_then(|v| std::str::from_utf8(v).ok())
    }

    /// Returns whether a query parameter is present.
    pub(super) fn has(&self, name: &str) -> bool {
        self.param_bytes(name).is_some()
    }

    /// Returns the bucket's name, or an empty string if the request names none.
    pub(super) fn bucket_name(&self) -> &str {
        self.bucket.as_deref().unwrap_or("")
    }

    /// Returns a numeric query parameter.
    ///
    /// # Errors
    /// Fails with `InvalidArgument` if the value is not a number.
    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        self.param(name)
            .map(|v| v.parse().map_err(|_| ApiError::invalid_argument(format!("{name} must be a number"))))
            .transpose()
    }

    /// Decodes an `aws-chunked` body. Chunk signatures and trailing checksums are discarded
    /// unchecked.
    ///
    /// # Errors
    /// Fails with `IncompleteBody` if the framing is invalid.
    pub(super) fn unchunk(&mut self) -> Result<(), ApiError> {
        let broken = || ApiError::new(400, "IncompleteBody", "The aws-chunked body is broken.");
        let mut rest = self.body.clone();
        let mut out = BytesMut::new();
        loop {
            let end = rest.windows(2).position(|w| w == b"\r\n").ok_or_else(broken)?;
            let line = std::str::from_utf8(&rest[..end]).map_err(|_| broken())?;
            let size = line.split(';').next().and_then(|s| usize::from_str_radix(s, 16).ok()).ok_or_else(broken)?;
            let _ = rest.split_to(end + 2);
            if size == 0 {
                self.body = out.freeze();
                return Ok(());
            }
            if rest.len() < size + 2 {
                return Err(broken());
            }
            out.extend_from_slice(&rest.split_to(size));
            let _ = rest.split_to(2);
        }
    }
}

/// Decodes a query component. As in HTML forms, `+` stands for a space.
fn decode_query(text: &str) -> Vec<u8> {
    percent_decode_str(&text.replace('+', " ")).collect()
}

fn bucket_of_host(host: &str, domain: &str, is_bucket: impl Fn(&str) -> bool) -> Option<String> {
    let name = host.rsplit_once(':').map_or(host, |(name, port)| if port.contains(']') { host } else { name });
    if name.parse::<IpAddr>().is_ok() {
        return None;
    }
    let bucket = match name.strip_suffix(domain) {
        Some(before) => before.strip_suffix('.')?,
        None => name.match_indices('.').map(|(at, _)| &name[..at]).find(|start| is_bucket(start))?,
    };
    Some(bucket.to_string()).filter(|b| !b.is_empty())
}

/// The result of a request handler.
pub(super) type HandlerResult = Result<Reply, ApiError>;

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::Request;

    fn req(uri: &str, host: &str) -> Req {
        let (parts, ()) = Request::builder().uri(uri).header("Host", host).body(()).unwrap().into_parts();
        Req::new(Dialect::Oss, "oss.test", &parts, Bytes::new(), |name| name == "bkt")
    }

    #[test]
    fn path_style_and_virtual_host_style_name_the_same_object() {
        let path = req("/bkt/a%20b//c?acl&x=1%2B2+3", "127.0.0.1:80");
        let host = req("/a%20b//c", "bkt.oss.test:80");
        let other = req("/a%20b//c", "bkt.oss-cn-x.aliyuncs.com");
        for r in [&path, &host, &other] {
            assert_eq!((r.bucket_name(), r.key.as_slice()), ("bkt", b"a b//c".as_slice()));
        }
        assert!(path.has("acl") && path.param("x") == Some("1+2 3"));
        assert_eq!(req("/", "oss.test").bucket, None);
        for host in ["oss.test", "oss-cn-x.aliyuncs.com", "localhost:80"] {
            assert_eq!(req("/bkt", host).bucket.as_deref(), Some("bkt"), "{host}");
        }
        assert_eq!(req("/bkt/", "[::1]:80").bucket.as_deref(), Some("bkt"));
    }

    #[test]
    fn aws_chunked_bodies_are_decoded() {
        let mut r = req("/b/k", "h");
        r.body = Bytes::from_static(b"3;chunk-signature=x\r\nabc\r\n2\r\nde\r\n0\r\nx-amz-checksum-crc32:AAAA\r\n\r\n");
        r.unchunk().unwrap();
        assert_eq!(&r.body[..], b"abcde");
        for bad in ["", "zz\r\nabc", "5\r\nabc\r\n"] {
            r.body = Bytes::copy_from_slice(bad.as_bytes());
            assert!(r.unchunk().is_err(), "{bad:?}");
        }
    }
}
