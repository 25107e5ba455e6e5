//! The supervisor: a small process that keeps a mount alive by replacing its mount process after a
//! crash or hang, or for an upgrade (see docs/design/failover.md).
//!
//! The mount process sends the supervisor every [`Item`] that a replacement (the successor) would
//! need, such as the /dev/fuse descriptor and the journal. The supervisor keeps these items and
//! passes them to each process that it starts.
//!
//! The supervisor is deliberately simple, so that it rarely fails. It never opens a file on the
//! mount, uses the network or starts an async runtime. One thread waits for messages, signals and
//! the exit of the mount process. Another probes the mount every second. A service manager
//! ([`manager`]) can keep a second copy of the items in case both processes die.

pub mod channel;
mod child;
pub mod container;
mod host;
mod killed;
mod link;
mod manager;
pub mod node;
pub(crate) mod pod;
pub mod replace;
mod report;
mod restarts;
pub mod sidecar;
mod signal;
mod spawn;
mod watch;

pub(crate) use link::MountFile;
pub use link::{InheritedState, SupervisorLink, SupervisorRequest};
pub use manager::{MANAGER_ENV_VARS, has_inherited_mount};
pub(crate) use report::StartupReport;

use crate::control;
use crate::kernel::Mount;
use crate::shared::UsageMonitor;
use channel::{Channel, Event, FailoverHistory, Item, Message, Upgrade, wait_for_input};
use child::{inherited_channel, reap_later, start, terminate};
use efc_common::cli::set_process_name;
use efc_common::{Error, Kind, Result};
use efc_source::options;
use efc_source::program;
use efc_source::spec::MountSpec;
use efc_vfs::SourceItem;
use manager::{Manager, SupervisorState};
use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use restarts::{EARLY_EXITS_MAX, PAUSE, PAUSE_MAX, RestartBackoff, UPTIME_MIN};
use signal::signals;
use spawn::{Spawned, start_orphan_reaper};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tracing::{debug, error, info, warn};
use watch::Watchdog;

/// How long a mount process may take to hand over. It is then killed and replaced as after a crash.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a new program may take to become ready before the upgrade is rolled back. This must be
/// shorter than a lease, or a program that hangs would cost the mount its advisory locks.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// The environment variable that gives a replacement supervisor the pid of the running mount
/// process.
const ADOPT_PID_VAR: &str = "EFC_HELD_PID";
/// The interval between periodic checks.
const TICK_MS: u16 = 200;
/// A mount counts as hung if a probe takes this long. This leaves a successor time to resume the
/// mount's session with the masters, which expires 10 s after its last renewal.
const HANG_AFTER: Duration = Duration::from_secs(4);
/// How long a successor may take to become ready before it is replaced as well.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The supervisor's record of the mount process that is currently running.
struct ProcessRun {
    pid: u32,
    /// `pid` in the form needed to send signals.
    process: rustix::process::Pid,
    begun: Instant,
    /// The result with which the process exits, once it has reported that.
    bye: Option<Result<()>>,
    handed_over: bool,
    /// Whether the supervisor has already sent SIGKILL.
    killed: bool,
}

/// The way in which a mount process exited.
enum ProcessExit {
    /// The process reported its result.
    Reported(Result<()>),
    /// The process handed the mount over for an upgrade.
    HandedOver,
    /// The process crashed or was killed. The string describes its exit status.
    Died(String),
}

/// Runs a supervisor, which starts the mount process and replaces it whenever it dies. Calls
/// `ready` when the mount first responds.
///
/// # Errors
/// Returns the error that the mount process reported, or an error if it keeps crashing.
pub(crate) fn run(spec: &MountSpec, ready: impl FnOnce()) -> Result<()> {
    Supervisor::new(spec, None)?.supervise(ready)
}

/// Runs a replacement supervisor for a mount process whose supervisor has died. Returns `None` if
/// this process was not started for that purpose.
///
/// # Errors
/// See [`run`].
pub(crate) fn run_replacement(spec: &MountSpec) -> Option<Result<()>> {
    let pid = std::env::var(ADOPT_PID_VAR).ok()?.parse().ok()?;
    let again = || {
        spec.log.install()?;
        let channel = inherited_channel()?.ok_or_else(|| {
            Error::new(Kind::Invalid, "the replacement supervisor has no channel to its mount process")
        })?;
        Supervisor::new(spec, Some((pid, channel)))?.supervise(|| {})
    };
    Some(again())
}

/// The items kept for a successor, each with its text and optional descriptor.
type KeptItems = BTreeMap<Item, (String, Option<OwnedFd>)>;

struct Supervisor {
    mountpoint: PathBuf,
    /// The running mount process that a replacement supervisor adopts.
    adopted: Option<(u32, Channel)>,
    /// The path of the program that serves the mount. Another version may have replaced the file.
    program: PathBuf,
    /// The open executable of the mount process. This exact version is restarted after a crash,
    /// because another version may record the mount's state differently.
    running: Option<File>,
    /// Options that were set after mounting and override the original ones.
    options: Vec<String>,
    /// The upgrade in progress, until the new program is ready or has failed.
    trial: Option<Upgrade>,
    history: FailoverHistory,
    /// When the current gap in service began, if there is one.
    idle_since: Option<Instant>,
    /// Whether the current mount process has reported that it is ready.
    is_ready: bool,
    kept: KeptItems,
    /// The service manager, which gets a copy of `kept`.
    manager: Manager,
    signals: SignalFd,
    backoff: RestartBackoff,
    /// The reason, details and upgrade id (or 0) of the failure behind the current outage. They
    /// become an [`Event`] once a successor is ready.
    failure: Option<(String, String, u64)>,
    watch: Option<Watchdog>,
    /// Set if the process was killed for not responding. The text says where its stacks were saved.
    hung: Option<String>,
    /// Whether a signal has requested an unmount.
    stopping: bool,
    /// The monitor that unmounts a shared mount once it is unused.
    users: Option<UsageMonitor>,
}

impl Supervisor {
    fn new(spec: &MountSpec, adopted: Option<(u32, Channel)>) -> Result<Supervisor> {
        set_process_name(c"efc-supervisor");
        host::enter()?;
        let signals = signals(&[Signal::SIGTERM, Signal::SIGINT, Signal::SIGUSR2])?;
        if std::process::id() == 1 {
            start_orphan_reaper()?;
        }
        let program = program::to_start();
        let (manager, kept) = Manager::of_this_process()?;
        let mut supervisor = Supervisor {
            mountpoint: spec.mountpoint.clone(),
            adopted,
            program,
            running: None,
            options: Vec::new(),
            trial: None,
            history: FailoverHistory::default(),
            idle_since: None,
            is_ready: false,
            kept,
            manager,
            signals,
            backoff: RestartBackoff::default(),
            failure: None,
            watch: None,
            hung: None,
            stopping: false,
            users: UsageMonitor::for_mountpoint(&spec.mountpoint)?,
        };
        supervisor.restore()?;
        Ok(supervisor)
    }

    /// Restores the state that the service manager kept from a previous supervisor.
    fn restore(&mut self) -> Result<()> {
        if let Some((text, _)) = self.kept.remove(&Item::Memory) {
            let memory: SupervisorState = serde_json::from_str(&text).map_err(|e| {
                Error::new(Kind::Corrupt, "the saved state of the previous supervisor is invalid").caused_by(e)
            })?;
            self.program = memory.program.map_or_else(|| self.program.clone(), PathBuf::from);
            self.options = memory.options;
            self.history = memory.past;
        }
        if self.can_resume() {
            warn!(
                "the previous supervisor and its mount process died; resuming from the state that the service \
                 manager kept"
            );
            self.idle_since = Some(Instant::now());
            self.history.count("restart");
            self.failure = Some(("restart".into(), "both the supervisor and the mount process died".into(), 0));
        }
        Ok(())
    }

    /// Saves the supervisor's own state with the service manager.
    fn save(&mut self) {
        let program = self.program.to_str().map(String::from).filter(|p| p != program::RUNNING);
        let memory = SupervisorState { program, options: self.options.clone(), past: self.history.clone() };
        match serde_json::to_string(&memory) {
            Ok(text) => self.manager.keep(Item::Memory, &text, None),
            Err(e) => warn!(error = %e, "cannot save the supervisor's state with the service manager"),
        }
    }

    fn supervise(mut self, ready: impl FnOnce()) -> Result<()> {
        let done = self.run(ready);
        if let Some(users) = &self.users {
            users.detach_dead_view();
        }
        done.inspect_err(|e| self.manager.failed(e))
    }

    fn run(&mut self, ready: impl FnOnce()) -> Result<()> {
        let mut ready = Some(ready);
        loop {
            let begun = Instant::now();
            let is_first = !self.can_resume() && self.adopted.is_none();
            let end = self.run_process(&mut || {
                if let Some(notify) = ready.take() {
                    notify();
                }
            })?;
            let (reason, text) = match end {
                ProcessExit::Reported(Ok(())) => return Ok(()),
                // A stop was requested before the process had any state for a successor to flush.
                _ if self.stopping && !self.can_resume() => return self.remove_mount(),
                ProcessExit::HandedOver => ("upgrade", String::new()),
                // The new program never served, so the previous process's state is intact.
                ProcessExit::Reported(Err(e)) if self.trial.is_some() => ("upgrade_failed", e.to_string()),
                ProcessExit::Died(_) if self.trial.is_some() && self.hung.take().is_some() => {
                    ("upgrade_failed", format!("it did not serve within {} s", TRIAL_TIMEOUT.as_secs()))
                }
                ProcessExit::Died(status) if self.trial.is_some() => ("upgrade_failed", status),
                // The error is final if the process was serving or no takeover is possible.
                // Otherwise a successor failed to start. That is retried, because the dying
                // predecessor may still have held a resource that the successor needed.
                ProcessExit::Reported(Err(e)) if self.is_ready || !self.can_resume() => return Err(e),
                // Nobody uses the mount yet, and its user waits for the reason.
                ProcessExit::Reported(Err(e)) if is_first => return self.remove_mount().and(Err(e)),
                ProcessExit::Reported(Err(e)) => {
                    // An origin or a master may relent, and giving up would lose the dirty files.
                    let may_pass = matches!(e.kind(), Kind::PermissionDenied | Kind::Unavailable | Kind::Timeout);
                    let is_staging = self.kept.keys().any(|item| matches!(item, Item::Of(_, SourceItem::Staging)));
                    if may_pass && (is_staging || !(self.stopping || is_closed(&self.kept)?)) {
                        self.backoff.excuse_next_exit();
                    }
                    ("failed", e.to_string())
                }
                ProcessExit::Died(status) if !self.can_resume() => {
                    let text =
                        format!("the mount process is gone and did not save enough state for a takeover ({status})");
                    return Err(Error::new(Kind::Io, text));
                }
                ProcessExit::Died(status) => match self.hung.take() {
                    Some(saved) => ("hang", format!("{status}; {saved}")),
                    None => ("crash", status),
                },
            };
            self.handle_exit(reason, &text, begun.elapsed())?;
        }
    }

    fn remove_mount(&mut self) -> Result<()> {
        // Close the connection first, because the unmount may wait for a reply.
        for item in std::mem::take(&mut self.kept).into_keys() {
            self.manager.drop_item(item);
        }
        Mount::existing(&self.mountpoint).map_or(Ok(()), |mount| mount.unmount(true).map(drop))
    }

    /// Returns whether the kept items are sufficient for a takeover.
    fn can_resume(&self) -> bool {
        can_resume(&self.kept)
    }

    /// Records the exit of a mount process and waits until a successor may start. Aborts the mount
    /// after too many early exits.
    fn handle_exit(&mut self, reason: &str, text: &str, lived: Duration) -> Result<()> {
        self.idle_since.get_or_insert_with(Instant::now);
        let lived_s = lived.as_secs();
        match reason {
            "upgrade" => info!(lived_s, "the mount process handed over for an upgrade"),
            "upgrade_failed" => {
                error!(text, "the new program could not take the mount over; rolling back");
            }
            "failed" => warn!(text, "a mount process could not take over"),
            _ => error!(status = text, reason, lived_s, "the mount process is gone; starting a successor"),
        }
        if reason == "upgrade" {
            return Ok(());
        }
        self.history.count(reason);
        let id = self.trial.take().map_or(0, |t| t.id);
        // Keep the first failure, because later ones during the same outage are its consequences.
        self.failure.get_or_insert_with(|| (reason.into(), text.into(), id));
        if !self.backoff.wait_before_restart(lived) {
            error!(mountpoint = %self.mountpoint.display(), "the mount process keeps failing; aborting the mount");
            // This fails after a lazy unmount or in a user namespace. The connection then closes
            // when this process exits.
            let _ = Mount::existing(&self.mountpoint).and_then(|mount| mount.abort());
            let text = format!("{EARLY_EXITS_MAX} mount processes in a row exited immediately; see the log");
            return Err(Error::new(Kind::Io, text));
        }
        Ok(())
    }

    /// Records that the process `pid` is ready. Returns the new event if this completes a takeover.
    fn handle_ready(&mut self, pid: u32) -> Option<Event> {
        // If the process has already exited, keep the executable that was known before.
        self.running = fs_err::File::open(format!("/proc/{pid}/exe")).ok().map(File::from).or(self.running.take());
        let pause = self.idle_since.take().map_or(Duration::ZERO, |t| t.elapsed());
        let (what, text, upgrade) = match (self.trial.take(), self.failure.take()) {
            (Some(trial), _) => {
                info!(program = trial.program, pid, "the new program is serving the mount");
                self.program = PathBuf::from(&trial.program);
                options::replace(&mut self.options, &trial.options);
                self.history.count("upgrade");
                ("upgrade".into(), trial.program, trial.id)
            }
            (None, Some(lost)) => lost,
            (None, None) => return None,
        };
        let event = Event::new(&what, pid, pause, &text, upgrade);
        self.history.remember(event.clone());
        Some(event)
    }

    /// Starts or adopts one mount process and supervises it until it exits.
    fn run_process(&mut self, ready: &mut dyn FnMut()) -> Result<ProcessExit> {
        self.is_ready = false;
        let (pid, mut child, channel) = match self.adopted.take() {
            Some((pid, channel)) => (pid, None, channel),
            None => match self.start() {
                Ok((child, channel)) => (child.pid, Some(child), channel),
                Err(e) if self.can_resume() => return Ok(ProcessExit::Reported(Err(e))),
                Err(e) => return Err(e),
            },
        };
        self.manager.served_by(pid);
        let begun = Instant::now();
        let mut at_eof = false;
        let process = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw);
        let process = process.ok_or_else(|| Error::new(Kind::Invalid, "invalid pid"))?;
        let ended = child::watch_exit(process)?;
        let mut run = ProcessRun { pid, process, begun, bye: None, handed_over: false, killed: false };
        loop {
            let events = wait_for_input(&[channel.socket().as_fd(), ended.as_fd(), self.signals.as_fd()], TICK_MS)?;
            let readable = events[0];
            let exited = events[1];
            let signalled = events[2];
            if let Some(users) = &mut self.users
                && self.is_ready
            {
                users.check();
            }
            // Handle messages first, so that the last ones are not lost when the process exits.
            if readable {
                let message = channel.receive();
                at_eof = matches!(message, Ok(None));
                match message {
                    Ok(Some((message, fd))) => self.handle_message(&mut run, &channel, message, fd, ready),
                    Ok(None) => {}
                    Err(e) => warn!(error = %e, "cannot read a message from the mount process"),
                }
                if !at_eof {
                    continue;
                }
            }
            if exited || watch::is_dying(pid) {
                // A final message may have arrived after the channel was polled.
                if !at_eof && channel.has_more()? {
                    continue;
                }
                return self.collect_exit(run, child.take(), exited);
            }
            if signalled {
                self.handle_signals(&channel, process);
            }
            self.kill_if_late(&mut run);
        }
    }

    /// Handles one message from the mount process. `fd` is the descriptor that came with it.
    fn handle_message(
        &mut self,
        run: &mut ProcessRun,
        channel: &Channel,
        message: Message,
        fd: Option<OwnedFd>,
        ready: &mut dyn FnMut(),
    ) {
        let pid = run.pid;
        let process = run.process;
        match message {
            Message::Keep { item, text } => {
                self.manager.keep(item, &text, fd.as_ref().map(AsFd::as_fd));
                self.kept.insert(item, (text, fd));
            }
            Message::Drop { item } => {
                self.manager.drop_item(item);
                self.kept.remove(&item);
            }
            Message::Ready => {
                self.is_ready = true;
                self.watch.get_or_insert_with(|| Watchdog::start(&self.mountpoint));
                if let Some(event) = self.handle_ready(pid) {
                    send_or_log(channel, &Message::Event(event));
                }
                self.save();
                self.manager.ready();
                ready();
                // Repeat an earlier stop signal, because the predecessor that received it died
                // before it finished unmounting.
                if self.stopping {
                    terminate(process);
                }
            }
            Message::Upgrade(upgrade) => {
                info!(program = upgrade.program, "upgrade requested");
                self.idle_since = Some(Instant::now());
                self.trial = Some(upgrade);
                send_or_log(channel, &Message::Leave);
            }
            Message::Options(options) => {
                options::replace(&mut self.options, &options);
                self.save();
            }
            Message::Left => run.handed_over = true,
            Message::Bye { code: 0, .. } => run.bye = Some(Ok(())),
            Message::Bye { code, text, gist } => {
                let text = text.unwrap_or_else(|| "the mount process exited with an error".into());
                run.bye = Some(Err(Error::from_exit(code, text, gist)));
            }
            // An adopted process passes on the history of its previous supervisor.
            Message::Kept { past, .. } => self.history = past,
            Message::Event(_) | Message::Leave | Message::Certificate | Message::Serve { .. } => {}
        }
    }

    /// Reaps a process that has exited or is dying, and returns the way in which it exited.
    fn collect_exit(&self, run: ProcessRun, child: Option<Spawned>, exited: bool) -> Result<ProcessExit> {
        let status = match child {
            Some(child) if exited => spawn::describe_exit(&child.wait()?),
            Some(child) => {
                reap_later(child)?;
                "killed, not yet gone".into()
            }
            None => "it was not started by this supervisor".into(),
        };
        Ok(match run.bye {
            Some(result) => ProcessExit::Reported(result),
            // Dying during a handover is equivalent to completing it.
            None if run.handed_over || self.is_ready && self.trial.is_some() => ProcessExit::HandedOver,
            None => ProcessExit::Died(status),
        })
    }

    /// Forwards pending signals to the mount process. SIGUSR2 requests an upgrade, and any other
    /// signal stops the mount.
    fn handle_signals(&mut self, channel: &Channel, process: rustix::process::Pid) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            if signal.ssi_signo == Signal::SIGUSR2 as u32 {
                let program = self.program.display().to_string();
                send_or_log(channel, &Message::Upgrade(Upgrade { id: 0, program, options: Vec::new() }));
                continue;
            }
            info!(signal = signal.ssi_signo, "forwarding a stop signal to the mount process");
            self.stopping = true;
            terminate(process);
        }
    }

    /// Kills the mount process if it hangs, or if it takes too long to start or to hand over.
    fn kill_if_late(&mut self, run: &mut ProcessRun) {
        let pid = run.pid;
        let process = run.process;
        let begun = run.begun;
        let handing_over = self.is_ready && self.trial.is_some();
        let late = match &self.watch {
            _ if handing_over => self.idle_since.is_some_and(|t| t.elapsed() > HANDOVER_TIMEOUT),
            Some(watch) if self.is_ready => watch::is_overdue(pid, watch.hung_for(pid), HANG_AFTER),
            _ if self.trial.is_some() => watch::is_overdue(pid, begun.elapsed(), TRIAL_TIMEOUT),
            _ => !self.is_ready && watch::is_overdue(pid, begun.elapsed(), TAKEOVER_TIMEOUT),
        };
        if late && !run.killed && self.can_resume() && run.bye.is_none() {
            run.killed = true;
            let saved = watch::save_stacks(pid, &control::socket_path(&self.mountpoint).with_extension("hang"));
            error!(pid, saved, "the mount does not answer; killing its process");
            self.hung = (!handing_over).then_some(saved);
            if let Some(watch) = &self.watch {
                watch.reset();
            }
            // The process may have just exited.
            let _ = rustix::process::kill_process(process, rustix::process::Signal::KILL);
            self.is_ready &= handing_over;
        }
    }

    /// Starts a mount process and sends it all kept items.
    fn start(&self) -> Result<(Spawned, Channel)> {
        let trial = self.trial.as_ref();
        let running = self.running.as_ref().map(|f| format!("/proc/{}/fd/{}", std::process::id(), f.as_raw_fd()));
        let program = match (trial, &running) {
            (Some(trial), _) => Path::new(&trial.program),
            (None, Some(running)) => Path::new(running),
            (None, None) => &self.program,
        };
        let options = self.options.iter().chain(trial.iter().flat_map(|t| &t.options));
        let (child, channel) = start(program, options, None)?;
        if let Err(e) = send_state(&channel, &self.kept, &self.history, None) {
            warn!(error = %e, "the mount process did not receive the state kept for it");
        }
        Ok((child, channel))
    }
}

/// Returns whether `kept` is sufficient for a takeover.
fn can_resume(kept: &KeptItems) -> bool {
    Item::are_enough(|item| kept.contains_key(&item))
}

/// Returns whether the mount has been unmounted or aborted.
fn is_closed(kept: &KeptItems) -> Result<bool> {
    let Some((_, Some(connection))) = kept.get(&Item::Connection) else { return Ok(true) };
    Ok(crate::kernel::has_ended(connection)?)
}

/// Sends the history and all kept items over a new channel. `relay` is the socket for kernel
/// notifications, which only a mount process in a sidecar container gets.
fn send_state(
    channel: &Channel,
    kept: &KeptItems,
    past: &FailoverHistory,
    relay: Option<BorrowedFd<'_>>,
) -> Result<()> {
    channel.send(&Message::Kept { items: kept.len(), past: past.clone() }, relay)?;
    for (item, (text, fd)) in kept {
        channel.send(&Message::Keep { item: *item, text: text.clone() }, fd.as_ref().map(AsFd::as_fd))?;
    }
    Ok(())
}

/// Sends a message to a mount process that may have exited. Failures are only logged.
fn send_or_log(channel: &Channel, message: &Message) {
    if let Err(e) = channel.send(message, None) {
        debug!(error = %e, "cannot send a message to the mount process");
    }
}
