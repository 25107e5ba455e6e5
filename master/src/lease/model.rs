//! Tests the lease engine against a simple model.
//!
//! The model keeps plain lists of each client's leases and waiting requests, and checks them
//! exhaustively after every event.

use super::{Bounds, Effect, Engine, Event};
use efc_common::id::{Incarnation, SessionId, SourceId};
use efc_common::lease::{
    DirKey, FileKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, LeaseTimings, Mode, Moment, RequestId, Scope,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

const DIRS: [&str; 4] = ["a/", "a/b/", "a/c/", "d/"];
const FILES: [&str; 2] = ["x", "y"];

fn dir(i: usize) -> DirKey {
    DirKey::new(SourceId([0; 16]), DIRS[i].as_bytes()).unwrap()
}

fn file(i: usize) -> FileKey {
    FileKey::new(FILES[i].as_bytes().to_vec().into()).unwrap()
}

#[derive(Debug, Clone)]
enum ModelStep {
    Acquire(u64, LeaseSpec),
    Cancel(u64, usize),
    /// Releases a lease without a recall.
    Release(u64, usize),
    /// Responds to a recall, keeping a shared lease if the recall allows it.
    HandleRecall(u64),
    Renew(u64),
    NewIncarnation(u64),
    /// Advances the clock by this many milliseconds.
    Pass(u64),
}

fn wants() -> impl Strategy<Value = LeaseSpec> {
    let mode = prop_oneof![Just(Mode::Shared), Just(Mode::Exclusive)];
    let d = 0..DIRS.len();
    prop_oneof![
        4 => (d.clone(), mode.clone()).prop_map(|(d, mode)| LeaseSpec { scope: Scope::Dir(dir(d)), mode }),
        4 => (d.clone(), 0..FILES.len(), mode).prop_map(|(d, f, mode)| LeaseSpec { scope: Scope::File(dir(d), file(f)), mode }),
        1 => d.prop_map(|d| LeaseSpec::subtree(dir(d))),
    ]
}

fn steps() -> impl Strategy<Value = Vec<ModelStep>> {
    let s = 1..4u64;
    let step = prop_oneof![
        6 => (s.clone(), wants()).prop_map(|(s, w)| ModelStep::Acquire(s, w)),
        1 => (s.clone(), any::<usize>()).prop_map(|(s, i)| ModelStep::Cancel(s, i)),
        2 => (s.clone(), any::<usize>()).prop_map(|(s, i)| ModelStep::Release(s, i)),
        6 => s.clone().prop_map(ModelStep::HandleRecall),
        3 => s.clone().prop_map(ModelStep::Renew),
        1 => s.prop_map(ModelStep::NewIncarnation),
        2 => prop_oneof![0..20u64, 1000..4000u64].prop_map(ModelStep::Pass),
    ];
    prop::collection::vec(step, 1..80)
}

#[derive(Debug, Clone)]
struct HeldLease {
    mode: Mode,
    number: GrantNumber,
    exceptions: BTreeSet<FileKey>,
}

#[derive(Default)]
struct ModelClient {
    incarnation: Incarnation,
    leases: BTreeMap<Scope, HeldLease>,
    recalls: BTreeMap<Scope, (GrantNumber, bool)>,
    gone: bool,
}

struct Model {
    engine: Engine,
    now: Moment,
    clients: BTreeMap<u64, ModelClient>,
    /// The session, request id and lease of each waiting request, in order of arrival.
    waiting: Vec<(u64, u64, LeaseSpec)>,
    requests: u64,
    last: GrantNumber,
    /// Files that a new grant no longer covers, and that the client has yet to release.
    lost: Vec<(u64, Scope, GrantNumber)>,
    /// Unprocessed effects, in the order in which the engine produced them.
    effects: VecDeque<Effect>,
    busy: bool,
}

fn related(a: &Scope, b: &Scope) -> bool {
    let tree = |s: &Scope| matches!(s, Scope::Subtree(_));
    match (tree(a), tree(b)) {
        (false, false) => a.dir() == b.dir(),
        (true, false) => b.dir().is_in(a.dir()),
        (false, true) => a.dir().is_in(b.dir()),
        (true, true) => a.dir().is_in(b.dir()) || b.dir().is_in(a.dir()),
    }
}

/// Returns whether one session's lease conflicts with another session's request.
fn contradicts(scope: &Scope, lease: &HeldLease, want: &LeaseSpec) -> bool {
    let apart = match (scope, &want.scope) {
        (Scope::Dir(_), Scope::File(_, f)) => lease.exceptions.contains(f),
        (Scope::File(..), Scope::Dir(_)) => true,
        (Scope::File(_, f), Scope::File(_, g)) => f != g,
        _ => false,
    };
    related(scope, &want.scope) && !apart && !lease.mode.compatible(want.mode)
}

impl Model {
    fn new() -> Self {
        let times = LeaseTimings { recall_timeout: Duration::from_secs(15), ..LeaseTimings::default() };
        let mut m = Model {
            engine: Engine::new(times, Bounds::default()),
            now: Duration::from_secs(1),
            clients: BTreeMap::new(),
            waiting: Vec::new(),
            requests: 0,
            last: GrantNumber::default(),
            lost: Vec::new(),
            effects: VecDeque::new(),
            busy: false,
        };
        m.on(Event::EpochStarted { term: 3, sessions: Vec::new() });
        for s in 1..4 {
            m.up(s);
        }
        m
    }

    fn up(&mut self, s: u64) {
        let client = self.clients.entry(s).or_default();
        let mut leases = std::mem::take(&mut client.leases);
        let is_up = self.engine.is_up(SessionId(s), client.incarnation);
        leases.retain(|scope, lease| is_up && lease.mode == Mode::Exclusive && !matches!(scope, Scope::Subtree(_)));
        *client = ModelClient { incarnation: Incarnation(client.incarnation.0 + 1), leases, ..ModelClient::default() };
        let incarnation = client.incarnation;
        self.waiting.retain(|w| w.0 != s);
        self.on(Event::SessionUp { session: SessionId(s), incarnation });
    }

    fn send(&mut self, s: u64, message: LeaseRequest) {
        let incarnation = self.clients[&s].incarnation;
        self.on(Event::Received { session: SessionId(s), incarnation, message });
    }

    fn on(&mut self, event: Event) {
        let mut out = Vec::new();
        self.engine.on(self.now, event, &mut out);
        self.effects.extend(out);
        if !std::mem::replace(&mut self.busy, true) {
            while let Some(effect) = self.effects.pop_front() {
                self.effect(effect);
            }
            self.busy = false;
            self.check();
        }
    }

    fn effect(&mut self, effect: Effect) {
        match effect {
            Effect::Notify { session, incarnation, notice } => {
                let client = &self.clients[&session.0];
                assert!(client.incarnation == incarnation && !client.gone, "an ended incarnation got {notice:?}");
                self.receive(session.0, notice);
            }
            Effect::Prove { term } => self.on(Event::Proved { term }),
            Effect::Fence { session, incarnation } => {
                self.clients.get_mut(&session.0).unwrap().gone = true;
                self.clients.get_mut(&session.0).unwrap().leases.clear();
                self.waiting.retain(|w| w.0 != session.0);
                self.on(Event::SessionEnded { session, incarnation });
            }
            Effect::RefuseRenewal { session, .. } => {
                // The client learns that its session has ended and discards its leases. The engine
                // keeps them until a timeout or the next incarnation.
                let client = self.clients.get_mut(&session.0).unwrap();
                client.leases.clear();
                client.gone = true;
                self.waiting.retain(|w| w.0 != session.0);
            }
            Effect::Renew { .. } => {}
        }
    }

    fn receive(&mut self, s: u64, notice: LeaseNotice) {
        match notice {
            LeaseNotice::Peek(_) => unreachable!("no session of this model asks"),
            LeaseNotice::Grant { request, requested: asked, scope, mode, number, exceptions, .. } => {
                assert!(number > self.last, "grant numbers must increase");
                self.last = number;
                let at = self.waiting.iter().position(|w| w.0 == s && w.1 == request.0 && w.2.scope == asked);
                let (_, _, want) = self.waiting.remove(at.expect("a grant should match a waiting request"));
                assert!(mode.covers(want.mode));
                let without: BTreeSet<FileKey> = exceptions.into_iter().collect();
                let client = self.clients.get_mut(&s).unwrap();
                // Release the files that the old grant covered and the new one does not.
                if let Some(had) = client.leases.get(&scope) {
                    let lost = without.difference(&had.exceptions).map(|f| Scope::File(scope.dir().clone(), f.clone()));
                    self.lost.extend(lost.filter(|f| !client.leases.contains_key(f)).map(|f| (s, f, number)));
                }
                client.recalls.remove(&scope);
                if let Scope::File(d, f) = &scope
                    && let Some(whole) = client.leases.get_mut(&Scope::Dir(d.clone()))
                {
                    whole.exceptions.insert(f.clone());
                }
                client.leases.insert(scope, HeldLease { mode, number, exceptions: without });
            }
            LeaseNotice::Recall { scope, number, keep_shared } => {
                self.clients.get_mut(&s).unwrap().recalls.insert(scope, (number, keep_shared));
            }
            LeaseNotice::Refuse { request, requested: asked, .. } => {
                self.waiting.retain(|w| !(w.0 == s && w.1 == request.0 && w.2.scope == asked));
            }
        }
    }

    /// Asserts that no two clients hold conflicting leases.
    fn check(&self) {
        let all = || self.clients.iter().flat_map(|(s, c)| c.leases.iter().map(move |b| (s, b)));
        for (s, (scope, cached)) in all() {
            for (t, (other, its)) in all().filter(|(t, _)| *t != s) {
                let as_want = LeaseSpec { scope: other.clone(), mode: its.mode };
                let files_apart = match (scope, other) {
                    (Scope::File(_, f), Scope::Dir(_)) => its.exceptions.contains(f),
                    (Scope::File(..), Scope::Subtree(_)) | (Scope::Subtree(_), _) => false,
                    _ => !contradicts(scope, cached, &as_want),
                };
                let clash = related(scope, other) && !cached.mode.compatible(its.mode) && !files_apart;
                assert!(!clash, "conflicting leases: {s} holds {scope:?} {cached:?}, {t} holds {other:?} {its:?}");
            }
        }
    }

    /// Asserts that every waiting request is blocked by a lease or by an earlier request.
    fn check_no_needless_waits(&self) {
        for (i, (s, _, want)) in self.waiting.iter().enumerate() {
            let earlier = self.waiting[..i].iter().any(|w| related(&w.2.scope, &want.scope));
            let blocked = (self.clients.iter().filter(|(t, _)| *t != s))
                .any(|(_, c)| c.leases.iter().any(|(scope, b)| contradicts(scope, b, want)));
            // Once no client leases a file separately, the directory lease covers the file again,
            // even for clients that still list it in `exceptions`.
            let split = self.clients.values().any(|c| c.leases.contains_key(&want.scope));
            let joined = matches!(want.scope, Scope::File(..)) && !split && {
                let whole = LeaseSpec { scope: Scope::Dir(want.scope.dir().clone()), mode: want.mode };
                let dirs = self.clients.iter().filter(|(t, _)| *t != s).filter_map(|(_, c)| c.leases.get(&whole.scope));
                dirs.into_iter().any(|b| contradicts(&whole.scope, b, &whole))
            };
            // If the file is split off again, such a client holds it until it answers the recall.
            let is_implied = |c: &ModelClient| {
                c.recalls.contains_key(&want.scope) && c.leases.contains_key(&Scope::Dir(want.scope.dir().clone()))
            };
            let implied = self.clients.iter().any(|(t, c)| t != s && is_implied(c));
            let ending = self.clients.values().any(|c| c.gone);
            assert!(earlier || blocked || joined || implied || ending, "session {s} waits for {want:?} for no reason");
        }
    }

    fn step(&mut self, step: ModelStep) {
        match step {
            ModelStep::Acquire(s, want) if !self.clients[&s].gone => {
                if self.waiting.iter().all(|w| w.0 != s || w.2 != want) {
                    self.requests += 1;
                    self.waiting.push((s, self.requests, want.clone()));
                    self.send(s, LeaseRequest::Acquire { request: RequestId(self.requests), wants: vec![want] });
                }
            }
            ModelStep::Cancel(s, i) => {
                let own: Vec<LeaseSpec> = self.waiting.iter().filter(|w| w.0 == s).map(|w| w.2.clone()).collect();
                if let Some(want) = own.get(i % own.len().max(1)) {
                    self.waiting.retain(|w| w.0 != s || w.2 != *want);
                    self.send(s, LeaseRequest::Cancel { wants: vec![want.clone()] });
                }
            }
            ModelStep::Release(s, i) => {
                let own: Vec<Scope> = self.clients[&s].leases.keys().cloned().collect();
                if let Some(scope) = own.get(i % own.len().max(1)) {
                    self.release(s, scope.clone(), GrantNumber::default(), false);
                }
            }
            ModelStep::HandleRecall(s) => {
                if let Some((scope, (number, keep))) = self.clients.get_mut(&s).and_then(|c| c.recalls.pop_first()) {
                    self.release(s, scope, number, keep);
                }
            }
            ModelStep::Renew(s) => {
                let incarnation = self.clients[&s].incarnation;
                if !self.clients[&s].gone {
                    self.on(Event::Renewed { session: SessionId(s), incarnation });
                }
            }
            ModelStep::NewIncarnation(s) => self.up(s),
            ModelStep::Pass(ms) => {
                self.now += Duration::from_millis(ms);
                self.on(Event::Tick);
            }
            ModelStep::Acquire(..) => {}
        }
    }

    fn release(&mut self, s: u64, scope: Scope, number: GrantNumber, keep: bool) {
        let client = self.clients.get_mut(&s).unwrap();
        let mut number = number;
        let keep = keep && client.leases.contains_key(&scope);
        if let Some(lease) = client.leases.get_mut(&scope) {
            number = number.max(lease.number);
            if keep {
                lease.mode = Mode::Shared;
            } else {
                client.leases.remove(&scope);
            }
        } else if let Scope::File(d, f) = &scope
            && let Some(lease) = client.leases.get_mut(&Scope::Dir(d.clone()))
        {
            number = number.max(lease.number);
            lease.exceptions.insert(f.clone());
        }
        self.send(s, LeaseRequest::Release { scope, number, keep_shared: keep, unflushed: vec![] });
    }

    /// Lets all clients renew and respond to recalls, and asserts that every request then
    /// completes.
    fn drain(&mut self) {
        for _ in 0..400 {
            for s in 1..4 {
                if self.clients[&s].gone {
                    self.up(s);
                }
                self.step(ModelStep::Renew(s));
                while !self.clients[&s].recalls.is_empty() {
                    self.step(ModelStep::HandleRecall(s));
                }
            }
            self.step(ModelStep::Pass(30));
            if self.waiting.is_empty() {
                return;
            }
        }
        panic!("still waiting: {:?}", self.waiting);
    }
}

fn run(steps: Vec<ModelStep>) {
    let mut model = Model::new();
    for step in steps {
        model.step(step);
        while let Some((s, scope, number)) = model.lost.pop() {
            model.send(s, LeaseRequest::Release { scope, number, keep_shared: false, unflushed: vec![] });
        }
        model.check_no_needless_waits();
    }
    model.drain();
}

#[test]
fn a_file_that_is_split_off_again_waits_for_its_implied_holder() {
    use ModelStep::{Acquire, HandleRecall, NewIncarnation, Pass, Release};
    let read = LeaseSpec::read_file(dir(0), file(0));
    let change = LeaseSpec::change_file(dir(0), file(0));
    run(vec![
        Acquire(1, change.clone()),
        Acquire(3, read.clone()),
        NewIncarnation(3),
        Acquire(1, read.clone()),
        Acquire(1, LeaseSpec::read(dir(0))),
        Release(1, 1),
        Acquire(3, read),
        Acquire(2, LeaseSpec::read(dir(0))),
        Acquire(3, change),
        Pass(5),
        HandleRecall(1),
    ]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_engine_matches_the_model(steps in steps()) {
        run(steps);
    }
}
