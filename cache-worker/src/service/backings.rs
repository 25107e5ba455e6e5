//! Hands backing files to local mounts, and decides when to assemble them (decision 0056).
//!
//! A mount asks at the first open of a large file. If the backing file is not ready, the file is
//! *wanted*. It is assembled once this worker has all of its segments and their readers pause.

use super::{Service, wire_tier};
use crate::flight::FileVersion;
use crate::reply::Replier;
use crate::socket::PayloadPart;
use crate::store::{Store, blocking};
use efc_common::Result;
use efc_common::block::BACKING_BYTES_MIN;
use efc_common::id::ContentId;
use efc_proto::data::{Backing, Managed};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const POLL: Duration = Duration::from_secs(1);
/// How long an assembly runs before others get their turn, and before a warm-up gets a reply.
const SLICE: Duration = Duration::from_secs(10);
/// Opens replace the oldest of more wanted files than this.
const WANTED_MAX: usize = 1024;

/// A file version without a ready backing file.
#[derive(Clone, Copy)]
struct Wanted {
    content: ContentId,
    size: u64,
    /// The latest [`Store::read_count`], and since when it has had that value.
    reads: Option<(u64, Instant)>,
    is_due: bool,
}

/// The backing files that a worker has yet to assemble.
pub(super) struct Backings {
    /// Without a Unix socket, no mount could get a backing file.
    is_useful: bool,
    /// The latest wish comes first.
    wanted: Arc<Mutex<VecDeque<Wanted>>>,
    /// Held by the one running assembly.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Backings {
    pub(super) fn new(is_useful: bool) -> Backings {
        Backings { is_useful, wanted: Arc::default(), turn: Arc::default() }
    }
}

/// Returns the latest wanted file that is complete and that nobody reads.
fn next_due(wanted: &Mutex<VecDeque<Wanted>>, store: &Store) -> Option<Wanted> {
    let all = wanted.lock().clone();
    all.into_iter().find(|file| {
        let count = store.read_count(file.content, file.size);
        let reads = count.map(|count| file.reads.filter(|(was, _)| *was == count).unwrap_or((count, Instant::now())));
        let is_due = file.is_due || reads.is_some_and(|(_, since)| since.elapsed() >= POLL);
        if reads != file.reads || is_due {
            let mut all = wanted.lock();
            for w in all.iter_mut().filter(|w| w.content == file.content) {
                w.reads = reads;
                w.is_due = is_due;
            }
        }
        is_due
    })
}

impl Service {
    pub(super) fn backing_state(&self, content: ContentId, size: u64) -> Backing {
        let is_useful = self.backings.is_useful && size >= BACKING_BYTES_MIN;
        if is_useful { self.store.backing_state(content, size) } else { Backing::Unsupported }
    }

    /// Replies with the descriptor of a backing file, or notes that it is wanted.
    pub(super) async fn open_backing(&self, to: &Replier, file: &FileVersion) -> Result<()> {
        let FileVersion { content, size, .. } = *file;
        let store = self.store.clone();
        let opened = self.on_tier(move || store.open_backing(content, size)).await?;
        if opened.is_some() {
            self.fetcher.consents.confirm(file).await?;
        }
        let backing = if opened.is_some() { Backing::Ready } else { self.backing_state(content, size) };
        if matches!(backing, Backing::Incomplete | Backing::Pending) {
            let mut all = self.backings.wanted.lock();
            let known = all.iter().position(|wanted| wanted.content == content).and_then(|at| all.remove(at));
            all.push_front(known.filter(|w| w.size == size).unwrap_or(Wanted {
                content,
                size,
                reads: None,
                is_due: false,
            }));
            all.truncate(WANTED_MAX);
        }
        let reply = Managed { backing: backing.into(), has_file: opened.is_some(), ..Managed::default() };
        if let Some((_, tier)) = &opened {
            self.served.add(wire_tier(*tier), size as usize);
        }
        let parts = Vec::from_iter(opened.map(|(file, _)| PayloadPart::Descriptor(file)));
        to.send(&reply.into(), parts, 0, Vec::new()).await
    }

    /// Works on a backing file for a warm-up, which repeats the request until the file is ready.
    pub(super) async fn assemble_now(&self, content: ContentId, size: u64) -> Result<()> {
        match self.backing_state(content, size) {
            Backing::Pending => timeout(SLICE, self.assemble(content, size, true)).await.unwrap_or(Ok(())),
            _ => Ok(()),
        }
    }

    async fn assemble(&self, content: ContentId, size: u64, is_warmed: bool) -> Result<()> {
        // A step that outlasts a cancellation keeps the turn.
        let turn = self.backings.turn.clone().lock_owned().await;
        let store = self.store.clone();
        let mut work = blocking(move || store.assemble(content, size, is_warmed).map(|a| a.zip(Some(turn)))).await??;
        while let Some(mut running) = work {
            work = blocking(move || running.0.step().map(|is_ready| (!is_ready).then_some(running))).await??;
        }
        Ok(())
    }

    /// Verifies the recovered backing files, and assembles the wanted ones. Never returns.
    pub(crate) async fn keep_assembling(&self) {
        let wanted = &self.backings.wanted;
        if self.backings.is_useful {
            let recovered = self.store.backings().into_iter();
            wanted.lock().extend(recovered.map(|(content, size)| Wanted { content, size, reads: None, is_due: true }));
        }
        loop {
            let store = self.store.clone();
            let all = wanted.clone();
            let look = move || {
                store.notice_closed_files();
                next_due(&all, &store)
            };
            let Ok(Some(Wanted { content, size, .. })) = blocking(look).await else {
                sleep(POLL).await;
                continue;
            };
            let Ok(outcome) = timeout(SLICE, self.assemble(content, size, false)).await else { continue };
            wanted.lock().retain(|other| (other.content, other.size) != (content, size));
            if let Err(e) = outcome {
                tracing::info!(%content, error = %e, "a file is not passed through until it is opened again");
            }
        }
    }
}
