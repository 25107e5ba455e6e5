//! The mount process's link to its supervisor.
//!
//! The supervisor keeps the descriptors and texts ([`Item`]s) that a successor needs to take the
//! mount over. Through this link, a mount process inherits the items of its predecessor, sends its
//! own, and receives upgrade requests.
//!
//! The link retains a copy of every item. If the supervisor dies, the mount process can therefore
//! start a new one and send it the complete state.

use super::channel::{Channel, Event, FailoverHistory, Item, Message, Upgrade};
use super::child::{inherited_channel, reap_later, start};
use super::sidecar::VolumeSocket;
use super::{KeptItems, UPTIME_MIN, manager, send_state};
use crate::kernel::NotifyRelay;
use efc_common::metrics::{counter, histogram};
use efc_common::{Error, Kind, Result};
use efc_source::options;
use efc_source::program;
use efc_source::{Orphaned, SuccessorStore};
use efc_vfs::{InheritedSource, SourceItem};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::{error, warn};

/// The number of consecutive supervisors that may exit within [`UPTIME_MIN`] before no more are
/// started.
const SUPERVISORS_MAX: u32 = 5;

/// The item that holds a file with the masters' answers (see [`efc_source::remembered`]).
/// Supervisors outlive upgrades, and older ones refuse new kinds of item. So this one poses as an
/// item of a source that never exists.
const MASTERS_ANSWERS: Item = Item::Of(u16::MAX, SourceItem::Volumes);

/// A descriptor of the whole mount, which is kept in the same way as [`MASTERS_ANSWERS`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum MountFile {
    /// The listening socket of `efc flush`.
    SyncSocket = 0,
    /// The file of [`crate::kernel::Session::request_log`].
    RequestLog = 1,
    /// See [`efc_common::log::share_tail`].
    LogTail = 2,
}

impl MountFile {
    fn item(self) -> Item {
        Item::Of(u16::MAX, SourceItem::File(self as u64))
    }
}

/// Records the duration of a takeover.
fn observe(pause_ms: u64) {
    histogram!("efc_failover_seconds").record(pause_ms as f64 / 1e3);
}

fn expose(failovers: &BTreeMap<String, u64>) {
    for (reason, count) in failovers {
        counter!("efc_failover_total", "reason" => reason.clone()).absolute(*count);
    }
}

fn crash_loop_error() -> Error {
    Error::new(Kind::Io, format!("{SUPERVISORS_MAX} supervisors in a row exited immediately"))
}

/// A mount process's handle to its supervisor.
#[derive(Debug)]
pub struct SupervisorLink {
    channel: Mutex<Arc<Channel>>,
    /// A copy of the supervisor's items. The lock is held while an update is sent, and also while a
    /// dead supervisor is replaced. An update is therefore either part of the new supervisor's
    /// initial state, or sent on the new channel.
    kept: Mutex<KeptItems>,
    /// Whether this process is exiting and no longer needs a supervisor.
    exiting: AtomicBool,
    history: Mutex<FailoverHistory>,
    /// The mount options that were changed since this process started.
    options: Mutex<Vec<String>>,
    /// The supervisor's latest request.
    request: watch::Sender<SupervisorRequest>,
    /// The socket over which a sidecar passes its kernel notifications to the supervisor.
    relay: Option<NotifyRelay>,
}

/// A request from the supervisor to its mount process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SupervisorRequest {
    /// No request has been made.
    #[default]
    Nothing,
    /// Check the given program and start an upgrade to it.
    Upgrade(Upgrade),
    /// Exit without unmounting, so that a successor can take over.
    Leave,
}

/// The state inherited from the previous mount process.
#[derive(Debug)]
pub struct InheritedState {
    /// The /dev/fuse descriptor.
    pub connection: OwnedFd,
    /// The saved result of the FUSE INIT handshake.
    pub init: String,
    /// The duplicate request cache, which lists the requests that must not run twice.
    pub duplicates: Option<File>,
    /// The requests that were in flight, if the kernel cannot resend them.
    pub request_log: Option<File>,
    /// The list of sources, if the mount can have several.
    pub sources: Option<String>,
    /// The state of each source, keyed by its [`crate::kernel::NodeSpace`].
    pub by_source: BTreeMap<u16, InheritedSource>,
    /// The embedded cluster, if the mount has one.
    pub cluster: Option<Orphaned>,
}

impl SupervisorLink {
    /// Receives the kept items from the supervisor that started this process. Returns `None` if the
    /// process has no supervisor.
    ///
    /// # Errors
    /// Fails if the supervisor has exited or sends an invalid message.
    pub fn inherited() -> Result<Option<SupervisorLink>> {
        let Some(channel) = inherited_channel()? else { return Ok(None) };
        let gone = || Error::new(Kind::Unavailable, "the supervisor of this mount process is gone");
        let Some((Message::Kept { items: count, past }, relay)) = channel.receive()? else { return Err(gone()) };
        let mut kept = KeptItems::new();
        for _ in 0..count {
            let Some((Message::Keep { item, text }, fd)) = channel.receive()? else { return Err(gone()) };
            kept.insert(item, (text, fd));
        }
        Ok(Some(SupervisorLink {
            channel: Mutex::new(Arc::new(channel)),
            kept: Mutex::new(kept),
            exiting: AtomicBool::new(false),
            history: Mutex::new(past),
            options: Mutex::default(),
            request: watch::Sender::default(),
            relay: relay.map(NotifyRelay::new),
        }))
    }

    /// Spawns a thread that receives the supervisor's messages. If the supervisor dies, the thread
    /// starts a new one.
    ///
    /// There are two exceptions:
    ///
    /// - If a service manager such as systemd will restart the mount, this process kills itself.
    /// - A sidecar runs inside a pod and cannot start a supervisor on the host. It keeps serving
    ///   until a new supervisor listens for the volume at `mountpoint`. The process then kills
    ///   itself, so that its successor connects to the new supervisor.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn spawn_monitor(self: &Arc<Self>, mountpoint: &Path) -> Result<()> {
        let this = self.clone();
        let volume = this.is_sidecar().then(|| VolumeSocket::new(mountpoint));
        let wait = move || {
            let mut deaths = 0;
            loop {
                let begun = Instant::now();
                this.receive_messages();
                if this.exiting.load(SeqCst) {
                    return;
                }
                if let Some(volume) = &volume {
                    warn!("this volume has no supervisor; the pod will see errors if this process dies now");
                    volume.wait_for_another();
                }
                if volume.is_some() || manager::will_restart() {
                    error!("the supervisor of this mount is gone; exiting so that a successor can take over");
                    // Exit as in a crash, so that nothing the successor needs is cleaned up.
                    if let Err(e) =
                        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)
                    {
                        error!(error = %e, "this process cannot kill itself");
                    }
                }
                deaths = if begun.elapsed() > UPTIME_MIN { 1 } else { deaths + 1 };
                let started = if deaths > SUPERVISORS_MAX { Err(crash_loop_error()) } else { this.start_supervisor() };
                match started {
                    Ok(pid) => warn!(pid, "the supervisor of this mount died; started a new supervisor"),
                    Err(e) => {
                        error!(error = %e, "the supervisor of this mount is gone; the mount will fail if this \
                            process dies");
                        return;
                    }
                }
            }
        };
        std::thread::Builder::new().name("efc-link".into()).spawn(wait)?;
        Ok(())
    }

    /// Handles the supervisor's messages until the channel closes.
    fn receive_messages(&self) {
        let channel = self.channel.lock().clone();
        while let Ok(Some((message, _))) = channel.receive() {
            match message {
                Message::Event(event) => self.record_event(event),
                Message::Upgrade(upgrade) => drop(self.request.send_replace(SupervisorRequest::Upgrade(upgrade))),
                Message::Leave => drop(self.request.send_replace(SupervisorRequest::Leave)),
                _ => {}
            }
        }
    }

    /// Records the takeover with which this process started serving.
    fn record_event(&self, event: Event) {
        let mut history = self.history.lock();
        if event.what == "upgrade" {
            // All other kinds of takeover were counted before this process started.
            history.count(&event.what);
        }
        observe(event.pause_ms);
        history.remember(event);
        expose(&history.failovers);
    }

    /// Publishes the mount's earlier takeovers in this process's metrics.
    pub fn expose(&self) {
        let history = self.history.lock();
        for pause in &history.pauses_ms {
            observe(*pause);
        }
        expose(&history.failovers);
    }

    /// Starts a new supervisor for this process, sends it all items, and returns its pid.
    fn start_supervisor(&self) -> Result<u32> {
        let kept = self.kept.lock();
        let text = "the supervisor died and was replaced";
        self.history.lock().remember(Event::new("supervisor", std::process::id(), Duration::ZERO, text, 0));
        // Use the running executable, so that both sides speak the same protocol version.
        let (child, channel) =
            start(Path::new(program::RUNNING), self.options.lock().iter(), Some(std::process::id()))?;
        send_state(&channel, &kept, &self.history.lock(), None)?;
        channel.send(&Message::Ready, None)?;
        *self.channel.lock() = Arc::new(channel);
        let started = child.pid;
        reap_later(child)?;
        Ok(started)
    }

    /// Returns whether this process serves a mount that was created outside its container (see
    /// [`super::pod`]).
    pub fn is_sidecar(&self) -> bool {
        self.relay.is_some()
    }

    /// Returns the notification relay that a sidecar's FUSE session needs.
    pub fn relay(&self) -> Option<NotifyRelay> {
        self.relay.clone()
    }

    /// Returns the connection of a mount that the supervisor created and no process has served yet.
    ///
    /// # Errors
    /// Fails if the process has run out of descriptors.
    pub fn new_mount(&self) -> Result<Option<OwnedFd>> {
        let kept = self.kept.lock();
        if super::can_resume(&kept) {
            return Ok(None);
        }
        let fd = kept.get(&Item::Connection).and_then(|(_, fd)| fd.as_ref());
        Ok(fd.map(OwnedFd::try_clone).transpose()?)
    }

    /// Returns whether a predecessor left enough state for a takeover.
    pub fn can_resume(&self) -> bool {
        super::can_resume(&self.kept.lock())
    }

    /// Returns the predecessor's state if it is sufficient for a takeover. Call this before the
    /// first [`Self::keep`].
    ///
    /// # Errors
    /// Fails if the process has run out of descriptors.
    pub fn inherited_state(&self) -> Result<Option<InheritedState>> {
        let kept = self.kept.lock();
        let text = |item| kept.get(&item).map(|(text, _)| text.clone());
        let fd = |item| kept.get(&item).and_then(|(_, fd)| fd.as_ref()).map(OwnedFd::try_clone).transpose();
        if !super::can_resume(&kept) {
            return Ok(None);
        }
        let (Some(connection), Some(init)) = (fd(Item::Connection)?, text(Item::Init)) else { return Ok(None) };
        let duplicates = fd(Item::Duplicates)?.map(File::from);
        let sources = text(Item::Sources);
        let mut by_source: BTreeMap<u16, InheritedSource> = BTreeMap::new();
        for item in kept.keys() {
            let Item::Of(source, part) = item else { continue };
            let state = by_source.entry(*source).or_default();
            let fd = fd(*item)?;
            match (part, fd) {
                (SourceItem::Session, _) => state.session = text(*item),
                (SourceItem::Nodes, fd) => state.nodes = fd.map(File::from),
                (SourceItem::Staging, fd) => state.staging = fd.map(File::from),
                (SourceItem::Volumes, fd) => state.volumes = fd.map(File::from),
                (SourceItem::File(node), Some(file)) => drop(state.files.insert(*node, file)),
                (SourceItem::Staged(number), Some(file)) => drop(state.staged.insert(*number, file)),
                (SourceItem::File(_) | SourceItem::Staged(_), None) => {}
            }
        }
        let cluster = match (fd(Item::Lifeline)?, fd(Item::DataDir)?, text(Item::Cluster)) {
            (Some(lifeline), Some(lock), Some(running)) => Some(Orphaned { lifeline, lock, running }),
            _ => None,
        };
        let request_log = fd(MountFile::RequestLog.item())?.map(File::from);
        Ok(Some(InheritedState { connection, init, duplicates, request_log, sources, by_source, cluster }))
    }

    /// Asks the supervisor to keep an item for the next process, replacing its previous value.
    ///
    /// # Errors
    /// Fails if `fd` cannot be duplicated or the message cannot be encoded.
    pub fn keep(&self, item: Item, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        let ours = fd.map(|fd| fd.try_clone_to_owned()).transpose()?;
        let mut kept = self.kept.lock();
        self.send_update(&Message::Keep { item, text: text.into() }, fd)?;
        kept.insert(item, (text.into(), ours));
        Ok(())
    }

    /// Returns a predecessor's descriptor, or else creates one and asks the supervisor to keep it.
    pub(crate) fn inherit_or_create(&self, file: MountFile, create: fn() -> Result<OwnedFd>) -> Result<OwnedFd> {
        if let Some((_, Some(fd))) = self.kept.lock().get(&file.item()) {
            return Ok(fd.try_clone()?);
        }
        let fd = create()?;
        self.keep_file(file, fd.as_fd())?;
        Ok(fd)
    }

    /// Asks the supervisor to keep a descriptor for the next process.
    pub(crate) fn keep_file(&self, file: MountFile, fd: BorrowedFd<'_>) -> Result<()> {
        self.keep(file.item(), "", Some(fd))
    }

    /// Asks the supervisor to discard an item.
    ///
    /// # Errors
    /// Fails if the message cannot be encoded or sent.
    pub fn drop_item(&self, item: Item) -> Result<()> {
        let mut kept = self.kept.lock();
        kept.remove(&item);
        self.send_update(&Message::Drop { item }, None)
    }

    /// Removes all items of the source that has `space`.
    pub(crate) fn drop_source(&self, space: u16) -> Result<()> {
        let is_its = |item: &Item| matches!(item, Item::Of(source, _) if *source == space);
        let items: Vec<Item> = self.kept.lock().keys().copied().filter(is_its).collect();
        for item in items {
            self.drop_item(item)?;
        }
        Ok(())
    }

    /// Sends a state update. A dead supervisor is not an error, because its replacement receives
    /// the complete state.
    fn send_update(&self, message: &Message, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        match self.channel.lock().send(message, fd) {
            Err(e) if e.is(Kind::Unavailable) => Ok(()),
            other => other,
        }
    }

    /// Subscribes to the supervisor's requests.
    pub fn requests(&self) -> watch::Receiver<SupervisorRequest> {
        self.request.subscribe()
    }

    /// Returns the mount's recent crashes, upgrades and similar events.
    pub fn events(&self) -> Vec<Event> {
        self.history.lock().events.clone()
    }

    /// Returns the number of takeovers and the most recent one.
    pub fn takeovers(&self) -> (u64, Option<Event>) {
        let history = self.history.lock();
        let last = history.events.iter().rfind(|e| e.is_takeover()).cloned();
        (history.failovers.values().sum(), last)
    }

    /// Records changed mount options, so that successors start with them.
    ///
    /// # Errors
    /// Fails if the message cannot be encoded or sent.
    pub fn set_options(&self, new: Vec<String>) -> Result<()> {
        options::replace(&mut self.options.lock(), &new);
        self.send_update(&Message::Options(new), None)
    }

    /// Requests an upgrade. The supervisor responds with [`SupervisorRequest::Leave`].
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the supervisor has exited.
    pub fn upgrade(&self, upgrade: Upgrade) -> Result<()> {
        self.channel.lock().send(&Message::Upgrade(upgrade), None)
    }

    /// Reports that this process has recorded all state and stopped replying to the kernel.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the supervisor has exited.
    pub fn report_handover(&self) -> Result<()> {
        self.exiting.store(true, SeqCst);
        self.channel.lock().send(&Message::Left, None)
    }

    /// Reports that the mount is ready.
    pub fn ready(&self) {
        if let Err(e) = self.channel.lock().send(&Message::Ready, None) {
            warn!(error = %e, "cannot notify the supervisor that the mount is ready");
        }
    }

    /// Reports that this process is exiting deliberately, possibly after an error, and exits.
    pub fn exit(&self, error: Option<Error>) -> ! {
        self.exiting.store(true, SeqCst);
        let code = error.as_ref().map_or(0, |e| e.kind().exit_code());
        let (text, gist) = error.map(|e| (e.to_string(), e.gist())).unzip();
        // The error can be ignored, because a dead supervisor cannot mistake the exit for a crash.
        let _ = self.channel.lock().send(&Message::Bye { code, text, gist: gist.unwrap_or_default() }, None);
        std::process::exit(code.into())
    }
}

impl SuccessorStore for SupervisorLink {
    fn keep_cluster(&self, lifeline: BorrowedFd<'_>, lock: BorrowedFd<'_>) -> Result<()> {
        self.keep(Item::Lifeline, "", Some(lifeline))?;
        self.keep(Item::DataDir, "", Some(lock))
    }

    fn keep_running(&self, running: &str) -> Result<()> {
        self.keep(Item::Cluster, running, None)
    }

    fn release_cluster(&self) {
        for item in [Item::Cluster, Item::DataDir, Item::Lifeline] {
            if let Err(e) = self.drop_item(item) {
                warn!(error = %e, "cannot notify the supervisor that the embedded cluster is stopping");
            }
        }
    }

    /// Uses a file, because a large ring exceeds a message.
    fn keep_masters_answers(&self, text: &str) -> Result<()> {
        self.keep(MASTERS_ANSWERS, "", Some(manager::in_memory(text)?.as_fd()))
    }

    fn masters_answers(&self) -> Option<Vec<u8>> {
        let kept = self.kept.lock();
        if !super::can_resume(&kept) {
            return None;
        }
        let fd = kept.get(&MASTERS_ANSWERS)?.1.as_ref()?;
        let file = File::from(fd.try_clone().ok()?);
        let mut text = vec![0; file.metadata().ok()?.len() as usize];
        file.read_exact_at(&mut text, 0).ok().map(|()| text)
    }
}
