//! Faults that a test orders for specific calls.

use super::{cut_stream, failure};
use crate::ByteStream;
use crate::around::{Around, Call, Request};
use crate::tree::unsent;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// The way in which a stream fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamFault {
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
pub(crate) struct Script(Arc<Mutex<ScriptState>>);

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
    pub(crate) fn fail_next(&self, n: usize, kind: Kind) {
        self.0.lock().calls.extend(std::iter::repeat_n(CallFault::Fail(kind), n));
    }

    /// Makes the next call hang forever.
    pub(crate) fn stall_next(&self) {
        self.0.lock().calls.push_back(CallFault::Stall);
    }

    /// Loses the replies to the next `n` successful changes, so that they appear to fail.
    pub(crate) fn lose_next(&self, n: usize) {
        self.0.lock().lost += n;
    }

    /// Makes the next stream fail after `bytes` bytes.
    pub(crate) fn cut_read(&self, bytes: u64, how: StreamFault) {
        self.0.lock().reads.push_back((bytes, how));
    }

    /// Returns the number of calls so far, including failed calls.
    pub(crate) fn calls(&self) -> u64 {
        self.0.lock().seen
    }

    /// Returns the ranges of all reads that reached the origin.
    pub(crate) fn ranges(&self) -> Vec<Range<u64>> {
        self.0.lock().ranges.clone()
    }

    async fn before(&self) -> Result<()> {
        self.0.lock().seen += 1;
        let ordered = self.0.lock().calls.pop_front();
        match ordered {
            None => Ok(()),
            Some(CallFault::Stall) => std::future::pending().await,
            Some(CallFault::Fail(kind)) => Err(unsent(Error::new(kind, "injected failure"))),
        }
    }
}

impl Around for Script {
    async fn around<T: Send>(&self, request: Request, mut call: impl Call<T>) -> Result<T> {
        self.before().await?;
        let answer = call().await?;
        let mut state = self.0.lock();
        if request.changes() && state.lost > 0 {
            state.lost -= 1;
            return Err(Error::new(Kind::Unavailable, "injected loss of a reply"));
        }
        Ok(answer)
    }

    async fn around_stream(self: Arc<Self>, range: Range<u64>, mut open: impl Call<ByteStream>) -> Result<ByteStream> {
        self.before().await?;
        self.0.lock().ranges.push(range);
        let pieces = open().await?;
        let Some((after, how)) = self.0.lock().reads.pop_front() else { return Ok(pieces) };
        let end = match how {
            StreamFault::Break => failure(Kind::Unavailable, "injected break of the stream"),
            StreamFault::End => stream::empty().boxed(),
            StreamFault::Stall => stream::pending().boxed(),
            StreamFault::Stale => failure(Kind::Stale, "injected change of the file"),
        };
        Ok(cut_stream(pieces, after, end))
    }
}
