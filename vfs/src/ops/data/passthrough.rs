//! Lets the kernel read large files that never change from a local worker's backing files, without
//! this process (decision 0056).
//!
//! Only a mount that answers OPEN can do that. A small file would open faster without the request,
//! so by default a mount ends its opens once small files have cost more than large ones can save.

use super::modes::{OpenBacking, OpenModes};
use crate::inodes::Inode;
use crate::ops::meta::Metadata;
use crate::ops::names::quota::Quota;
use crate::ops::takeover::failover::Handover;
use crate::ops::{Answer, Vfs};
use crate::read::source::DataSource;
use crate::{Caller, Config, Downstream, OpenOut, Origin, PassthroughMode, SourceItem};
use efc_client::peers::FileRef;
use efc_common::block::BACKING_BYTES_MIN;
use efc_common::metrics::counter;
use efc_common::policy::Consistency;
use efc_common::source::SourceKind;
use efc_common::units::show_bytes;
use efc_common::usage::ReadTier;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Backing, manage::Action};
use parking_lot::Mutex;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

/// How many opens of small files a mount answers before it has seen a large one.
const SMALL_OPENS_MAX: i64 = 10_000;
/// Filling the page cache with this much costs about as much CPU time as an OPEN and its RELEASE.
const BYTES_PER_OPEN: u64 = 32 << 10;
/// How long opens do not ask a worker that has kept one of them waiting.
const SILENT_WORKER_PAUSE: Duration = Duration::from_secs(30);
/// How long a request waits for a successor to attach its kernel session.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(2);

/// The reply for a file that the kernel reads through its page cache.
pub(crate) const CACHED: OpenOut = OpenOut { fh: 0, direct: false, keeps_pages: true, skips_flush: true, backing: 0 };

/// Opens the files of a read-only mount.
pub(crate) struct Passthrough {
    /// Why this file system passes nothing through, if it does not.
    pub(crate) obstacle: Option<&'static str>,
    /// The opens of small files that are still worth their cost.
    pub(crate) credit: AtomicI64,
    /// Why the kernel has refused the latest backing file.
    pub(crate) refusal: Mutex<Option<String>>,
    /// When the worker has failed to answer the latest request.
    pub(crate) timed_out: Mutex<Option<Instant>>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) modes: Arc<OpenModes>,
    pub(crate) downstream: Arc<dyn Downstream>,
    pub(crate) quota: Arc<Quota>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) meta: Arc<Metadata>,
}

/// Returns the first values of [`Passthrough::obstacle`] and [`Passthrough::credit`].
pub(crate) fn terms(config: &Config, origin: &Origin) -> (Option<&'static str>, i64) {
    let is_model = origin.spec.kind == SourceKind::Hub;
    let obstacle = if config.read_write || config.consistency != Consistency::Immutable && !is_model {
        Some("it may change. Mount a snapshot, or use -o ro,consistency=immutable")
    } else if config.passthrough == PassthroughMode::Off {
        Some("the mount has passthrough=off or erofs")
    } else {
        config.record.as_ref().map(|_| "`record` needs to see every read")
    };
    (obstacle, if is_model || config.passthrough == PassthroughMode::On { i64::MAX / 2 } else { SMALL_OPENS_MAX })
}

impl Passthrough {
    fn is_on(&self) -> bool {
        self.obstacle.is_none() && self.downstream.passes_through() && !self.modes.has_ended()
    }

    /// Counts an open, and returns whether it needs [`Passthrough::open`].
    pub(crate) fn concerns(&self, inode: &Inode) -> bool {
        let size = inode.size();
        self.credit.fetch_add(
            if size < BACKING_BYTES_MIN { -1 } else { (size.min(1 << 40) / BYTES_PER_OPEN) as i64 },
            Relaxed,
        );
        // A successor may have other options, and must know each open that could conflict.
        size >= BACKING_BYTES_MIN && self.downstream.passes_through() || self.modes.of(inode.id).is_some()
    }

    async fn attached(&self) {
        let begun = Instant::now();
        while self.downstream.abilities().is_none() && begun.elapsed() < ATTACH_TIMEOUT {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Handles OPEN for a user who may read the file.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the inode's backing file is damaged. The kernel then looks the
    /// name up again, and gets a new inode.
    pub(crate) async fn open(&self, inode: &Arc<Inode>, by: Caller, flags: i32) -> Result<OpenOut> {
        // A mount can be remounted read-write, and the kernel would then write to the backing file.
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            return Err(Error::new(Kind::NotPermitted, "the mount is read-only"));
        }
        let now = inode.current();
        let is_limited = self.quota.volume_with_io_limits(inode).is_some() || self.source.peers().is_rate_limited();
        let file = match self.modes.of(inode.id) {
            Some(Some(OpenBacking { file: Some(file), .. })) if !is_intact(&file) => {
                self.meta.expire_stale_inode(inode);
                return Err(Error::new(Kind::Stale, "another program has changed the cache's copy of the file"));
            }
            // The last handle may close before this one is added.
            Some(open) => open.and_then(|backing| backing.file),
            // A stale inode may have been opened while it was small.
            None if self.is_on() && !is_limited && !inode.is_stale() => self.ask_worker(inode).await,
            None => None,
        };
        let mut is_first = false;
        let backing = self.modes.open(by.unique, inode.id, || {
            let file = file?;
            if !self.is_on() || !inode.note_served(&now, &(0..now.attr.size)) {
                return None;
            }
            self.register(inode, file).inspect(|_| is_first = true)
        });
        let Some(OpenBacking { id, .. }) = backing else { return Ok(OpenOut { fh: by.unique, ..CACHED }) };
        // The cache's disk would refuse an unaligned direct read, which works on any other file.
        let direct = is_limited || flags & libc::O_DIRECT != 0;
        // No read will be seen. Later opens share the pages, so only the first counts the bytes.
        let bytes = if is_first && !direct { now.attr.size } else { 0 };
        self.source.activity.served(by.pid, ReadTier::LocalWorker, bytes);
        counter!("efc_fuse_passthrough_opens_total").increment(1);
        // With `direct`, reads come here, and only mappings pass through.
        Ok(OpenOut { fh: by.unique, direct, keeps_pages: false, skips_flush: true, backing: id })
    }

    async fn ask_worker(&self, inode: &Inode) -> Option<Arc<File>> {
        let wanted = self.source.file(inode);
        if self.timed_out.lock().is_some_and(|at| at.elapsed() < SILENT_WORKER_PAUSE) {
            return None;
        }
        let reply = self.source.peers().local_backing(&wanted, Action::Open).await;
        *self.timed_out.lock() = reply.as_ref().is_err_and(|e| e.is(Kind::Timeout)).then(Instant::now);
        let (_, file) = reply.inspect_err(|e| tracing::debug!(error = %e, "cannot ask for a backing file")).ok()?;
        let file = File::from(file?);
        self.attached().await;
        file.metadata().is_ok_and(|status| status.len() == wanted.size).then(|| Arc::new(file))
    }

    fn register(&self, inode: &Inode, file: Arc<File>) -> Option<OpenBacking> {
        let id = self.downstream.open_backing(file.as_fd());
        *self.refusal.lock() = id.as_ref().err().map(ToString::to_string);
        let id = id.ok()?;
        if let Some(failover) = &self.handover.failover
            && let Err(e) = failover.keeper.keep(SourceItem::File(inode.id), "", Some(file.as_fd()))
        {
            tracing::debug!(error = %e, "a successor could not check a backing file");
        }
        Some(OpenBacking { id, file: Some(file) })
    }

    async fn release(&self, fh: u64) {
        self.attached().await;
        let unused = self.modes.close(fh, |node| self.handover.drop_file(node));
        // A successor must not use an id that is closed.
        self.handover.commit_journal();
        unused.inspect(|id| self.downstream.close_backing(*id));
    }

    /// Returns why `file` is not passed through. `known` is its inode, or else a directory above.
    async fn reason_against(&self, known: &Inode, file: &FileRef) -> Option<String> {
        // The name may have passed to a newer version since it was looked up.
        let is_same = known.current().id(self.source.id()) == file.content;
        let mode = if is_same { self.modes.of(known.id) } else { None };
        let reason = match mode {
            _ if self.quota.volume_with_io_limits(known).is_some() => "its volume has a limit on reads",
            _ if self.source.peers().is_rate_limited() => "the mount has a rate limit",
            Some(Some(_)) => return None,
            _ if file.size < BACKING_BYTES_MIN => {
                return Some(format!("it is below {}", show_bytes(BACKING_BYTES_MIN)));
            }
            _ if self.obstacle.is_some() => return self.obstacle.map(String::from),
            _ if !self.downstream.passes_through() => "passthrough needs Linux 6.9 and root, and no sidecar",
            _ if self.modes.has_ended() => "the mount has opened mostly small files. Mount it with -o passthrough=on",
            open => match self.source.peers().local_backing(file, Action::Stat).await.map(|(state, _)| state) {
                Err(_) | Ok(Backing::Unsupported) => "no worker on this node offers its cache through a Unix socket",
                Ok(Backing::Encrypted) => "this node's cache is encrypted",
                Ok(Backing::Incomplete) => "this node lacks a complete copy. `efc warmup --everywhere` makes one",
                Ok(Backing::Unfit) => "this node's cache is on overlayfs, or none of its disks can hold the file",
                Ok(Backing::Pending) => "this node's copy is still in pieces. `efc warmup --everywhere` joins them",
                Ok(Backing::Ready) if open.is_some() => "it has stayed open since before this node's copy was ready",
                Ok(Backing::Ready) => return self.refusal.lock().clone(),
            },
        };
        Some(reason.into())
    }
}

/// A worker sets the mtime of a finished backing file to zero, and any change moves it.
fn is_intact(file: &File) -> bool {
    file.metadata().and_then(|status| status.modified()).is_ok_and(|mtime| mtime == UNIX_EPOCH)
}

/// Passthrough.
impl Vfs {
    /// Returns whether the settings and the origin allow [`OpenOut::backing`].
    pub fn may_pass_through(&self) -> bool {
        self.shared.passthrough.obstacle.is_none()
    }

    /// Returns whether the user of a read-only file system must go on calling [`Vfs::open`]. After
    /// `false`, nothing is passed through any more.
    pub fn needs_opens(&self) -> bool {
        let s = &self.shared;
        let passthrough = &self.shared.passthrough;
        if s.source.users().may_refuse() {
            return true;
        }
        if passthrough.is_on() && passthrough.credit.load(Relaxed) <= 0 {
            passthrough.modes.end();
            s.handover.commit_journal();
        }
        passthrough.is_on() || !passthrough.modes.is_empty()
    }

    /// Returns the ids from [`Downstream::open_backing`] that are in use, including inherited ones.
    pub fn backing_ids(&self) -> Vec<u32> {
        self.shared.passthrough.modes.backing_ids()
    }

    /// Says in a sentence how programs read `file`, which is at `path` below the root.
    pub async fn read_path(&self, path: &str, file: &FileRef) -> String {
        let mut known = self.shared.namespace.root();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let Some(child) = self.shared.namespace.child(&known, name.as_bytes()) else { break };
            known = child;
        }
        match self.shared.passthrough.reason_against(&known, file).await {
            None => "The file is passed through: the kernel reads this node's copy by itself.".into(),
            Some(reason) => format!("The file is read through the mount, because {reason}."),
        }
    }

    pub(crate) fn release_read_only(&self, fh: u64) -> Answer<()> {
        if fh == CACHED.fh {
            return Answer::unguarded(());
        }
        Answer::later(&self.shared, None, |s| async move {
            s.passthrough.release(fh).await;
            Answer::unguarded(()).held().await
        })
    }
}
