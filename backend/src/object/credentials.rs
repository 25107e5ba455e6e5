//! Caches and refreshes the access keys of an object store.
//!
//! A source's [`SecretRef`] specifies where its keys come from, and `load` fetches them. `client`
//! calls this module before each request.
//!
//! Invariants:
//!
//! - The provider never changes, whatever fails.
//! - At most one refresh runs at a time, and all callers that need it share its result.
//! - Keys are refreshed before they expire.
//! - If a refresh fails, the old keys stay in use while they are valid.
//! - Secrets are never printed.
//!
//! Providers sometimes renew temporary keys late. An expired key, or one that the store no longer
//! recognizes, is therefore a transient error. Requests are retried until new keys arrive or the
//! deadline passes.

mod choose;
mod identity;
mod load;
mod token;

pub use identity::{AssumedRole, WebIdentity};
pub use token::BEARER;
pub(crate) use token::{NO_TOKEN, SAS, bearer, keys_with};

use super::environment;
use super::error::Label;
use efc_common::error::Reason;
use efc_common::source::{SecretRef, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result, Retry};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use load::Loader;
use parking_lot::{Mutex, RwLock};
use reqsign_core::{Env, OsEnv};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The timeout for one refresh.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// The minimum interval between checks of the secret files.
const DIR_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed refresh is retried. The old keys are used in the meantime.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// The minimum interval between refreshes caused by the store rejecting the keys.
const REFUSED_INTERVAL: Duration = Duration::from_secs(10);
/// Keys are refreshed when a fifth of their lifetime remains, but at most this long before they
/// expire.
const EARLY_MAX: Duration = Duration::from_secs(300);

/// A set of access keys and its expiry time.
#[derive(Debug)]
pub(crate) struct LoadedKeys {
    /// The keys to sign requests with.
    pub(crate) keys: StaticKeys,
    /// The expiry time, if the keys are temporary.
    expires: Option<SystemTime>,
    obtained: SystemTime,
    /// A fingerprint of the secret files at the time of reading, used to detect changes.
    stamp: Vec<u8>,
    is_accepted: AtomicBool,
}

impl LoadedKeys {
    fn new(keys: StaticKeys, expires: Option<SystemTime>) -> LoadedKeys {
        LoadedKeys {
            keys,
            expires,
            obtained: SystemTime::now(),
            stamp: Vec::new(),
            is_accepted: AtomicBool::new(false),
        }
    }

    fn wants_renewal(&self, now: SystemTime) -> bool {
        self.expires.is_some_and(|end| {
            let lifetime = end.duration_since(self.obtained).unwrap_or_default();
            now + EARLY_MAX.min(lifetime / 5) >= end
        })
    }

    fn is_valid(&self, now: SystemTime) -> bool {
        self.expires.is_none_or(|end| now < end)
    }
}

/// A refresh whose result all waiting callers share.
type SharedRefresh = Shared<BoxFuture<'static, std::result::Result<Arc<LoadedKeys>, Arc<Error>>>>;

#[derive(Default)]
struct RefreshState {
    current: Option<Arc<LoadedKeys>>,
    /// The refresh in flight.
    flight: Option<SharedRefresh>,
    /// No refresh starts before this time, unless the keys expire or are rejected.
    next_check: Option<Instant>,
    /// Whether the store has rejected the current keys.
    refused: bool,
    refused_at: Option<Instant>,
    /// Whether the store has ever accepted keys from this provider.
    has_worked: bool,
    /// Whether the last refresh has failed.
    is_failing: bool,
}

/// A handle to a backend's credentials, which can be replaced while the backend is in use.
#[derive(Clone)]
pub struct Signer {
    credentials: Arc<RwLock<Arc<Credentials>>>,
    label: Label,
}

impl Signer {
    pub(crate) fn new(credentials: Credentials) -> Signer {
        Signer { label: Label::new(credentials.label()), credentials: Arc::new(RwLock::new(Arc::new(credentials))) }
    }

    /// Returns the provider of the keys that requests are signed with.
    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        self.credentials.read().clone()
    }

    pub(crate) fn label(&self) -> Label {
        self.label.clone()
    }

    /// Describes where the keys come from, without any secret.
    pub fn identity(&self) -> String {
        self.credentials().identity().into()
    }

    /// Switches to the credentials of `other`. Requests in flight keep the old credentials.
    pub fn replace(&self, other: &Signer) {
        let credentials = other.credentials();
        self.label.replace(credentials.label());
        *self.credentials.write() = credentials;
    }

    /// Declares that the store has accepted these credentials before. If it rejects them now,
    /// requests wait for new keys instead of failing.
    pub fn assume_accepted(&self) {
        self.credentials().assume_accepted();
    }

    /// Returns the access keys to send to workers, or `None` if requests are not signed. A worker
    /// does not load credentials that a caller names.
    ///
    /// # Errors
    /// Fails if the keys cannot be loaded.
    pub async fn keys_to_send(&self) -> Result<Option<StaticKeys>> {
        self.credentials().keys_to_send().await
    }
}

/// The provider of access keys for one source.
pub(crate) struct Credentials {
    source: KeySource,
    label: String,
}

enum KeySource {
    Anonymous,
    Fixed(Arc<LoadedKeys>),
    Renewed { loader: Arc<Loader>, state: Mutex<RefreshState> },
}

impl Credentials {
    /// Creates the provider that `spec` specifies. `keys` are the literal keys passed with the
    /// source. This may read the environment, but sends no requests.
    pub(crate) fn new(spec: &SourceSpec, keys: Option<&StaticKeys>) -> Result<Credentials> {
        Credentials::with_env(spec, keys, OsEnv)
    }

    fn with_env(spec: &SourceSpec, keys: Option<&StaticKeys>, env: impl Env + Clone) -> Result<Credentials> {
        let fixed = |keys: StaticKeys| {
            if keys.id.is_empty() || keys.secret.expose().is_empty() {
                return Err(Error::new(
                    Kind::Invalid,
                    "the access key id or its secret is empty: check the credentials",
                ));
            }
            Ok(KeySource::Fixed(Arc::new(LoadedKeys::new(keys, None))))
        };
        let source = match (&spec.secret, keys) {
            (SecretRef::Keys | SecretRef::Env | SecretRef::Files(_), Some(keys)) => fixed(keys.clone())?,
            (SecretRef::Keys, None) => {
                return Err(Error::new(
                    Kind::Invalid,
                    "the source requires explicit access keys, but none were provided",
                ));
            }
            (SecretRef::Anonymous, _) => KeySource::Anonymous,
            (secret, _) => {
                let is_env = *secret == SecretRef::Env;
                match is_env.then(|| environment::keys(spec.kind, &env)).transpose()?.flatten() {
                    Some(keys) => fixed(keys)?,
                    None => {
                        let loader = Loader::new(spec, env)?;
                        KeySource::Renewed { loader: Arc::new(loader), state: Mutex::default() }
                    }
                }
            }
        };
        let label = match &spec.secret {
            SecretRef::Keys => "the given keys".to_string(),
            SecretRef::Env => "the environment".to_string(),
            // Omit the arguments, which may contain secrets.
            SecretRef::Process(p) => format!("process:{}", p.split_whitespace().next().unwrap_or_default()),
            other => other.to_string(),
        };
        Ok(Credentials { source, label })
    }

    /// See [`Signer::identity`].
    fn identity(&self) -> &str {
        match &self.source {
            KeySource::Renewed { loader, .. } => loader.identity().unwrap_or(&self.label),
            KeySource::Anonymous | KeySource::Fixed(_) => &self.label,
        }
    }

    /// See [`crate::object::Signer::keys_to_send`].
    pub(crate) async fn keys_to_send(&self) -> Result<Option<StaticKeys>> {
        Ok(self.get().await?.map(|held| held.keys.clone()))
    }

    /// Describes where the keys come from, for use in messages.
    pub(crate) fn label(&self) -> &str {
        &self.label
    }

    /// Returns the keys to sign with, refreshing them if necessary. Returns `None` for anonymous
    /// access.
    pub(crate) async fn get(&self) -> Result<Option<Arc<LoadedKeys>>> {
        let (loader, state) = match &self.source {
            KeySource::Anonymous => return Ok(None),
            KeySource::Fixed(held) => return Ok(Some(Arc::clone(held))),
            KeySource::Renewed { loader, state } => (loader, state),
        };
        let flight = {
            let mut s = state.lock();
            if let Some(held) = s.fresh(loader.is_files()) {
                return Ok(Some(held));
            }
            let previous = if s.refused { None } else { s.current.clone() };
            s.flight.get_or_insert_with(|| start(Arc::clone(loader), previous)).clone()
        };
        let outcome = flight.clone().await;
        let mut s = state.lock();
        // The first waiter to wake up records the result.
        if s.flight.as_ref().is_some_and(|f| f.ptr_eq(&flight)) {
            s.flight = None;
            s.record_refresh(&outcome, loader.is_files(), &self.label);
        }
        match outcome {
            Ok(held) => Ok(Some(held)),
            Err(e) => match s.current.clone().filter(|h| !s.refused && h.is_valid(SystemTime::now())) {
                Some(held) => Ok(Some(held)),
                None => {
                    let verdict = if s.has_worked { Retry::Later } else { e.retry() };
                    let error = Error::new(e.kind(), format!("no credentials from {}: {e}", self.label));
                    Err(error.because(Reason::NoCredentials).with_retry(verdict))
                }
            },
        }
    }

    /// Records that the store accepted these keys.
    pub(crate) fn accepted(&self, held: &LoadedKeys) {
        if !held.is_accepted.swap(true, Relaxed) {
            self.assume_accepted();
        }
    }

    /// See [`crate::object::Signer::assume_accepted`].
    pub(crate) fn assume_accepted(&self) {
        if let KeySource::Renewed { state, .. } = &self.source {
            state.lock().has_worked = true;
        }
    }

    /// Records that the store rejected these keys as expired or unknown.
    ///
    /// Returns whether a retry may succeed. It may if the keys have been refreshed or are about to
    /// be, or if the provider seems to be late with new ones.
    pub(crate) fn refused(&self, held: &Arc<LoadedKeys>, has_expired: bool) -> bool {
        let KeySource::Renewed { loader, state } = &self.source else { return false };
        let mut s = state.lock();
        if !s.current.as_ref().is_some_and(|current| Arc::ptr_eq(current, held)) {
            return true;
        }
        let now = Instant::now();
        if s.refused_at.is_none_or(|at| now >= at + REFUSED_INTERVAL) {
            s.refused = true;
            s.refused_at = Some(now);
        }
        // Files have just been read, so keys from them that never worked are simply wrong.
        (s.refused && !loader.is_files()) || has_expired || s.has_worked
    }
}

impl RefreshState {
    /// Returns the current keys unless a refresh is due. If `files` is set, the keys come from
    /// secret files, which are also rechecked periodically.
    fn fresh(&self, files: bool) -> Option<Arc<LoadedKeys>> {
        if self.refused {
            return None;
        }
        let held = self.current.as_ref()?;
        let now = SystemTime::now();
        let resting = self.next_check.is_some_and(|t| Instant::now() < t) && held.is_valid(now);
        (resting || !(files || held.wants_renewal(now))).then(|| Arc::clone(held))
    }

    fn record_refresh(&mut self, outcome: &std::result::Result<Arc<LoadedKeys>, Arc<Error>>, files: bool, label: &str) {
        let now = Instant::now();
        let was_failing = std::mem::replace(&mut self.is_failing, outcome.is_err());
        match outcome {
            Ok(held) => {
                self.current = Some(Arc::clone(held));
                self.refused = false;
                self.next_check = files.then(|| now + DIR_INTERVAL);
            }
            Err(e) => {
                self.next_check = Some(now + FAILURE_PAUSE);
                if self.current.is_some() && !was_failing {
                    tracing::warn!(credentials = label, error = %e, "credentials were not renewed; the old ones \
                        are used as long as they are valid");
                }
            }
        }
    }
}

fn start(loader: Arc<Loader>, previous: Option<Arc<LoadedKeys>>) -> SharedRefresh {
    let load = async move {
        match tokio::time::timeout(LOAD_TIMEOUT, loader.load(previous)).await {
            Ok(outcome) => outcome.map_err(Arc::new),
            Err(_) => Err(Arc::new(Error::new(Kind::Timeout, format!("timed out after {} s", LOAD_TIMEOUT.as_secs())))),
        }
    };
    load.boxed().shared()
}

#[cfg(test)]
mod tests;
