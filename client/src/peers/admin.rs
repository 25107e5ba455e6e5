//! The requests of administrators, which go to every worker.

use super::{FileRef, Peers, pool};
use crate::wire::unexpected;
use efc_common::error::Context as _;
use efc_common::id::WorkerId;
use efc_common::policy::PinMark;
use efc_common::{Kind, Result};
use efc_proto::data;
use efc_proto::frame::Message;
use futures::future::join_all;

pub(super) fn manage_request(file: &FileRef, action: data::manage::Action) -> Message {
    let FileRef { locator, version, size, place, pin, .. } = file.clone();
    let pin = pin.map(Into::into);
    data::Manage { action: action.into(), slot: pool::SLOT, locator, version, size, place, pin }.into()
}

impl Peers {
    /// Counts, evicts, pins or unpins the cached segments of one file version on every worker.
    ///
    /// The result has the segments of all workers. Its bytes are the mean over the zones, because
    /// each zone needs the whole file. They reach the file's size only if they do in every zone.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if any worker is unreachable, because the totals
    /// would be incomplete.
    pub async fn manage(&self, file: &FileRef, action: data::manage::Action) -> Result<data::Managed> {
        let answers = self.manage_each(file, action).await.into_iter().map(|(id, answer)| Ok((id, answer?)));
        Ok(self.total(file, &answers.collect::<Result<Vec<_>>>()?))
    }

    /// Returns how much of a file a reader would find cached now, which leaves out unreachable
    /// workers.
    ///
    /// # Errors
    /// Fails if a worker refuses the request.
    pub async fn cached_bytes(&self, file: &FileRef) -> Result<u64> {
        let mut answers = Vec::new();
        for (id, answer) in self.manage_each(file, data::manage::Action::Stat).await {
            match answer {
                Err(e) if e.is(Kind::Unavailable) => {}
                answer => answers.push((id, answer?)),
            }
        }
        Ok(self.total(file, &answers).bytes)
    }

    fn total(&self, file: &FileRef, answers: &[(WorkerId, data::Managed)]) -> data::Managed {
        let segments = answers.iter().map(|(_, answer)| answer.segments).sum();
        let mut total = data::Managed { segments, ..Default::default() };
        let zones = self.all_zones();
        for zone in &zones {
            let ring = self.inner.ring.zone_ring(zone);
            let mut bytes = 0;
            let mut pinned_bytes = 0;
            for (id, answer) in answers {
                if ring.member(&id.0).is_some() {
                    bytes += answer.bytes;
                    pinned_bytes += answer.pinned_bytes;
                }
            }
            // Several workers hold the same data after a ring change, or as replicas.
            total.bytes += file.size.min(bytes);
            total.pinned_bytes += file.size.min(pinned_bytes);
        }
        total.bytes /= zones.len() as u64;
        total.pinned_bytes /= zones.len() as u64;
        total
    }

    /// Unpins what the pin of `mark` holds, unless its round has marked it.
    ///
    /// # Errors
    /// Fails if any worker is unreachable.
    pub async fn release(&self, mark: PinMark) -> Result<()> {
        let answers = self.stats_of(data::Release { pin: Some(mark.into()) }.into()).await;
        answers.into_iter().try_for_each(|(id, answer)| answer.map(drop).context(format!("worker {id}")))
    }

    /// Like [`Peers::manage`], but returns each worker's result separately.
    pub async fn manage_each(
        &self,
        file: &FileRef,
        action: data::manage::Action,
    ) -> Vec<(WorkerId, Result<data::Managed>)> {
        // An empty file has no segments.
        if file.size == 0 {
            return Vec::new();
        }
        let message = manage_request(file, action);
        let managed = |m: Message| if let Message::Managed(m) = m { Ok(m) } else { Err(unexpected(&Some(m))) };
        self.request_all(&message).await.into_iter().map(|(id, answer)| (id, answer.and_then(managed))).collect()
    }

    /// Returns the cache statistics of every worker.
    pub async fn cache_stat(&self) -> Vec<(WorkerId, Result<data::CacheStats>)> {
        self.stats_of(data::CacheStat {}.into()).await
    }

    /// Evicts all unpinned data on every worker and returns the resulting statistics.
    pub async fn evict_all(&self) -> Vec<(WorkerId, Result<data::CacheStats>)> {
        self.stats_of(data::EvictAll {}.into()).await
    }

    /// Sets the tier sizes of all workers, in bytes. A size of 0 leaves that tier unchanged. A
    /// worker only accepts this from a local client that runs as the same user.
    ///
    /// # Errors
    /// Fails if any worker is unreachable or rejects the sizes.
    pub async fn resize(&self, memory_bytes: u64, disk_bytes: u64) -> Result<()> {
        let answers = self.stats_of(data::Resize { memory_bytes, disk_bytes }.into()).await;
        for (id, result) in answers {
            result.context(format!("worker {}", id.0))?;
        }
        Ok(())
    }

    async fn stats_of(&self, message: Message) -> Vec<(WorkerId, Result<data::CacheStats>)> {
        let answers = self.request_all(&message).await;
        let stats = |m: Message| if let Message::CacheStats(s) = m { Ok(s) } else { Err(unexpected(&Some(m))) };
        answers.into_iter().map(|(id, r)| (id, r.and_then(stats))).collect()
    }

    async fn request_all(&self, message: &Message) -> Vec<(WorkerId, Result<Message>)> {
        let ring = &self.inner.ring.current();
        let requests = ring.members().iter().map(|member| async move {
            let first = self.ask(member, message).await.map(|frames| frames.into_iter().next());
            (member.id.clone(), first.and_then(|frame| frame.map(|f| f.message).ok_or_else(|| unexpected(&None))))
        });
        join_all(requests).await
    }
}
