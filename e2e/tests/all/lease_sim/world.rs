//! The event loop of the simulation. It schedules messages, elections and faults, and checks the
//! invariants.
//!
//! Raft is modelled as shared state, the fields `term` and `sessions`. A proposal or a proof of
//! leadership succeeds only if its master has the latest term at the moment of the decision. A
//! deposed master can therefore keep running, but cannot commit anything.
//!
//! Throughout this file, `c` is the index of a client and `m` is the index of a master.

use super::client::{OpAction, PendingOp, SimClient, choose};
use super::net::{Clock, Down, SimRng, Up};
use super::origin::SimOrigin;
use efc_common::id::{Incarnation, SessionId};
use efc_common::lease::{LeaseNotice, LeaseTimings};
use efc_master::lease::{Bounds, Effect, Engine, Event};
use efc_vfs::lease::{Admission, Effect as ClientEffect, Event as ClientEvent, InvalidationTarget, OpId, RecallId};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

const CLIENTS: u64 = 4;
const FAULTS_END: Duration = Duration::from_secs(90);
const END: Duration = Duration::from_secs(170);

/// A deliberate protocol bug that the checks must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// Clients use their leases for longer than the masters wait.
    NegativeMargin,
    /// A new leader does not wait for clients to reclaim their leases.
    NoClaims,
    /// A leader fences (ends) a silent session without consensus, even after it was deposed.
    FenceAlone,
    /// Clients do not invalidate their caches when they lose a lease.
    NoInvalidation,
}

impl InjectedBug {
    pub(crate) const ALL: [InjectedBug; 4] =
        [InjectedBug::NegativeMargin, InjectedBug::NoClaims, InjectedBug::FenceAlone, InjectedBug::NoInvalidation];
}

/// The result and statistics of a run.
#[derive(Debug, Clone, Default)]
pub(crate) struct SimReport {
    pub(crate) violation: Option<String>,
    pub(crate) trace: u64,
    pub(crate) events: u64,
    pub(crate) hits: u64,
    pub(crate) changes: u64,
    pub(crate) uncached: u64,
    pub(crate) recalls: u64,
    pub(crate) lost: u64,
    pub(crate) leaders: u64,
}

impl SimReport {
    pub(crate) fn add(&mut self, o: &SimReport) {
        self.events += o.events;
        self.hits += o.hits;
        self.changes += o.changes;
        self.uncached += o.uncached;
        self.recalls += o.recalls;
        self.lost += o.lost;
        self.leaders += o.leaders;
    }
}

struct SimMaster {
    term: u64,
    engine: Engine,
    clock: Clock,
    alive: bool,
}

/// A master's action that requires consensus.
#[derive(Debug, Clone)]
enum Decision {
    Proved,
    Ended(SessionId, Incarnation),
    Opened { client: usize, after: Incarnation, sent: Duration },
    Renewed { client: usize, incarnation: Incarnation, sent: Duration },
}

/// A stage of an admitted operation.
#[derive(Debug, Clone, Copy)]
enum OpStage {
    Fetch,
    /// A read bypasses a lease that is being recalled. Its result is not cached.
    Bypass,
    Cache,
    Apply,
    Reply,
    /// The reply was lost, and the client has waited until the request can no longer be in flight.
    Unknown,
}

/// A scheduled event. A `usize` is a client or master index, with the client first if there are
/// both. A `u64` is the client's restart count when the event was scheduled.
#[derive(Debug, Clone)]
enum SimEvent {
    Up(usize, usize, Up),
    Down(usize, usize, Down),
    Decide(usize, Decision),
    MasterTick(usize),
    MasterDies(usize),
    Elect,
    ClientTick(usize, u64),
    NewOp(usize, u64),
    GiveUp(usize, u64, OpId),
    Step(usize, u64, OpId, OpStage, OpAction),
    Flushed(usize, u64, RecallId, efc_common::lease::Scope),
    Invalidated(usize, u64, RecallId, InvalidationTarget),
    Crash(usize),
    Restart(usize),
    Pause(usize),
    Cut(usize, usize),
}

pub(crate) struct World {
    chance: SimRng,
    broken: Option<InjectedBug>,
    now: Duration,
    agenda: BTreeMap<(Duration, u64), SimEvent>,
    entries: u64,
    term: u64,
    /// Each session's latest incarnation, and whether that incarnation is still open.
    sessions: BTreeMap<SessionId, (Incarnation, bool)>,
    masters: Vec<SimMaster>,
    clients: Vec<SimClient>,
    cut: BTreeMap<(usize, usize), Duration>,
    origin: SimOrigin,
    out: SimReport,
    log: bool,
}

fn session(client: usize) -> SessionId {
    SessionId(client as u64 + 1)
}

impl World {
    pub(crate) fn new(seed: u64, broken: Option<InjectedBug>) -> Self {
        let mut chance = SimRng::new(seed);
        let times = World::client_times(broken);
        let has_open_leases = broken.is_none() && seed % 2 == 1;
        let clients = (0..CLIENTS).map(|_| SimClient::new(times, has_open_leases, &mut chance)).collect();
        let mut world = World {
            chance,
            broken,
            now: Duration::ZERO,
            agenda: BTreeMap::new(),
            entries: 0,
            term: 0,
            sessions: BTreeMap::new(),
            masters: Vec::new(),
            clients,
            cut: BTreeMap::new(),
            origin: SimOrigin::default(),
            out: SimReport::default(),
            log: std::env::var_os("EFC_SIM_LOG").is_some(),
        };
        world.after(Duration::ZERO, SimEvent::Elect);
        for c in 0..world.clients.len() {
            let at = world.chance.ms(1, 200);
            world.after(at, SimEvent::ClientTick(c, 0));
            world.after(at, SimEvent::NewOp(c, 0));
        }
        world
    }

    fn client_times(broken: Option<InjectedBug>) -> LeaseTimings {
        let mut times = LeaseTimings::default();
        if broken == Some(InjectedBug::NegativeMargin) {
            times.lease += Duration::from_secs(6);
        }
        times
    }

    fn after(&mut self, delay: Duration, what: SimEvent) {
        self.entries += 1;
        self.agenda.insert((self.now + delay, self.entries), what);
    }

    fn faulty(&self) -> bool {
        self.now < FAULTS_END
    }

    fn fail(&mut self, what: String) {
        let at = self.now;
        self.out.violation.get_or_insert_with(|| format!("at {at:?}: {what}"));
    }

    pub(crate) fn run(mut self) -> SimReport {
        while let Some(((at, _), what)) = self.agenda.pop_first() {
            if at > END || self.out.violation.is_some() {
                break;
            }
            self.now = at;
            self.out.events += 1;
            self.note(&what);
            self.dispatch(what);
        }
        let waiting: Vec<String> = (self.clients.iter().enumerate())
            .flat_map(|(c, x)| x.ops.iter().map(move |(id, op)| format!("client {c} {id:?} {op:?}")))
            .collect();
        if !waiting.is_empty() {
            self.fail(format!("operations that never end: {waiting:?}"));
        }
        self.out
    }

    /// Hashes an event into the trace, and prints it if logging is enabled.
    fn note(&mut self, what: &SimEvent) {
        if self.log && !matches!(what, SimEvent::MasterTick(_) | SimEvent::ClientTick(..)) {
            println!("{:?} {what:?}", self.now);
        }
        let mut hasher = DefaultHasher::new();
        (self.out.trace, self.now, std::mem::discriminant(what)).hash(&mut hasher);
        self.out.trace = hasher.finish();
    }

    fn dispatch(&mut self, what: SimEvent) {
        if let Some(c) = handling_client(&what)
            && self.clients[c].paused_until > self.now
        {
            let delay = self.clients[c].paused_until - self.now;
            return self.after(delay, what);
        }
        match what {
            SimEvent::Up(c, m, up) => self.master_receives(m, c, up),
            SimEvent::Down(c, m, down) => self.client_receives(c, m, down),
            SimEvent::Decide(m, decision) => self.decide(m, decision),
            SimEvent::MasterTick(m) if self.masters[m].alive => {
                self.master(m, Event::Tick);
                self.after(Duration::from_millis(50), SimEvent::MasterTick(m));
            }
            SimEvent::MasterDies(m) => self.masters[m].alive = false,
            SimEvent::Elect => self.elect(),
            SimEvent::ClientTick(c, boot) if self.clients[c].boot == boot => self.client_tick(c),
            SimEvent::NewOp(c, boot) if self.clients[c].boot == boot => self.new_op(c),
            SimEvent::GiveUp(c, boot, op) if self.clients[c].boot == boot => self.give_up(c, op),
            SimEvent::Step(c, boot, op, step, doing) => self.step(c, boot, op, step, doing),
            SimEvent::Flushed(c, boot, recall, scope) if self.clients[c].boot == boot => {
                self.client(c, ClientEvent::Flushed { recall, scope });
            }
            SimEvent::Invalidated(c, boot, recall, what) if self.clients[c].boot == boot => {
                self.invalidated(c, recall, what)
            }
            SimEvent::Crash(c) => self.crash(c),
            SimEvent::Restart(c) => self.restart(c),
            SimEvent::Pause(c) => self.clients[c].paused_until = self.now + self.chance.ms(100, 30_000),
            SimEvent::Cut(c, m) => drop(self.cut.insert((c, m), self.now + self.chance.ms(500, 15_000))),
            _ => {}
        }
    }

    // Masters.

    fn elect(&mut self) {
        self.term += 1;
        self.out.leaders += 1;
        // The deposed leader may keep running for a while, reachable by clients but not by other
        // masters.
        if let Some(m) = self.masters.len().checked_sub(1) {
            let lingers = if self.chance.percent(60) { self.chance.ms(0, 25_000) } else { Duration::ZERO };
            self.after(lingers, SimEvent::MasterDies(m));
        }
        let clock = Clock::new(&mut self.chance);
        let engine = Engine::new(LeaseTimings::default(), Bounds::default());
        self.masters.push(SimMaster { term: self.term, engine, clock, alive: true });
        let m = self.masters.len() - 1;
        let living = self.sessions.iter().filter(|(_, l)| l.1).map(|(&s, l)| (s, l.0)).collect::<Vec<_>>();
        let term = self.term;
        match self.broken {
            Some(InjectedBug::NoClaims) => {
                self.master(m, Event::EpochStarted { term, sessions: Vec::new() });
                living
                    .into_iter()
                    .for_each(|(session, incarnation)| self.master(m, Event::SessionUp { session, incarnation }));
            }
            _ => self.master(m, Event::EpochStarted { term, sessions: living }),
        }
        self.after(Duration::from_millis(50), SimEvent::MasterTick(m));
        let next = if self.chance.percent(40) { self.chance.ms(500, 9_000) } else { self.chance.ms(9_000, 60_000) };
        if self.now + next < FAULTS_END {
            self.after(next, SimEvent::Elect);
        }
        self.schedule_faults();
    }

    /// Schedules random client crashes, pauses and partitions.
    fn schedule_faults(&mut self) {
        for c in 0..self.clients.len() {
            let at = self.chance.ms(0, 20_000);
            if self.now + at >= FAULTS_END {
                continue;
            }
            match self.chance.below(6) {
                0 => self.after(at, SimEvent::Crash(c)),
                1 | 2 => self.after(at, SimEvent::Pause(c)),
                _ => {}
            }
            for m in self.masters.len().saturating_sub(2)..self.masters.len() {
                if self.chance.percent(40) {
                    let at = self.chance.ms(0, 15_000);
                    self.after(at, SimEvent::Cut(c, m));
                }
            }
        }
    }

    fn master(&mut self, m: usize, event: Event) {
        if !self.masters[m].alive {
            return;
        }
        let mut effects = Vec::new();
        let now = self.masters[m].clock.at(self.now);
        self.masters[m].engine.on(now, event, &mut effects);
        for effect in effects {
            self.run_master_effect(m, effect);
        }
    }

    fn run_master_effect(&mut self, m: usize, effect: Effect) {
        let (alone, delay) = (self.broken == Some(InjectedBug::FenceAlone), self.chance.ms(1, 60));
        match effect {
            Effect::Notify { session, incarnation, notice } => {
                self.out.recalls += u64::from(matches!(notice, LeaseNotice::Recall { .. }));
                self.send_down(session.0 as usize - 1, m, Down::Notice { incarnation, notice });
            }
            Effect::Fence { session, incarnation } if alone => {
                self.master(m, Event::SessionEnded { session, incarnation })
            }
            Effect::Fence { session, incarnation } => {
                self.after(delay, SimEvent::Decide(m, Decision::Ended(session, incarnation)));
            }
            Effect::Prove { .. } => self.after(delay, SimEvent::Decide(m, Decision::Proved)),
            Effect::RefuseRenewal { session, incarnation, .. } => {
                self.send_down(session.0 as usize - 1, m, Down::Refused { incarnation });
            }
            Effect::Renew { .. } => {}
        }
    }

    fn master_receives(&mut self, m: usize, c: usize, up: Up) {
        let delay = self.chance.ms(1, 60);
        match up {
            Up::Open { after, sent } => {
                self.after(delay, SimEvent::Decide(m, Decision::Opened { client: c, after, sent }));
            }
            Up::Renew { incarnation, sent } => {
                self.master(m, Event::Renewed { session: session(c), incarnation });
                let decision = Decision::Renewed { client: c, incarnation, sent };
                self.after(delay, SimEvent::Decide(m, decision));
            }
            Up::Request { incarnation, request: ask } => {
                self.master(m, Event::Received { session: session(c), incarnation, message: ask })
            }
        }
    }

    fn decide(&mut self, m: usize, decision: Decision) {
        let term = self.masters[m].term;
        if term != self.term || !self.masters[m].alive {
            return;
        }
        match decision {
            Decision::Proved => self.master(m, Event::Proved { term }),
            Decision::Ended(session, incarnation) => {
                if let Some(entry) = self.sessions.get_mut(&session).filter(|l| l.0 == incarnation) {
                    entry.1 = false;
                    self.master(m, Event::SessionEnded { session, incarnation });
                }
            }
            Decision::Opened { client, after, sent } => {
                let entry = self.sessions.entry(session(client)).or_insert((Incarnation(0), false));
                let last = entry.0;
                if last != after {
                    return self.send_down(client, m, Down::NotOpened { last });
                }
                *entry = (Incarnation(last.0 + 1), true);
                let incarnation = entry.0;
                self.master(m, Event::SessionUp { session: session(client), incarnation });
                self.send_down(client, m, Down::Opened { incarnation, term, sent });
            }
            Decision::Renewed { client, incarnation, sent } => {
                // If the incarnation has ended, the engine has already sent a refusal.
                if self.sessions.get(&session(client)) == Some(&(incarnation, true)) {
                    self.send_down(client, m, Down::Renewed { incarnation, term, sent });
                }
            }
        }
    }

    // The network.

    fn deliveries(&mut self, c: usize, m: usize) -> Vec<Duration> {
        let cut = self.cut.get(&(c, m)).is_some_and(|until| *until > self.now);
        if self.faulty() && (cut || self.chance.percent(4)) {
            return Vec::new();
        }
        let copies = if self.faulty() && self.chance.percent(4) { 2 } else { 1 };
        let delay = |chance: &mut SimRng, faulty| match chance.below(100) {
            0..5 if faulty => chance.ms(50, 4_000),
            _ => chance.ms(0, 20),
        };
        let faulty = self.faulty();
        (0..copies).map(|_| delay(&mut self.chance, faulty)).collect()
    }

    fn send_up(&mut self, c: usize, up: Up) {
        let m = self.clients[c].leader;
        for delay in self.deliveries(c, m) {
            self.after(delay, SimEvent::Up(c, m, up.clone()));
        }
    }

    fn send_down(&mut self, c: usize, m: usize, down: Down) {
        for delay in self.deliveries(c, m) {
            self.after(delay, SimEvent::Down(c, m, down.clone()));
        }
    }

    // Clients.

    fn client(&mut self, c: usize, event: ClientEvent) {
        let now = self.clients[c].clock.at(self.now);
        let mut effects = Vec::new();
        let Some(table) = &mut self.clients[c].table else { return };
        table.on(now, event, &mut effects);
        for effect in effects {
            if self.log {
                println!("   c{c}: {effect:?}");
            }
            self.run_client_effect(c, effect);
        }
    }

    fn run_client_effect(&mut self, c: usize, effect: ClientEffect) {
        let boot = self.clients[c].boot;
        match effect {
            ClientEffect::Send(ask) => {
                if let Some(incarnation) = self.clients[c].up {
                    self.send_up(c, Up::Request { incarnation, request: ask });
                }
            }
            ClientEffect::Admit { op, how } => self.admitted(c, op, how),
            ClientEffect::Fail { op, .. } => drop(self.clients[c].ops.remove(&op)),
            ClientEffect::Flush { recall, scope } => {
                let delay = if self.chance.percent(5) { self.chance.ms(300, 5_000) } else { self.chance.ms(0, 100) };
                self.after(delay, SimEvent::Flushed(c, boot, recall, scope));
            }
            ClientEffect::Invalidate { recall, target: what } => {
                let delay = self.chance.ms(0, 50);
                self.after(delay, SimEvent::Invalidated(c, boot, recall, what));
            }
            ClientEffect::SessionLost { .. } => {
                self.out.lost += 1;
                self.clients[c].up = None;
            }
        }
    }

    fn invalidated(&mut self, c: usize, recall: RecallId, what: InvalidationTarget) {
        match &what {
            _ if self.broken == Some(InjectedBug::NoInvalidation) => {}
            InvalidationTarget::Scope(scope) => self.clients[c].invalidate(Some(scope)),
            InvalidationTarget::All => self.clients[c].invalidate(None),
            // Simulated readers load nothing while they bypass a recall.
            InvalidationTarget::Bypassed(_) => {}
        }
        self.client(c, ClientEvent::Invalidated { recall, target: what });
    }

    fn client_receives(&mut self, c: usize, m: usize, down: Down) {
        if self.clients[c].table.is_none() {
            return;
        }
        let now = self.clients[c].clock.at(self.now);
        match down {
            Down::Opened { incarnation, term, sent } => {
                let x = &mut self.clients[c];
                if x.up.is_none() && incarnation > x.last_incarnation {
                    (x.up, x.last_incarnation, x.leader) = (Some(incarnation), incarnation, m);
                    (x.replied_at, x.requested_at) = (now, now);
                    self.client(c, ClientEvent::SessionUp { incarnation, term, sent });
                }
            }
            Down::NotOpened { last } => {
                let x = &mut self.clients[c];
                if x.up.is_none() {
                    x.last_incarnation = x.last_incarnation.max(last);
                }
            }
            Down::Renewed { incarnation, term, sent } => {
                self.clients[c].replied_at = now;
                self.client(c, ClientEvent::Renewed { incarnation, term, sent });
            }
            Down::Refused { incarnation } => self.client(c, ClientEvent::SessionRefused { incarnation }),
            Down::Notice { incarnation, notice } => self.client(c, ClientEvent::Notice { incarnation, notice }),
        }
    }

    fn client_tick(&mut self, c: usize) {
        self.client(c, ClientEvent::Tick);
        let (boot, now) = (self.clients[c].boot, self.clients[c].clock.at(self.now));
        let delay = self.chance.ms(50, 150);
        self.after(delay, SimEvent::ClientTick(c, boot));
        let x = &self.clients[c];
        let answered = x.replied_at >= x.requested_at;
        let due = if answered { LeaseTimings::default().renew() } else { Duration::from_millis(700) };
        if x.table.is_none() || now < x.requested_at + due {
            return;
        }
        if !answered || x.up.is_none() {
            self.look_for_leader(c);
        }
        let x = &mut self.clients[c];
        x.requested_at = now;
        let up = match x.up {
            Some(incarnation) => Up::Renew { incarnation, sent: now },
            None => Up::Open { after: x.last_incarnation, sent: now },
        };
        self.send_up(c, up);
    }

    /// Points the client at the newest leader, or occasionally at the deposed one.
    fn look_for_leader(&mut self, c: usize) {
        let newest = self.masters.len() - 1;
        let back = if self.chance.percent(25) { self.chance.below(2) as usize } else { 0 };
        self.clients[c].leader = newest.saturating_sub(back);
    }

    fn crash(&mut self, c: usize) {
        if self.clients[c].table.take().is_some() {
            self.clients[c].ops.clear();
            // The dead process's requests may still reach the origin, so its successor waits for
            // them.
            let delay = self.chance.ms(2_200, 20_000);
            self.after(delay, SimEvent::Restart(c));
        }
    }

    fn restart(&mut self, c: usize) {
        let times = World::client_times(self.broken);
        let World { clients, chance, .. } = self;
        clients[c].restart(times, chance);
        let boot = clients[c].boot;
        self.after(Duration::from_millis(1), SimEvent::ClientTick(c, boot));
        self.after(Duration::from_millis(2), SimEvent::NewOp(c, boot));
    }

    // Operations.

    fn new_op(&mut self, c: usize) {
        let boot = self.clients[c].boot;
        if !self.faulty() || self.clients[c].table.is_none() {
            return;
        }
        let delay = self.chance.ms(1, 300);
        self.after(delay, SimEvent::NewOp(c, boot));
        let (doing, needs) = choose(&mut self.chance);
        let x = &mut self.clients[c];
        x.next_op += 1;
        let op = OpId(x.next_op);
        x.ops.insert(op, PendingOp { action: doing, admitted: false, fetched: None, until: Duration::ZERO });
        if self.chance.percent(5) {
            let delay = self.chance.ms(1, 3_000);
            self.after(delay, SimEvent::GiveUp(c, boot, op));
        }
        self.client(c, ClientEvent::Acquire { op, needs });
    }

    fn give_up(&mut self, c: usize, op: OpId) {
        if self.clients[c].ops.get(&op).is_some_and(|o| !o.admitted) {
            self.clients[c].ops.remove(&op);
            self.client(c, ClientEvent::GiveUp { op });
        }
    }

    fn admitted(&mut self, c: usize, id: OpId, how: Admission) {
        let boot = self.clients[c].boot;
        let Some(op) = self.clients[c].ops.get_mut(&id) else {
            return self.fail(format!("client {c}: {id:?} was admitted and is not waiting"));
        };
        if std::mem::replace(&mut op.admitted, true) {
            return self.fail(format!("client {c}: {id:?} was admitted twice"));
        }
        let doing = op.action.clone();
        let Admission::Leased { until } = how else {
            self.out.uncached += 1;
            if matches!(doing, OpAction::Change(_)) {
                self.fail(format!("client {c}: a change without a lease"));
            }
            let delay = self.chance.ms(0, 60);
            self.after(delay, SimEvent::Step(c, boot, id, OpStage::Bypass, doing));
            return;
        };
        op.until = until;
        match &doing {
            OpAction::Read(unit) => {
                let (memory, newest) = (self.clients[c].memory(unit), self.origin.version(unit));
                match memory.version {
                    Some(version) if memory.writing == 0 => {
                        self.out.hits += 1;
                        if version != newest {
                            self.fail(format!("client {c} served {unit:?} at {version}, the origin is at {newest}"));
                        }
                        self.done(c, id);
                    }
                    _ => {
                        let delay = self.chance.ms(0, 30);
                        self.after(delay, SimEvent::Step(c, boot, id, OpStage::Fetch, doing));
                    }
                }
            }
            OpAction::Change(units) => {
                for unit in units {
                    let memory = self.clients[c].memory(unit);
                    memory.version = None;
                    (memory.writing, memory.writes) = (memory.writing + 1, memory.writes + 1);
                }
                // A process may stall between admission and sending. The simulation does not check
                // the lease again, so the stall is limited to one second.
                let delay = if self.chance.percent(5) { self.chance.ms(0, 1_000) } else { self.chance.ms(0, 30) };
                self.after(delay, SimEvent::Step(c, boot, id, OpStage::Apply, doing));
            }
        }
    }

    fn done(&mut self, c: usize, id: OpId) {
        self.clients[c].ops.remove(&id);
        self.client(c, ClientEvent::Done { op: id });
    }

    fn step(&mut self, c: usize, boot: u64, id: OpId, step: OpStage, doing: OpAction) {
        let is_alive = self.clients[c].boot == boot && self.clients[c].ops.contains_key(&id);
        let delay = self.chance.ms(0, 30);
        match (step, &doing) {
            (OpStage::Fetch, OpAction::Read(unit)) if is_alive => {
                let (version, memory) = (self.origin.version(unit), self.clients[c].memory(unit));
                // A fetch that overlaps our own change may return the old version.
                let fetched = (memory.writing == 0).then_some((version, memory.writes));
                if let Some(op) = self.clients[c].ops.get_mut(&id) {
                    op.fetched = fetched;
                }
                self.after(delay, SimEvent::Step(c, boot, id, OpStage::Cache, doing));
            }
            (OpStage::Bypass, _) if is_alive => self.done(c, id),
            (OpStage::Cache, OpAction::Read(unit)) if is_alive => {
                let fetched = self.clients[c].ops.get(&id).and_then(|o| o.fetched);
                let memory = self.clients[c].memory(unit);
                if let Some((version, writes)) = fetched
                    && memory.writing == 0
                    && memory.writes == writes
                {
                    memory.version = Some(version);
                }
                self.done(c, id);
            }
            // The origin applies a request even if its sender has since crashed.
            (OpStage::Apply, OpAction::Change(units)) => {
                self.apply(c, units);
                if !is_alive {
                    return;
                }
                if self.chance.percent(4) {
                    self.after(Duration::from_millis(2_100), SimEvent::Step(c, boot, id, OpStage::Unknown, doing));
                } else {
                    self.after(delay, SimEvent::Step(c, boot, id, OpStage::Reply, doing));
                }
            }
            (OpStage::Reply | OpStage::Unknown, OpAction::Change(units)) if is_alive => {
                for unit in units {
                    let newest = self.origin.version(unit);
                    let memory = self.clients[c].memory(unit);
                    memory.writing -= 1;
                    if matches!(step, OpStage::Reply) && memory.writing == 0 {
                        memory.version = Some(newest);
                    }
                }
                self.done(c, id);
            }
            _ => {}
        }
    }

    fn apply(&mut self, c: usize, units: &[super::origin::Unit]) {
        self.out.changes += 1;
        for unit in units {
            self.origin.change(unit);
            for other in (0..self.clients.len()).filter(|o| *o != c) {
                let now = self.now;
                if self.clients[other].has_valid_lease(now, unit) {
                    self.fail(format!("client {c} changes {unit:?} while client {other} holds a lease on it"));
                }
            }
        }
    }
}

/// Returns the client that handles this event. The event is postponed while that client is paused.
fn handling_client(what: &SimEvent) -> Option<usize> {
    match what {
        SimEvent::Step(_, _, _, OpStage::Fetch | OpStage::Apply, _) => None,
        SimEvent::Down(c, ..)
        | SimEvent::ClientTick(c, _)
        | SimEvent::NewOp(c, _)
        | SimEvent::GiveUp(c, ..)
        | SimEvent::Step(c, ..)
        | SimEvent::Flushed(c, ..)
        | SimEvent::Invalidated(c, ..)
        | SimEvent::Crash(c) => Some(*c),
        _ => None,
    }
}
