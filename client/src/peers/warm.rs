//! Loads data into the workers without passing it through this process.

use super::{FileRef, Peers, ReadFlags, check_range, next_owner_may_help, no_worker, wire_read};
use crate::wire::unexpected;
use efc_common::Result;
use efc_common::backoff::Backoff;
use efc_common::error::Context;
use efc_common::ring::RingKey;
use efc_proto::data;
use efc_proto::frame::{Frame, Message};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How many workers copy one block at the same time.
const COPIES_AT_ONCE: usize = 32;
const COPY_PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));

/// How many workers should hold each block, including its owner. A larger number than there are
/// workers stands for all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Replicas(pub u32);

impl Replicas {
    /// Every worker.
    pub const EVERYWHERE: Replicas = Replicas(u32::MAX);
}

impl Peers {
    /// Loads `range`, which must be within one block, into its owner. The next workers in the ring
    /// then copy it, until there are `replicas`. Returns the bytes fetched from the origin.
    ///
    /// A worker that lags is avoided for a while, and one that has died soon leaves the ring. A
    /// failed replica is therefore repeated until [`super::PeersOptions::deadline`].
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NoSpace`] if a worker cannot cache the range. See also
    /// [`Peers::read`] and [`super::ReadStream::next`].
    pub async fn fill(&self, file: &FileRef, range: Range<u64>, replicas: Replicas) -> Result<u64> {
        self.fill_zone(&self.zone().name, file, range, replicas).await
    }

    /// Like [`Peers::fill`], for the readers of every zone.
    ///
    /// # Errors
    /// See [`Peers::fill`].
    pub async fn fill_all_zones(&self, file: &FileRef, range: Range<u64>, replicas: Replicas) -> Result<u64> {
        let zones = self.all_zones();
        let fills = zones.iter().map(|zone| {
            let fill = self.fill_zone(zone, file, range.clone(), replicas);
            async move {
                let filled = fill.await;
                if zone.is_empty() { filled } else { filled.context(format!("load into zone {zone}")) }
            }
        });
        Ok(try_join_all(fills).await?.into_iter().sum())
    }

    /// Returns the workers' zones, or else one without a name.
    pub(super) fn all_zones(&self) -> Vec<String> {
        let zones = Vec::from_iter(self.inner.ring.current().zones().into_iter().map(String::from));
        if zones.is_empty() { vec![String::new()] } else { zones }
    }

    async fn fill_zone(&self, zone: &str, file: &FileRef, range: Range<u64>, replicas: Replicas) -> Result<u64> {
        if let Some(throttle) = self.throttle().filter(|throttle| throttle.rates().is_limited())
            && self.request_fill(zone, file, range.clone(), true).await.is_err()
        {
            throttle.take(1, range.end - range.start).await;
        }
        if replicas.0 < 2 {
            return self.request_fill(zone, file, range, false).await;
        }
        check_range(file, &range)?;
        let mut filled = 0;
        let mut pauses = COPY_PAUSES;
        let mut failing_since = None;
        loop {
            let Err(e) = self.fill_holders(zone, file, &range, replicas, &mut filled).await else { return Ok(filled) };
            let is_late = failing_since.get_or_insert_with(Instant::now).elapsed() > self.inner.options.deadline;
            if !next_owner_may_help(&e) || self.inner.has_given_up_copy.fetch_or(is_late, Relaxed) || is_late {
                return Err(e);
            }
            tokio::time::sleep(pauses.jittered()).await;
        }
    }

    /// No other worker may stand in for the owner here, because that would leave one replica out.
    async fn fill_holders(
        &self,
        zone: &str,
        file: &FileRef,
        range: &Range<u64>,
        replicas: Replicas,
        filled: &mut u64,
    ) -> Result<()> {
        let ring = self.inner.ring.zone_ring(zone);
        let read = data::Read { fill_only: true, ..wire_read(file, range, ReadFlags::default()) };
        let holders =
            ring.owners(RingKey::block(file.content, range.start), ring.members().len().min(replicas.0 as usize));
        let (owner, others) = holders.split_first().ok_or_else(|| no_worker(None))?;
        let frames = self.inner.request_one(&self.inner.pool.remote(owner), &read.clone().into(), 0).await;
        *filled += filled_by(frames.context(format!("load into worker {}", owner.id))?)?;
        let message = &data::Read { via: data::Via::Copy.into(), ..read }.into();
        let copies = Vec::from_iter(others.iter().map(|member| {
            let remote = self.inner.pool.remote(member);
            let what = format!("copy to worker {}", member.id);
            async move { self.inner.request_one(&remote, message, 0).await.map(drop).context(what) }
        }));
        stream::iter(copies).buffer_unordered(COPIES_AT_ONCE).try_collect().await
    }

    /// Returns whether each zone's owner of `range` has all of it cached. This does not count as a
    /// read.
    ///
    /// # Errors
    /// See [`Peers::read`] and [`super::ReadStream::next`].
    pub async fn is_cached(&self, file: &FileRef, range: Range<u64>) -> Result<bool> {
        for zone in self.all_zones() {
            match self.request_fill(&zone, file, range.clone(), true).await {
                Err(e) if e.is(efc_common::Kind::NoSpace) => return Ok(false),
                other => other?,
            };
        }
        Ok(true)
    }

    async fn request_fill(&self, zone: &str, file: &FileRef, range: Range<u64>, cached_only: bool) -> Result<u64> {
        check_range(file, &range)?;
        let message = data::Read { fill_only: true, cached_only, ..wire_read(file, &range, ReadFlags::default()) };
        let key = RingKey::block(file.content, range.start);
        filled_by(self.inner.request_owners(&self.inner.ring.zone_ring(zone), key, &message.into(), 0).await?)
    }
}

/// Returns the bytes that a worker has fetched from the origin for this reply.
fn filled_by(frames: Vec<Frame>) -> Result<u64> {
    match frames.into_iter().next().map(|f| f.message) {
        Some(Message::Data(d)) => Ok(d.filled as u64),
        m => Err(unexpected(&m)),
    }
}
