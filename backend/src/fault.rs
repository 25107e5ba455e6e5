//! Fault injection, for testing how the rest of EFC copes with an unreliable origin.
//!
//! Faults are either random or scripted. The source option `fault` configures random faults
//! ([`FaultOptions`]). Tests use a [`Script`] to make specific calls fail.

use crate::count::Request;
use crate::objects::{self, DynObjects};
use crate::tree::DynTree;
use crate::tree::around::{Around, Decorated};
use crate::tree::retry::unsent;
use crate::{Backend, ByteStream, Capabilities, DynBackend, FsStats, ListPage};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::error::Context;
use efc_common::id::SourceId;
use efc_common::node::Node;
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The settings for random faults. Probabilities are between 0 and 1.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct FaultOptions {
    /// A fixed delay added to every call.
    pub latency: Duration,
    /// The maximum random delay added on top of `latency`.
    pub jitter: Duration,
    /// The probability that a call fails before it reaches the origin.
    pub error: f64,
    /// The probability that a stream ends early without an error.
    pub short: f64,
    /// The probability that a stream breaks midway or that a call's reply is lost.
    pub reset: f64,
    /// The probability that a change is applied but its reply is lost.
    pub lost: f64,
    /// Whether the first stream reports a changed file halfway through.
    pub stale_once: bool,
    /// The random seed, for repeatable runs.
    pub seed: Option<u64>,
}

impl FaultOptions {
    /// Parses a list of settings separated by `,` or `;`, such as
    /// `latency=5ms,jitter=2ms,error=0.01,short=0.01,reset=0.01,lost=0.01,stale_once,seed=7`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if a setting is unknown or malformed. The message names it.
    pub fn parse(text: &str) -> Result<FaultOptions> {
        let mut knobs = FaultOptions::default();
        for part in text.split([',', ';']).map(str::trim).filter(|p| !p.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let chance = || match value.parse::<f64>() {
                Ok(p) if (0.0..=1.0).contains(&p) => Ok(p),
                _ => Err(Error::new(Kind::Invalid, format!("option fault: `{part}` needs a probability from 0 to 1"))),
            };
            match name {
                "latency" => knobs.latency = parse_duration(value).context("option fault")?,
                "jitter" => knobs.jitter = parse_duration(value).context("option fault")?,
                "error" => knobs.error = chance()?,
                "short" => knobs.short = chance()?,
                "reset" => knobs.reset = chance()?,
                "lost" => knobs.lost = chance()?,
                "stale_once" if value.is_empty() => knobs.stale_once = true,
                "seed" => {
                    let seed =
                        value.parse().map_err(|_| Error::new(Kind::Invalid, "option fault: seed must be a number"))?;
                    knobs.seed = Some(seed);
                }
                _ => {
                    let known = "latency, jitter, error, short, reset, lost, stale_once, seed";
                    return Err(Error::new(
                        Kind::Invalid,
                        format!("option fault: `{part}` is unknown; valid settings are {known}"),
                    ));
                }
            }
        }
        Ok(knobs)
    }
}

/// The way in which a stream fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamFault {
    /// The connection breaks with a retryable error.
    Break,
    /// The stream ends early without an error.
    End,
    /// The stream hangs forever.
    Stall,
    /// The stream reports that the file has changed.
    Stale,
}

/// A queue of scripted faults. Each fault affects one call, in the order in which the faults were
/// added. Clones share the queue.
#[derive(Debug, Clone, Default)]
pub struct Script(Arc<Mutex<ScriptState>>);

/// The way in which a call fails.
#[derive(Debug, Clone, Copy)]
enum CallFault {
    /// The call fails before it reaches the origin.
    Fail(Kind),
    /// The call hangs forever.
    Stall,
}

#[derive(Debug, Default)]
struct ScriptState {
    calls: VecDeque<CallFault>,
    reads: VecDeque<(u64, StreamFault)>,
    lost: usize,
    seen: u64,
    ranges: Vec<Range<u64>>,
}

impl Script {
    /// Makes the next `n` calls of any type fail with `kind`.
    pub fn fail_next(&self, n: usize, kind: Kind) {
        self.0.lock().calls.extend(std::iter::repeat_n(CallFault::Fail(kind), n));
    }

    /// Makes the next call hang forever.
    pub fn stall_next(&self) {
        self.0.lock().calls.push_back(CallFault::Stall);
    }

    /// Loses the replies to the next `n` successful changes, so that they appear to fail.
    pub fn lose_next(&self, n: usize) {
        self.0.lock().lost += n;
    }

    /// Makes the next stream fail after `bytes` bytes.
    pub fn cut_read(&self, bytes: u64, how: StreamFault) {
        self.0.lock().reads.push_back((bytes, how));
    }

    /// Returns the number of calls so far, including failed calls.
    pub fn calls(&self) -> u64 {
        self.0.lock().seen
    }

    /// Returns the ranges of all reads that reached the origin.
    pub fn ranges(&self) -> Vec<Range<u64>> {
        self.0.lock().ranges.clone()
    }
}

/// A [`Backend`] decorator that injects faults.
pub struct Fault {
    inner: DynBackend,
    faults: Arc<Faults>,
}

impl Fault {
    /// Wraps `inner` with random faults.
    pub fn new(inner: DynBackend, knobs: FaultOptions) -> Fault {
        let chance = knobs.seed.map_or_else(StdRng::from_os_rng, StdRng::seed_from_u64);
        let stale = Mutex::new(knobs.stale_once);
        let faults = Faults { knobs, script: Script::default(), chance: Mutex::new(chance), stale };
        Fault { inner, faults: Arc::new(faults) }
    }

    /// Wraps `inner` with faults that the returned script controls.
    pub fn scripted(inner: DynBackend) -> (Fault, Script) {
        let fault = Fault::new(inner, FaultOptions::default());
        let script = fault.faults.script.clone();
        (fault, script)
    }

    /// Wraps the origin's `Tree` interface so that it shares these faults.
    pub fn tree(&self, inner: DynTree) -> DynTree {
        Arc::new(Decorated::new(inner, self.faults.clone()))
    }

    /// Wraps the origin's `Objects` interface so that it shares these faults.
    pub fn objects(&self, inner: DynObjects) -> DynObjects {
        Arc::new(objects::fault::Fault::new(inner, self.faults.clone()))
    }
}

/// The fault state that all interfaces of one origin share.
pub(crate) struct Faults {
    knobs: FaultOptions,
    script: Script,
    chance: Mutex<StdRng>,
    stale: Mutex<bool>,
}

impl Faults {
    fn happens(&self, probability: f64) -> bool {
        probability > 0.0 && self.chance.lock().random_bool(probability)
    }

    /// Injects delays and failures before a call reaches the origin.
    async fn before(&self) -> Result<()> {
        let ordered = {
            let mut plan = self.script.0.lock();
            plan.seen += 1;
            plan.calls.pop_front()
        };
        match ordered {
            None => {}
            Some(CallFault::Stall) => std::future::pending().await,
            Some(CallFault::Fail(kind)) => return Err(unsent(Error::new(kind, "injected failure"))),
        }
        let wait = self.knobs.latency + self.knobs.jitter.mul_f64(self.chance.lock().random());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        if self.happens(self.knobs.error) {
            return Err(unsent(Error::new(Kind::Unavailable, "injected failure")));
        }
        Ok(())
    }

    /// Runs `call` with injected faults. It may fail before it is sent, or succeed and lose its
    /// reply.
    pub(crate) async fn inject<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        self.before().await?;
        let answer = call.await?;
        if self.happens(self.knobs.reset) {
            return Err(Error::new(Kind::Unavailable, "injected loss of a reply"));
        }
        Ok(answer)
    }

    /// Decides whether to lose the reply to a successful change.
    fn loses_change(&self) -> bool {
        {
            let mut plan = self.script.0.lock();
            if plan.lost > 0 {
                plan.lost -= 1;
                return true;
            }
        }
        self.happens(self.knobs.lost)
    }

    /// Decides whether the next stream fails. Returns the number of bytes to deliver first and the
    /// fault.
    fn cut(&self, len: u64) -> Option<(u64, StreamFault)> {
        if let Some(ordered) = self.script.0.lock().reads.pop_front() {
            return Some(ordered);
        }
        if std::mem::take(&mut *self.stale.lock()) {
            return Some((len / 2, StreamFault::Stale));
        }
        let how = if self.happens(self.knobs.reset) {
            StreamFault::Break
        } else if self.happens(self.knobs.short) {
            StreamFault::End
        } else {
            return None;
        };
        Some((self.chance.lock().random_range(0..len.max(1)), how))
    }
}

impl Faults {
    /// Like [`Faults::inject`], but for a call that changes the origin.
    pub(crate) async fn inject_into_change<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let answer = self.inject(call).await?;
        if self.loses_change() {
            return Err(Error::new(Kind::Unavailable, "injected loss of a reply"));
        }
        Ok(answer)
    }
}

impl Around for Faults {
    async fn around<T, F, C>(&self, request: Request, mut call: F) -> Result<T>
    where
        T: Send,
        F: FnMut() -> C + Send,
        C: Future<Output = Result<T>> + Send,
    {
        if request.changes() { self.inject_into_change(call()).await } else { self.inject(call()).await }
    }
}

/// Forwards the first `left` bytes of `pieces` and then injects `how`. A shorter stream is
/// unaffected.
fn cut_stream(pieces: ByteStream, left: u64, how: StreamFault) -> ByteStream {
    let cut = stream::unfold(Some((pieces, left)), move |state| async move {
        let (mut pieces, left) = state?;
        if left == 0 {
            return match how {
                StreamFault::End => None,
                StreamFault::Stall => std::future::pending().await,
                StreamFault::Break => Some((Err(Error::new(Kind::Unavailable, "injected break of the stream")), None)),
                StreamFault::Stale => Some((Err(Error::new(Kind::Stale, "injected change of the file")), None)),
            };
        }
        match pieces.next().await? {
            Ok(mut piece) => {
                piece.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                let left = left - piece.len() as u64;
                Some((Ok(piece), Some((pieces, left))))
            }
            Err(e) => Some((Err(e), None)),
        }
    });
    cut.boxed()
}

#[async_trait]
impl Backend for Fault {
    fn source_id(&self) -> SourceId {
        self.inner.source_id()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn root(&self) -> Result<Node> {
        self.faults.inject(self.inner.root()).await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.faults.inject(self.inner.lookup(dir, name)).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        self.faults.inject(self.inner.getattr(locator)).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.faults.inject(self.inner.list(dir, from)).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        self.faults.before().await?;
        self.faults.script.0.lock().ranges.push(range.clone());
        let pieces = self.inner.read(locator, version, range.clone()).await?;
        Ok(match self.faults.cut(range.end.saturating_sub(range.start)) {
            Some((after, how)) => cut_stream(pieces, after, how),
            None => pieces,
        })
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.faults.inject(self.inner.readlink(locator)).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        self.faults.inject(self.inner.xattrs(locator)).await
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.faults.inject(self.inner.statfs()).await
    }
}
