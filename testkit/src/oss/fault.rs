//! Fault injection rules and request counters for the test object store.
//!
//! Tests in the same process use them through [`super::OssServer`]. Other processes use unsigned
//! HTTP requests:
//!
//! - `POST /-/fault` adds a [`Fault`] given as JSON, and `DELETE /-/fault` removes all of them.
//! - `GET /-/stats` returns the counters, and `POST /-/reset` resets them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A fault injection rule. It lets the first `skip` matching requests pass and applies its action
/// to the following ones, until `count` or `for_ms` is exhausted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// The operation to match, such as `get`, `head`, `list` or `put`. An empty string or `*`
    /// matches all.
    #[serde(default)]
    pub op: String,
    /// The prefix that a request's key must have.
    #[serde(default)]
    pub key_prefix: String,
    /// The number of matching requests to let through first.
    #[serde(default)]
    pub skip: u64,
    /// The number of requests to affect, or `None` for no limit.
    #[serde(default)]
    pub count: Option<u64>,
    /// How long the rule lasts after it is added, in milliseconds, or `None` for no limit.
    #[serde(default)]
    pub for_ms: Option<u64>,
    /// The fault to inject.
    #[serde(flatten)]
    pub action: Action,
}

/// A kind of injected fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    /// Returns an error instead of executing the request.
    Status {
        /// The HTTP status.
        status: u16,
        /// The store's error code. If empty, it is derived from the status.
        #[serde(default)]
        code: String,
    },
    /// Waits before executing the request.
    Latency {
        /// The delay in milliseconds.
        ms: u64,
    },
    /// Executes the request, but resets the connection (TCP RST) instead of responding.
    Drop,
    /// Sends part of the body and then resets the connection (TCP RST).
    Reset {
        /// The maximum number of body bytes to send.
        after_bytes: u64,
    },
    /// Sends less of the body than Content-Length promises and closes the connection normally.
    Truncate {
        /// The number of body bytes to send.
        after_bytes: u64,
    },
    /// Pauses in the middle of the body.
    Pause {
        /// The number of body bytes to send before the pause.
        after_bytes: u64,
        /// The length of the pause in milliseconds.
        ms: u64,
    },
    /// Flips all bits of one byte of the body.
    Corrupt {
        /// The byte's offset in the body.
        at_byte: u64,
    },
    /// Inverts every byte of the object before executing the request. The object also gets a new
    /// ETag and modification time.
    Mutate,
}

impl Fault {
    /// Creates a rule for every request of the operation `op`. `*` matches all operations.
    pub fn on(op: &str, action: Action) -> Fault {
        Fault { op: op.into(), key_prefix: String::new(), skip: 0, count: None, for_ms: None, action }
    }

    /// Restricts the rule to keys with the given prefix.
    pub fn keys(mut self, prefix: &str) -> Fault {
        self.key_prefix = prefix.into();
        self
    }

    /// Limits the rule to `count` requests.
    pub fn times(mut self, count: u64) -> Fault {
        self.count = Some(count);
        self
    }

    /// Lets the first `skip` matching requests pass.
    pub fn after(mut self, skip: u64) -> Fault {
        self.skip = skip;
        self
    }

    /// Makes the rule expire after `time`.
    pub fn lasting(mut self, time: Duration) -> Fault {
        self.for_ms = Some(time.as_millis() as u64);
        self
    }
}

/// The active rules, each with the time at which it was added and its number of matches so far.
#[derive(Debug, Default)]
pub(super) struct Faults {
    rules: Vec<(Fault, Instant, u64)>,
}

impl Faults {
    /// Adds a rule.
    pub(super) fn add(&mut self, fault: Fault) {
        self.rules.push((fault, Instant::now(), 0));
    }

    /// Removes all rules.
    pub(super) fn clear(&mut self) {
        self.rules.clear();
    }

    /// Returns the rules, including those that have expired since the last request.
    pub(super) fn list(&self) -> Vec<Fault> {
        self.rules.iter().map(|(f, _, _)| f.clone()).collect()
    }

    /// Returns the actions to apply to a request, in the order in which their rules were added.
    /// Removes exhausted rules.
    pub(super) fn take_actions(&mut self, op: &str, key: &[u8]) -> Vec<Action> {
        let mut actions = Vec::new();
        self.rules.retain_mut(|(fault, since, seen)| {
            if fault.for_ms.is_some_and(|ms| since.elapsed() > Duration::from_millis(ms)) {
                return false;
            }
            let fits = (fault.op.is_empty() || fault.op == "*" || fault.op == op)
                && key.starts_with(fault.key_prefix.as_bytes());
            if !fits {
                return true;
            }
            *seen += 1;
            if *seen > fault.skip {
                actions.push(fault.action.clone());
            }
            fault.count.is_none_or(|count| *seen < fault.skip.saturating_add(count))
        });
        actions
    }
}

/// The server's counters since startup or the last reset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// The number of requests per operation.
    pub requests: BTreeMap<String, u64>,
    /// The number of requests per signature scheme.
    pub signatures: BTreeMap<String, u64>,
    /// The number of error responses per error code.
    pub errors: BTreeMap<String, u64>,
    /// The number of object GETs with a `Range` header.
    pub range_gets: u64,
    /// The number of body bytes sent.
    pub bytes_out: u64,
    /// The number of body bytes received.
    pub bytes_in: u64,
    /// The number of requests that were affected by a fault.
    pub faults: u64,
    /// The peak number of concurrent requests.
    pub in_flight_max: u64,
}

impl Stats {
    /// Returns the number of requests for one operation.
    pub fn of(&self, op: &str) -> u64 {
        self.requests.get(op).copied().unwrap_or(0)
    }

    /// Returns the total number of requests.
    pub fn total(&self) -> u64 {
        self.requests.values().sum()
    }
}

/// Increments the named counter.
pub(super) fn bump(map: &mut BTreeMap<String, u64>, name: &str) {
    match map.get_mut(name) {
        Some(n) => *n += 1,
        None => {
            map.insert(name.to_string(), 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_honours_its_filters_skip_and_count() {
        let mut faults = Faults::default();
        faults.add(Fault::on("get", Action::Drop).keys("a/").after(1).times(2));
        assert!(faults.take_actions("put", b"a/x").is_empty());
        assert!(faults.take_actions("get", b"b/x").is_empty());
        let struck: Vec<usize> = (0..5).map(|_| faults.take_actions("get", b"a/x").len()).collect();
        assert_eq!(struck, [0, 1, 1, 0, 0]);
        assert!(faults.list().is_empty());
    }

    #[test]
    fn rules_are_parsed_from_json() {
        let f: Fault = serde_json::from_str(r#"{"op":"get","count":3,"action":"status","status":503}"#).unwrap();
        assert_eq!(f, Fault::on("get", Action::Status { status: 503, code: String::new() }).times(3));
        let f: Fault = serde_json::from_str(r#"{"action":"mutate"}"#).unwrap();
        assert_eq!(f, Fault { op: String::new(), ..Fault::on("*", Action::Mutate) });
        assert!(serde_json::from_str::<Fault>(r#"{"action":"explode"}"#).is_err());
    }
}
