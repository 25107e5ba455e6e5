//! The error type used throughout EFC.
//!
//! An [`Error`] has a [`Kind`], a [`Retry`] verdict, a message, key-value context and an optional
//! cause. No code may branch on the message. If the kind is too coarse, add a [`Reason`].
//!
//! Only `fuse-client/src/fuse/errno.rs` maps a [`Kind`] to an errno, and only `proto/src/status.rs`
//! maps it to a wire code. Log an error where it is *handled*, not where it is propagated.

use crate::printable::Printable;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The context keys whose values differ between two attempts that fail in the same way.
const INCIDENTAL: [&str; 3] = ["request_id", "attempts", "elapsed"];

/// A result whose error type is [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// The category of an error, for callers to branch on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Kind {
    /// The object, file, dataset, worker or other resource does not exist.
    NotFound,
    /// The resource already exists or is in use.
    AlreadyExists,
    /// A directory was needed and something else was found.
    NotADirectory,
    /// A directory was found where it is not allowed.
    IsADirectory,
    /// The origin or a peer rejected our credentials or denied access.
    PermissionDenied,
    /// The content has changed and no longer matches the requested version.
    Stale,
    /// The arguments or the configuration are wrong. The message explains how to fix them.
    Invalid,
    /// This origin, mount or peer does not support the operation.
    Unsupported,
    /// A deadline passed.
    Timeout,
    /// The peer or origin cannot be reached, or is overloaded.
    Unavailable,
    /// A budget is used up or a queue is full.
    Exhausted,
    /// Bytes failed a checksum or a format check.
    Corrupt,
    /// This master is not the leader. The context may name the leader.
    NotLeader,
    /// The caller was cancelled or the process is stopping.
    Cancelled,
    /// The origin is out of space (ENOSPC).
    NoSpace,
    /// The requested attribute does not exist (ENODATA).
    NoData,
    /// A name is longer than the system or the origin permits.
    NameTooLong,
    /// The resource is busy. For example, a mount point is in use or a dataset is mounted.
    Busy,
    /// The directory is not empty (ENOTEMPTY).
    NotEmpty,
    /// The operation is forbidden, or is reserved for the file's owner or root (EPERM).
    NotPermitted,
    /// The file would become larger than the origin permits (EFBIG).
    TooLarge,
    /// The extended attributes would become larger than the origin permits (E2BIG).
    ValueTooLarge,
    /// The origin permits no further hard link (EMLINK).
    TooManyLinks,
    /// Source and target are in different file systems (EXDEV).
    CrossDevice,
    /// The quota at the origin is used up (EDQUOT).
    NoQuota,
    /// A conditional write was rejected because of a concurrent change. Nothing was overwritten.
    Conflict,
    /// Waiting for this lock would cause a deadlock (EDEADLK).
    Deadlock,
    /// The masters have ended the caller's session, and other sessions may now hold its leases.
    Fenced,
    /// A value is larger than the buffer or the origin permits (ERANGE, E2BIG).
    OutOfRange,
    /// Anything else: an I/O error or a broken invariant.
    Io,
}

impl Kind {
    /// Returns the lower-case name used in logs, metric labels and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Kind::NotFound => "not_found",
            Kind::AlreadyExists => "already_exists",
            Kind::NotADirectory => "not_a_directory",
            Kind::IsADirectory => "is_a_directory",
            Kind::PermissionDenied => "permission_denied",
            Kind::Stale => "stale",
            Kind::Invalid => "invalid",
            Kind::Unsupported => "unsupported",
            Kind::Timeout => "timeout",
            Kind::Unavailable => "unavailable",
            Kind::Exhausted => "exhausted",
            Kind::Corrupt => "corrupt",
            Kind::NotLeader => "not_leader",
            Kind::Cancelled => "cancelled",
            Kind::NoSpace => "no_space",
            Kind::NoData => "no_data",
            Kind::NameTooLong => "name_too_long",
            Kind::Busy => "busy",
            Kind::NotEmpty => "not_empty",
            Kind::NotPermitted => "not_permitted",
            Kind::TooLarge => "too_large",
            Kind::TooManyLinks => "too_many_links",
            Kind::CrossDevice => "cross_device",
            Kind::NoQuota => "no_quota",
            Kind::Conflict => "conflict",
            Kind::Deadlock => "deadlock",
            Kind::Fenced => "fenced",
            Kind::OutOfRange => "out_of_range",
            Kind::ValueTooLarge => "value_too_large",
            Kind::Io => "io",
        }
    }
}

impl Kind {
    /// Returns the exit code of a command that fails with this kind of error. `efc --help` lists
    /// the codes.
    pub fn exit_code(self) -> u8 {
        match self {
            Kind::Invalid => 2,
            Kind::NotFound | Kind::NotADirectory => 3,
            Kind::PermissionDenied => 4,
            Kind::Timeout | Kind::Unavailable => 5,
            Kind::Busy | Kind::AlreadyExists => 6,
            Kind::Unsupported => 7,
            _ => 1,
        }
    }
}

/// Whether a failed request is worth retrying.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Retry {
    /// A retry would fail in the same way.
    Never,
    /// The failure is transient, so retry after a delay.
    Later,
}

/// A stable code for a failure that some caller treats specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// No access key for an object store could be loaded.
    NoCredentials,
    /// An object is encrypted with a key that only its writer has.
    CustomerKey,
    /// A code from a newer version.
    #[serde(other)]
    Unknown,
}

/// What an error keeps, beside its text, when it is copied or sent to another process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gist {
    /// See [`Error::reason`].
    reason: Option<Reason>,
    /// See [`Error::summary`].
    summary: Option<String>,
}

/// An error with a kind, a retry verdict, a message, key-value context and an optional cause.
pub struct Error {
    inner: Box<ErrorDetails>,
}

struct ErrorDetails {
    kind: Kind,
    retry: Retry,
    retry_after: Option<Duration>,
    message: String,
    /// Its summary stands for `message` alone.
    gist: Gist,
    context: Vec<(&'static str, String)>,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// Creates an error with the default retry verdict for `kind`.
    ///
    /// The default is [`Retry::Later`] for timeouts, unavailable peers, exhausted budgets and
    /// leader changes. Otherwise it is [`Retry::Never`].
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        let retry = match kind {
            Kind::Timeout | Kind::Unavailable | Kind::Exhausted | Kind::NotLeader => Retry::Later,
            _ => Retry::Never,
        };
        let message = message.into();
        Error {
            inner: Box::new(ErrorDetails {
                kind,
                retry,
                retry_after: None,
                message,
                gist: Gist::default(),
                context: Vec::new(),
                source: None,
            }),
        }
    }

    /// Reconstructs another process's error from its exit code, text and [`Error::gist`].
    pub fn from_exit(code: u8, text: impl Into<String>, gist: Gist) -> Self {
        let kind = match code {
            2 => Kind::Invalid,
            3 => Kind::NotFound,
            4 => Kind::PermissionDenied,
            5 => Kind::Unavailable,
            6 => Kind::Busy,
            7 => Kind::Unsupported,
            _ => Kind::Io,
        };
        let mut error = Error::new(kind, text);
        error.inner.gist = gist;
        error
    }

    /// Sets the reason code.
    pub fn because(mut self, reason: Reason) -> Self {
        self.inner.gist.reason = Some(reason);
        self
    }

    /// Overrides the retry verdict.
    pub fn with_retry(mut self, retry: Retry) -> Self {
        self.inner.retry = retry;
        self
    }

    /// Records how long the server has asked its client to wait.
    pub fn with_retry_after(mut self, pause: Option<Duration>) -> Self {
        self.inner.retry_after = pause;
        self
    }

    /// Returns how long the server has asked its client to wait.
    pub fn retry_after(&self) -> Option<Duration> {
        self.inner.retry_after
    }

    /// Adds a `key=value` pair of context, such as a path, an endpoint or an attempt number.
    pub fn with(mut self, key: &'static str, value: impl fmt::Display) -> Self {
        self.inner.context.push((key, value.to_string()));
        self
    }

    /// Sets the underlying cause.
    pub fn caused_by(mut self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        self.inner.source = Some(source.into());
        self
    }

    /// Returns a copy for another task that waits for the same result. The copy keeps the kind, the
    /// retry verdict and the gist. The context and the causes become part of its message.
    pub fn share(&self) -> Self {
        let mut copy = Error::new(self.kind(), self.to_string()).with_retry(self.retry());
        copy.inner.gist = self.gist();
        copy.with_retry_after(self.retry_after())
    }

    /// Returns the reason code of this error or of one of its causes.
    pub fn reason(&self) -> Option<Reason> {
        self.inner.gist.reason.or_else(|| self.inner.source.as_ref()?.downcast_ref::<Error>()?.reason())
    }

    /// Returns the text without the details that differ between attempts, such as request ids.
    pub fn summary(&self) -> String {
        fmt::from_fn(|f| self.write(&mut Printable(f), true)).to_string()
    }

    /// Returns the reason code and the summary, for [`Error::from_exit`] in another process.
    pub fn gist(&self) -> Gist {
        Gist { reason: self.reason(), summary: Some(self.summary()) }
    }

    /// Returns the category of the error.
    pub fn kind(&self) -> Kind {
        self.inner.kind
    }

    /// Returns whether the request is worth retrying.
    pub fn retry(&self) -> Retry {
        self.inner.retry
    }

    /// Returns the message without its context and cause.
    pub fn message(&self) -> &str {
        &self.inner.message
    }

    /// Returns the context value for `key`, if there is one.
    pub fn context(&self, key: &str) -> Option<&str> {
        self.inner.context.iter().find(|(k, _)| *k == key).map(|(_, v)| v.as_str())
    }

    /// Returns whether the error is of the given kind.
    pub fn is(&self, kind: Kind) -> bool {
        self.inner.kind == kind
    }

    fn write(&self, f: &mut dyn fmt::Write, as_summary: bool) -> fmt::Result {
        let ErrorDetails { message, gist, context, source, .. } = &*self.inner;
        match &gist.summary {
            Some(summary) if as_summary => f.write_str(summary)?,
            _ => f.write_str(message)?,
        }
        let shown = context.iter().filter(|(key, _)| !(as_summary && INCIDENTAL.contains(key)));
        let shown: Vec<String> = shown.map(|(key, value)| format!("{key}={value}")).collect();
        if !shown.is_empty() {
            write!(f, " ({})", shown.join(", "))?;
        }
        let mut next = source.as_deref().map(|s| s as &dyn std::error::Error);
        while let Some(cause) = next {
            f.write_str(": ")?;
            if let Some(ours) = cause.downcast_ref::<Error>() {
                return ours.write(f, as_summary);
            }
            write!(f, "{cause}")?;
            next = cause.source();
        }
        Ok(())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(&mut Printable(f), false)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}: {self}", self.inner.kind.name(), self.inner.retry)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.inner.source.as_deref().map(|s| s as _)
    }
}

/// Maps a local I/O error to a kind. Some distinctions are lost: EDQUOT becomes [`Kind::NoSpace`],
/// and errors that are not listed here become [`Kind::Io`].
impl From<std::io::Error> for Error {
    fn from(e: std::io::Error) -> Self {
        use std::io::ErrorKind as K;
        let kind = match e.kind() {
            K::NotFound => Kind::NotFound,
            K::AlreadyExists => Kind::AlreadyExists,
            K::NotADirectory => Kind::NotADirectory,
            K::IsADirectory => Kind::IsADirectory,
            K::PermissionDenied => Kind::PermissionDenied,
            K::TimedOut => Kind::Timeout,
            K::StorageFull | K::QuotaExceeded => Kind::NoSpace,
            K::ConnectionRefused
            | K::ConnectionReset
            | K::ConnectionAborted
            | K::NotConnected
            | K::BrokenPipe
            | K::UnexpectedEof
            | K::HostUnreachable
            | K::NetworkUnreachable
            | K::NetworkDown => Kind::Unavailable,
            K::InvalidFilename => Kind::NameTooLong,
            K::InvalidInput => Kind::Invalid,
            K::InvalidData => Kind::Corrupt,
            K::Unsupported => Kind::Unsupported,
            K::StaleNetworkFileHandle => Kind::Stale,
            K::ResourceBusy => Kind::Busy,
            _ => Kind::Io,
        };
        Error::new(kind, e.to_string())
    }
}

/// Adds a message to an error while keeping its kind and retry verdict.
pub trait Context<T> {
    /// Returns a new error with `message`, whose cause is the original error.
    fn context(self, message: impl Into<String>) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, message: impl Into<String>) -> Result<T> {
        self.map_err(|e| {
            let below: Error = e.into();
            Error::new(below.kind(), message).with_retry(below.retry()).caused_by(below)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_names_message_context_and_cause() {
        let io = std::io::Error::new(std::io::ErrorKind::ConnectionRefused, "refused");
        let e = std::result::Result::<(), _>::Err(io).context("connect to worker").map_err(|e| e.with("addr", "h:1"));
        let e = e.expect_err("is an error");
        assert_eq!(e.to_string(), "connect to worker (addr=h:1): refused");
        assert_eq!((e.kind(), e.retry()), (Kind::Unavailable, Retry::Later));
        assert_eq!(e.context("addr"), Some("h:1"));
    }

    #[test]
    fn the_reason_and_the_summary_survive_a_copy_and_another_process() {
        let cause = Error::new(Kind::PermissionDenied, "denied").because(Reason::NoCredentials);
        let cause = cause.with("request_id", "A1").with("status", 403).with("attempts", 2).caused_by("why");
        let e = Error::new(Kind::PermissionDenied, "cannot mount").with("elapsed", "1.5s").caused_by(cause.share());
        let gist = serde_json::from_value(serde_json::json!(e.gist())).expect("a gist");
        let e = Error::from_exit(e.kind().exit_code(), e.to_string(), gist);
        assert_eq!((e.kind(), e.reason()), (Kind::PermissionDenied, Some(Reason::NoCredentials)));
        assert_eq!(e.summary(), "cannot mount: denied (status=403): why");
        assert_eq!(e.to_string(), "cannot mount (elapsed=1.5s): denied (request_id=A1, status=403, attempts=2): why");
        let newer: Gist = serde_json::from_str(r#"{"reason":"too_new"}"#).expect("a gist");
        assert_eq!(newer.reason, Some(Reason::Unknown));
    }

    #[test]
    fn verdict_follows_kind_and_can_be_overruled() {
        assert_eq!(Error::new(Kind::Timeout, "x").retry(), Retry::Later);
        assert_eq!(Error::new(Kind::Stale, "x").retry(), Retry::Never);
        assert_eq!(Error::new(Kind::Timeout, "x").with_retry(Retry::Never).retry(), Retry::Never);
    }
}
