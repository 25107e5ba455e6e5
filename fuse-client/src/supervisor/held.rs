//! The mount process's side of its supervisor. It has everything that the supervisor keeps, so when the supervisor is gone it starts another.

use super::line::{Event, Item, Line, Message, Part, Past, Upgrade};
use super::sidecar::Volume;
use super::{Kept, LIFE_MIN, inherited_line, manager, reap_later, start, tell_all};
use crate::embedded::Orphaned;
use crate::kernel::{NodeSpace, Outside};
use crate::options;
use crate::program;
use efc_common::metrics::{counter, histogram};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::{error, warn};

/// So many supervisors in a row that live less than [`LIFE_MIN`], and no more are started.
const SUPERVISORS_MAX: u32 = 5;

/// One takeover more.
fn observe(pause_ms: u64) {
    histogram!("efc_failover_seconds").record(pause_ms as f64 / 1e3);
}

fn expose(failovers: &BTreeMap<String, u64>) {
    for (reason, count) in failovers {
        counter!("efc_failover_total", "reason" => reason.clone()).absolute(*count);
    }
}

fn quick_deaths() -> Error {
    Error::new(Kind::Io, format!("{SUPERVISORS_MAX} supervisors in a row ended at once"))
}

/// What a mount process has of its supervisor.
#[derive(Debug)]
pub struct Held {
    line: Mutex<Arc<Line>>,
    /// What the supervisor keeps. Held while it is told of more, so that another one is told of everything.
    kept: Mutex<Kept>,
    /// This process ends: it needs no supervisor any more.
    ends: AtomicBool,
    past: Mutex<Past>,
    /// What was set since this process began.
    options: Mutex<Vec<String>>,
    /// What the supervisor wants.
    wish: watch::Sender<Wish>,
    /// What this process has outside of its container, if it is a sidecar.
    outside: Option<Outside>,
}

/// What a supervisor wants of its mount process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Wish {
    /// Nothing.
    #[default]
    Nothing,
    /// That it has another program started in its place.
    Upgrade(Upgrade),
    /// That it leaves.
    Leave,
}

/// What a predecessor left.
#[derive(Debug)]
pub struct Left {
    /// The connection.
    pub connection: OwnedFd,
    /// Its INIT record.
    pub init: String,
    /// Requests that it must not have done twice.
    pub outcomes: Option<File>,
    /// Its sources, where it could have several.
    pub sources: Option<String>,
    /// What it left of each source, by [`crate::kernel::NodeSpace`].
    pub of: BTreeMap<u16, LeftOfSource>,
    /// Its embedded cluster.
    pub cluster: Option<Orphaned>,
}

/// What a predecessor left of one source.
#[derive(Debug, Default)]
pub struct LeftOfSource {
    /// Its journal.
    pub nodes: Option<File>,
    /// Its session with the masters.
    pub session: Option<String>,
    /// Files that are open without a name, by node.
    pub files: HashMap<u64, OwnedFd>,
    /// The memory in which drafts are staged.
    pub staging: Option<File>,
    /// Files in which others are, by number.
    pub staged: HashMap<u64, OwnedFd>,
    /// What it had used of volumes.
    pub volumes: Option<File>,
}

/// Has the supervisor keep things of one source.
#[derive(Debug, Clone)]
pub struct Keeper {
    held: Arc<Held>,
    source: u16,
}

impl Keeper {
    /// That of the source whose nodes have this space.
    pub fn new(held: Arc<Held>, space: NodeSpace) -> Keeper {
        Keeper { held, source: space.0 }
    }

    /// As [`Held::keep`].
    ///
    /// # Errors
    /// Those of [`Held::keep`].
    pub fn keep(&self, part: Part, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        self.held.keep(Item::Of(self.source, part), text, fd)
    }

    /// As [`Held::drop_item`].
    ///
    /// # Errors
    /// Those of [`Held::drop_item`].
    pub fn drop_part(&self, part: Part) -> Result<()> {
        self.held.drop_item(Item::Of(self.source, part))
    }

    /// The source is gone: nothing of it need be kept any more.
    ///
    /// # Errors
    /// Those of [`Held::drop_item`].
    pub fn drop_all(&self) -> Result<()> {
        let is_ours = |item: &Item| matches!(item, Item::Of(source, _) if *source == self.source);
        let ours: Vec<Item> = self.held.kept.lock().keys().copied().filter(is_ours).collect();
        ours.into_iter().try_for_each(|item| self.held.drop_item(item))
    }
}

impl Held {
    /// The supervisor that started this process, if one did.
    ///
    /// # Errors
    /// When it says something that is not understood.
    pub fn inherited() -> Result<Option<Held>> {
        let Some(line) = inherited_line()? else { return Ok(None) };
        let gone = || Error::new(Kind::Unavailable, "the supervisor of this mount process is gone");
        let Some((Message::Kept { items: count, past }, outside)) = line.receive()? else { return Err(gone()) };
        let mut kept = Kept::new();
        for _ in 0..count {
            let Some((Message::Keep { item, text }, fd)) = line.receive()? else { return Err(gone()) };
            kept.insert(item, (text, fd));
        }
        Ok(Some(Held {
            line: Mutex::new(Arc::new(line)),
            kept: Mutex::new(kept),
            ends: AtomicBool::new(false),
            past: Mutex::new(past),
            options: Mutex::default(),
            wish: watch::Sender::default(),
            outside: outside.map(Outside::new),
        }))
    }

    /// Hears the supervisor, and starts another when it is gone. A sidecar cannot do that. It
    /// serves on until another supervisor listens for the volume at `mountpoint`.
    ///
    /// # Errors
    /// When no thread can be had.
    pub fn guard(self: &Arc<Self>, mountpoint: &Path) -> Result<()> {
        let this = self.clone();
        let volume = this.is_sidecar().then(|| Volume::new(mountpoint));
        let wait = move || {
            let mut deaths = 0;
            loop {
                let begun = Instant::now();
                this.hear();
                if this.ends.load(SeqCst) {
                    return;
                }
                if let Some(volume) = &volume {
                    warn!("nobody keeps this volume at the moment; if this process dies now, the pod sees errors");
                    volume.wait_for_another();
                }
                if volume.is_some() || manager::starts_again() {
                    error!("the supervisor of this mount is gone; this process ends, and the next one begins anew");
                    // As a crash: nothing may be cleaned up that the next one goes on with.
                    if let Err(e) =
                        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)
                    {
                        error!(error = %e, "this process does not end");
                    }
                }
                deaths = if begun.elapsed() > LIFE_MIN { 1 } else { deaths + 1 };
                let started = if deaths > SUPERVISORS_MAX { Err(quick_deaths()) } else { this.start_supervisor() };
                match started {
                    Ok(pid) => warn!(pid, "the supervisor of this mount was gone; another holds it"),
                    Err(e) => {
                        error!(error = %e, "the supervisor of this mount is gone; if this process dies, nobody takes over");
                        return;
                    }
                }
            }
        };
        std::thread::Builder::new().name("efc-held".into()).spawn(wait)?;
        Ok(())
    }

    /// Hears the supervisor until it is gone.
    fn hear(&self) {
        let line = self.line.lock().clone();
        while let Ok(Some((message, _))) = line.receive() {
            match message {
                Message::Event(event) => self.happened(event),
                Message::Upgrade(upgrade) => drop(self.wish.send_replace(Wish::Upgrade(upgrade))),
                Message::Leave => drop(self.wish.send_replace(Wish::Leave)),
                _ => {}
            }
        }
    }

    /// This process serves since then.
    fn happened(&self, event: Event) {
        let mut past = self.past.lock();
        if event.what == "upgrade" {
            // What else it is replaced for was counted before it began.
            past.count(&event.what);
        }
        observe(event.pause_ms);
        past.remember(event);
        expose(&past.failovers);
    }

    /// Shows what happened so far in the metrics of this process.
    pub fn expose(&self) {
        let past = self.past.lock();
        past.pauses_ms.iter().for_each(|pause| observe(*pause));
        expose(&past.failovers);
    }

    /// Starts a supervisor for this process, and gives it everything. Its process.
    fn start_supervisor(&self) -> Result<u32> {
        let kept = self.kept.lock();
        let text = "the supervisor was gone; another holds the mount";
        self.past.lock().remember(Event::new("supervisor", std::process::id(), Duration::ZERO, text, 0));
        // The two have to understand each other, so both are this version.
        let (child, line) = start(Path::new(program::RUNNING), self.options.lock().iter(), Some(std::process::id()))?;
        tell_all(&line, &kept, &self.past.lock(), None)?;
        line.send(&Message::Ready, None)?;
        *self.line.lock() = Arc::new(line);
        let started = child.pid;
        reap_later(child)?;
        Ok(started)
    }

    /// Does this process serve the volume of its pod, which was mounted outside ([`super::pod`])?
    pub fn is_sidecar(&self) -> bool {
        self.outside.is_some()
    }

    /// What the session of a sidecar needs.
    pub fn outside(&self) -> Option<Outside> {
        self.outside.clone()
    }

    /// The connection of a mount that is there and that nobody has served yet.
    ///
    /// # Errors
    /// When there are no descriptors left.
    pub fn new_mount(&self) -> Result<Option<OwnedFd>> {
        let kept = self.kept.lock();
        let fd = kept.get(&Item::Connection).and_then(|(_, fd)| fd.as_ref());
        Ok(fd.filter(|_| !super::can_go_on(&kept)).map(OwnedFd::try_clone).transpose()?)
    }

    /// Was there a process before this one, that left what is needed to go on?
    pub fn goes_on(&self) -> bool {
        super::can_go_on(&self.kept.lock())
    }

    /// What a predecessor left, if it left all that is needed. To be asked before anything is kept.
    ///
    /// # Errors
    /// When there are no descriptors left.
    pub fn left_behind(&self) -> Result<Option<Left>> {
        let kept = self.kept.lock();
        let text = |item| kept.get(&item).map(|(text, _)| text.clone());
        let fd = |item| kept.get(&item).and_then(|(_, fd)| fd.as_ref()).map(OwnedFd::try_clone).transpose();
        if !super::can_go_on(&kept) {
            return Ok(None);
        }
        let (Some(connection), Some(init)) = (fd(Item::Connection)?, text(Item::Init)) else { return Ok(None) };
        let (outcomes, sources) = (fd(Item::Outcomes)?.map(File::from), text(Item::Sources));
        let mut of: BTreeMap<u16, LeftOfSource> = BTreeMap::new();
        for item in kept.keys() {
            let Item::Of(source, part) = item else { continue };
            let (left, fd) = (of.entry(*source).or_default(), fd(*item)?);
            match (part, fd) {
                (Part::Session, _) => left.session = text(*item),
                (Part::Nodes, fd) => left.nodes = fd.map(File::from),
                (Part::Staging, fd) => left.staging = fd.map(File::from),
                (Part::Volumes, fd) => left.volumes = fd.map(File::from),
                (Part::File(node), Some(file)) => drop(left.files.insert(*node, file)),
                (Part::Staged(number), Some(file)) => drop(left.staged.insert(*number, file)),
                (Part::File(_) | Part::Staged(_), None) => {}
            }
        }
        let cluster = match (fd(Item::Lifeline)?, fd(Item::DataDir)?, text(Item::Cluster)) {
            (Some(lifeline), Some(lock), Some(running)) => Some(Orphaned { lifeline, lock, running }),
            _ => None,
        };
        Ok(Some(Left { connection, init, outcomes, sources, of, cluster }))
    }

    /// Has the supervisor keep something for the next process.
    ///
    /// # Errors
    /// What the system said.
    pub fn keep(&self, item: Item, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        let ours = fd.map(|fd| fd.try_clone_to_owned()).transpose()?;
        let mut kept = self.kept.lock();
        kept.insert(item, (text.into(), ours));
        self.say(&Message::Keep { item, text: text.into() }, fd)
    }

    /// It need not be kept any more.
    ///
    /// # Errors
    /// As [`Held::keep`].
    pub fn drop_item(&self, item: Item) -> Result<()> {
        let mut kept = self.kept.lock();
        kept.remove(&item);
        self.say(&Message::Drop { item }, None)
    }

    /// Says what another supervisor is told as well, should this one be gone.
    fn say(&self, message: &Message, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        match self.line.lock().send(message, fd) {
            Err(e) if e.is(Kind::Unavailable) => Ok(()),
            other => other,
        }
    }

    /// What the supervisor wants, from now on.
    pub fn wishes(&self) -> watch::Receiver<Wish> {
        self.wish.subscribe()
    }

    /// What happened to the mount's processes.
    pub fn events(&self) -> Vec<Event> {
        self.past.lock().events.clone()
    }

    /// How often the mount's process was replaced, and the last time.
    pub fn takeovers(&self) -> (u64, Option<Event>) {
        let past = self.past.lock();
        let last = past.events.iter().rfind(|e| e.is_takeover()).cloned();
        (past.failovers.values().sum(), last)
    }

    /// Successors are to begin with these options as well.
    ///
    /// # Errors
    /// As [`Held::keep`].
    pub fn set_options(&self, new: Vec<String>) -> Result<()> {
        options::replace(&mut self.options.lock(), &new);
        self.say(&Message::Options(new), None)
    }

    /// Has the supervisor start another program in the place of this process, which will be told to leave.
    ///
    /// # Errors
    /// As [`Held::keep`].
    pub fn upgrade(&self, upgrade: Upgrade) -> Result<()> {
        self.line.lock().send(&Message::Upgrade(upgrade), None)
    }

    /// Everything is written down, and nothing is answered any more.
    ///
    /// # Errors
    /// As [`Held::keep`].
    pub fn left(&self) -> Result<()> {
        self.ends.store(true, SeqCst);
        self.line.lock().send(&Message::Left, None)
    }

    /// The mount answers.
    pub fn ready(&self) {
        if let Err(e) = self.line.lock().send(&Message::Ready, None) {
            warn!(error = %e, "nobody was told that the mount answers");
        }
    }

    /// This process ends by itself.
    pub fn bye(&self, code: u8, text: Option<String>) {
        self.ends.store(true, SeqCst);
        // Without a supervisor there is nobody who would start another.
        let _ = self.line.lock().send(&Message::Bye { code, text }, None);
    }
}
