//! Parses the change notifications that OSS, S3, SNS and EventBridge post to `/events`, and turns
//! them into hints that make mounts revalidate their caches.
//!
//! One parser handles all senders. An *event* is any JSON object with `bucket.name` and
//! `object.key`. It may be nested anywhere, even inside a string that contains JSON, as SNS sends
//! it.
//!
//! Only some senders URL-encode keys, so each key is used both verbatim and decoded. A hint for a
//! key that does not exist is harmless.

use bytes::Bytes;
use efc_common::hint::{HINT_KEYS_MAX, Hint};
use efc_common::{Error, Kind, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum nesting depth, including JSON nested in strings.
const DEPTH_MAX: usize = 16;
/// The maximum length of an object key.
const KEY_BYTES_MAX: usize = 1024;
/// The maximum number of events read from one request.
pub(crate) const EVENTS_MAX: usize = 10_000;

/// A parsed request to `/events`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Notification {
    /// Objects have changed.
    Changes(Vec<Hint>),
    /// SNS needs a subscription to be confirmed by visiting this URL.
    Confirm(String),
}

/// Parses the body of a request.
///
/// # Errors
/// [`Kind::Invalid`] if the body is not JSON or contains no event.
pub(crate) fn read(body: &[u8]) -> Result<Notification> {
    let value: Value = serde_json::from_slice(body)
        .map_err(|e| Error::new(Kind::Invalid, format!("the request is not valid JSON: {e}")))?;
    if value.get("Type").and_then(Value::as_str) == Some("SubscriptionConfirmation")
        && let Some(url) = value.get("SubscribeURL").and_then(Value::as_str)
    {
        return Ok(Notification::Confirm(url.to_string()));
    }
    let mut found = ChangedKeys::default();
    found.visit(&value, 0);
    if found.events == 0 {
        return Err(Error::new(
            Kind::Invalid,
            "no event in the request: an event needs `bucket.name` and `object.key`",
        ));
    }
    let hints = found.keys.into_iter().flat_map(|(bucket, keys)| {
        let keys: Vec<Bytes> = keys.into_iter().collect();
        keys.chunks(HINT_KEYS_MAX)
            .map(|k| Hint { bucket: bucket.clone(), keys: k.to_vec(), renamed: None })
            .collect::<Vec<_>>()
    });
    Ok(Notification::Changes(hints.collect()))
}

/// Collects the changed keys of each bucket from a JSON document.
#[derive(Default)]
struct ChangedKeys {
    keys: BTreeMap<String, BTreeSet<Bytes>>,
    events: usize,
}

impl ChangedKeys {
    fn visit(&mut self, value: &Value, depth: usize) {
        if depth > DEPTH_MAX || self.events >= EVENTS_MAX {
            return;
        }
        match value {
            Value::Object(fields) => {
                let text = |at: &str, name: &str| fields.get(at)?.get(name)?.as_str();
                if let (Some(bucket), Some(key)) = (text("bucket", "name"), text("object", "key")) {
                    self.add(bucket, key);
                    return;
                }
                for v in fields.values() {
                    self.visit(v, depth + 1);
                }
            }
            Value::Array(all) => {
                for v in all {
                    self.visit(v, depth + 1);
                }
            }
            Value::String(text) if text.starts_with(['{', '[']) => {
                if let Ok(inner) = serde_json::from_str::<Value>(text) {
                    self.visit(&inner, depth + 1);
                }
            }
            _ => {}
        }
    }

    fn add(&mut self, bucket: &str, key: &str) {
        self.events += 1;
        let keys = self.keys.entry(bucket.to_string()).or_default();
        for key in [key.as_bytes().to_vec(), decoded(key)] {
            if !key.is_empty() && key.len() <= KEY_BYTES_MAX {
                keys.insert(key.into());
            }
        }
    }
}

/// Decodes `application/x-www-form-urlencoded`, which S3 uses for keys in events.
fn decoded(key: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len());
    let bytes = key.as_bytes();
    let mut at = 0;
    while at < bytes.len() {
        let hex = bytes.get(at + 1..at + 3).and_then(|h| std::str::from_utf8(h).ok());
        match (bytes[at], hex.and_then(|h| u8::from_str_radix(h, 16).ok())) {
            (b'%', Some(byte)) => {
                out.push(byte);
                at += 2;
            }
            (b'+', _) => out.push(b' '),
            (other, _) => out.push(other),
        }
        at += 1;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn keys(body: &str) -> Vec<(String, Vec<String>)> {
        match read(body.as_bytes()).expect("events") {
            Notification::Changes(hints) => {
                let text = |k: &Bytes| String::from_utf8_lossy(k).into_owned();
                hints.into_iter().map(|h| (h.bucket, h.keys.iter().map(text).collect())).collect()
            }
            Notification::Confirm(url) => panic!("expected changes, got a confirmation request: {url}"),
        }
    }

    fn one(bucket: &str, keys: &[&str]) -> Vec<(String, Vec<String>)> {
        vec![(bucket.into(), keys.iter().map(ToString::to_string).collect())]
    }

    #[test]
    fn the_formats_of_all_senders_are_parsed() {
        let s3 = r#"{"Records":[{"eventName":"ObjectCreated:Put","s3":{"bucket":{"name":"b","arn":"x"},"object":{"key":"a+b%2Fc.txt","size":3}}}]}"#;
        assert_eq!(keys(s3), one("b", &["a b/c.txt", "a+b%2Fc.txt"]));
        let sns = serde_json::json!({"Type": "Notification", "Message": s3}).to_string();
        assert_eq!(keys(&sns), keys(s3));
        let bridge = r#"{"source":"aws.s3","detail-type":"Object Deleted","detail":{"bucket":{"name":"b"},"object":{"key":"d/f"}}}"#;
        assert_eq!(keys(bridge), one("b", &["d/f"]));
        let oss = r#"{"events":[{"eventName":"ObjectCreated:PutObject","eventSource":"acs:oss","oss":{"bucket":{"name":"b"},"object":{"key":"x"}}},
            {"eventName":"ObjectRemoved:DeleteObject","oss":{"bucket":{"name":"b"},"object":{"key":"y"}}}]}"#;
        assert_eq!(keys(oss), one("b", &["x", "y"]));
        let cloud = r#"[{"type":"oss:ObjectCreated:PutObject","source":"acs.oss","data":{"oss":{"bucket":{"name":"b"},"object":{"key":"%"}}}}]"#;
        assert_eq!(keys(cloud), one("b", &["%"]));
        let confirm = r#"{"Type":"SubscriptionConfirmation","SubscribeURL":"https://sns/?x"}"#;
        assert_eq!(read(confirm.as_bytes()).expect("read"), Notification::Confirm("https://sns/?x".into()));
        for bad in ["", "x", "{}", "[]", r#"{"bucket":{"name":1},"object":{"key":"x"}}"#] {
            assert!(read(bad.as_bytes()).is_err_and(|e| e.is(Kind::Invalid)), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(body in "\\PC{0,200}", key in "\\PC{0,40}") {
            let _ = read(body.as_bytes());
            let event = serde_json::json!({"bucket": {"name": "b"}, "object": {"key": key}}).to_string();
            prop_assert!(read(event.as_bytes()).is_ok());
        }
    }

    #[test]
    fn fuzz_events() {
        let s3 = r#"{"Records":[{"s3":{"bucket":{"name":"b"},"object":{"key":"a+b%2Fc"}}}]}"#;
        let sns = serde_json::json!({"Type": "Notification", "Message": s3}).to_string();
        let confirmation = r#"{"Type":"SubscriptionConfirmation","SubscribeURL":"u"}"#;
        efc_samples::fuzz(&[s3, &sns, confirmation], |bytes| _ = read(bytes));
    }
}
