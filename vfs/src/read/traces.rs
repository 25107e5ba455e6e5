//! Records the reads of a mount as a trace, and fetches a trace ahead of a job (decision 0033).

use crate::inodes::Inode;
use crate::{Config, Origin};
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata};
use efc_backend::tree::{DynTree, NewKind, NewNode, RenameMode};
use efc_catalog::Catalog;
use efc_catalog::trace::{FILLS, Trace, TraceName};
use efc_catalog::warm::WarmTarget;
use efc_client::peers::{Peers, Replicas};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tracing::{debug, info, warn};

/// How often a growing trace is stored. A crash loses the reads since then.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// How far a replay runs ahead of the job, and at most 1/N of the cache. A trace may be larger than
/// the cache, and would then evict its own data.
const REPLAY_AHEAD_BYTES: u64 = 4 << 30;
const REPLAY_CACHE_SHARE: u64 = 4;
const REPLAY_POLL: Duration = Duration::from_millis(100);

/// The traces that one source records and replays.
pub(crate) struct Traces {
    origin: Origin,
    source: WarmTarget,
    recording: Option<Recording>,
    /// The bytes that the job has read, while a replay runs.
    read_bytes: Option<AtomicU64>,
}

struct Recording {
    name: TraceName,
    trace: Mutex<Trace>,
    has_changed: AtomicBool,
    /// Held while the stored trace is read or written.
    storing: tokio::sync::Mutex<()>,
}

impl Traces {
    /// Starts what `config` asks for. A mount process that `resumes` extends the stored trace, and
    /// does not replay again.
    pub(crate) fn start(
        config: &Config,
        origin: &Origin,
        peers: &Peers,
        resumes: bool,
        tasks: &TaskGroup,
    ) -> Arc<Traces> {
        let names = Catalog::shared(origin.backend.clone(), peers, config.workers_only);
        let origin = origin.clone();
        let peers = peers.clone();
        let root = origin.root.clone();
        let source = WarmTarget { names, peers, root, at: String::new(), path: String::new() };
        let recording = config.record.clone().map(|name| Recording {
            name,
            trace: Mutex::default(),
            has_changed: AtomicBool::new(false),
            storing: tokio::sync::Mutex::new(()),
        });
        let replay = if resumes { None } else { config.replay.clone() };
        let me = Arc::new(Traces { origin, source, recording, read_bytes: replay.is_some().then(AtomicU64::default) });
        if let Some(name) = replay {
            let me = me.clone();
            tasks.spawn(async move { me.replay(&name).await });
        }
        if me.recording.is_some() {
            let me = me.clone();
            tasks.spawn(async move { me.keep_saving(resumes).await });
        }
        me
    }

    /// Records that `range` of a file was read.
    pub(crate) fn read(&self, inode: &Inode, range: &Range<u64>) {
        if let Some(bytes) = &self.read_bytes {
            bytes.fetch_add(range.end - range.start, Relaxed);
        }
        let Some(recording) = &self.recording else { return };
        let path = [vec![Bytes::new()], inode.names_from_root()].concat().join(&b'/');
        if !path.is_empty() && recording.trace.lock().add(&path, range.clone()) {
            recording.has_changed.store(true, Relaxed);
        }
    }

    async fn load(&self, name: &TraceName) -> Option<Trace> {
        match Trace::load(name, &self.source).await {
            Ok(None) => info!(%name, "the source has no trace of this name yet"),
            Ok(trace) => return trace,
            Err(e) => warn!(%name, error = %e, "ignoring a trace that cannot be read"),
        }
        None
    }

    async fn replay(&self, name: &TraceName) {
        let (Some(trace), Some(read_bytes)) = (self.load(name).await, &self.read_bytes) else { return };
        let trace = trace.resolve(&self.source).await;
        let mut count = 0;
        let mut bytes = 0;
        let ahead = REPLAY_AHEAD_BYTES.min(self.source.peers.cache_bytes() / REPLAY_CACHE_SHARE);
        let fills = stream::iter(trace.ranges()).for_each_concurrent(FILLS, |(_, file, range)| {
            count += 1;
            bytes = bytes + range.end - range.start;
            let due_at = u64::saturating_sub(bytes, ahead);
            async move {
                while read_bytes.load(Relaxed) < due_at {
                    tokio::time::sleep(REPLAY_POLL).await;
                }
                // The job's own read will report any error.
                if let Err(e) = self.source.peers.fill(&file, range, Replicas(1)).await {
                    debug!(error = %e, "cannot fetch a part of the trace");
                }
            }
        });
        fills.await;
        info!(%name, ranges = count, bytes, "replayed the trace");
    }

    async fn keep_saving(&self, resumes: bool) {
        if resumes && let Some(recording) = &self.recording {
            let _storing = recording.storing.lock().await;
            if let Some(mut earlier) = self.load(&recording.name).await {
                let mut trace = recording.trace.lock();
                earlier.extend(&trace);
                *trace = earlier;
            }
        }
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            self.save().await;
        }
    }

    /// Stores the recorded trace if it has grown, and logs a failure.
    pub(crate) async fn save(&self) {
        let Some(Recording { name, trace, has_changed, storing }) = &self.recording else { return };
        let _storing = storing.lock().await;
        if !has_changed.swap(false, Relaxed) {
            return;
        }
        // Encoding takes too long to hold up the reads.
        let trace = trace.lock().clone();
        if trace.is_full() {
            warn!(%name, "the trace has reached its size limit, so it lacks the job's later reads");
        }
        if let Err(e) = self.store(&name.file(), trace.encode()).await {
            has_changed.store(true, Relaxed);
            warn!(file = name.file(), error = %e, "cannot store the trace; `record` needs the right to write this \
                file in the root of the source");
        }
    }

    async fn store(&self, name: &str, text: Bytes) -> Result<()> {
        let root = &self.origin.root.locator;
        match (&self.origin.objects, &self.origin.tree) {
            (Some(objects), _) => {
                let key = objects.child(root, name.as_bytes(), false)?;
                let private = Metadata { mode: Some(libc::S_IFREG | 0o600), ..Metadata::default() };
                objects.put(&key, vec![text], &private, &Condition::Any).await.map(drop)
            }
            (None, Some(tree)) => replace_file(tree, root, name, text).await,
            (None, None) => Err(Error::new(Kind::Unsupported, "the source cannot be changed")),
        }
    }
}

/// Writes a file under a temporary name first, so that no reader sees a part of it. The file is
/// private, because it can have names from private directories.
async fn replace_file(tree: &DynTree, dir: &Bytes, name: &str, text: Bytes) -> Result<()> {
    let temporary = format!("{name}~{:016x}", rand::random::<u64>());
    let uid = nix::unistd::geteuid().as_raw();
    let gid = nix::unistd::getegid().as_raw();
    let node = tree.create(dir, temporary.as_bytes(), &NewNode { kind: NewKind::File, mode: 0o600, uid, gid }).await?;
    let written = async {
        let file = tree.open(&node.locator, true).await?;
        file.write(0, text).await?;
        file.sync(false).await?;
        tree.rename((dir, temporary.as_bytes()), (dir, name.as_bytes()), RenameMode::Replace).await.map(drop)
    };
    let written = written.await;
    if written.is_err() {
        // The first error is the one to report.
        drop(tree.remove(dir, temporary.as_bytes(), false).await);
    }
    written
}
