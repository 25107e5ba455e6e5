//! Scenario tests for the lease engine.
//!
//! The tests compare effects in a short notation that starts with the session number:
//!
//! - `1:ra/` and `1:wa/` grant a shared and an exclusive lease on `a/`. A suffix `-x` excludes the
//!   file `x`, and `a/*` is a subtree.
//! - `1?a/` recalls a lease, and `1?ra/` asks for a downgrade to shared.
//! - `1!Conflict` refuses a request or claim.
//! - `1~` acknowledges a renewal, and `1~Fenced` refuses one.
//! - `1#` fences the session, which starts its expiry.
//! - `prove` requests a proof of leadership.

use super::{Bounds, Effect, Engine, Event};
use efc_common::id::{Incarnation, SessionId, SourceId};
use efc_common::lease::{
    Claim, DirKey, FileKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, LeaseTimings, Mode, Moment, Peek,
    Peeked, RequestId, Scope,
};
use std::time::Duration;

fn dir(path: &str) -> DirKey {
    DirKey::new(SourceId([0; 16]), path.as_bytes()).unwrap()
}

fn file(name: &str) -> FileKey {
    FileKey::new(name.as_bytes().to_vec().into()).unwrap()
}

/// An engine that is ready to grant leases to sessions 1 to 3. The methods return the effects in
/// the short notation.
struct Scene {
    engine: Engine,
    now: Moment,
    request: u64,
    numbers: std::collections::BTreeMap<(u64, Scope), GrantNumber>,
    /// What the last grant has said.
    quiet: Duration,
}

impl Scene {
    fn with(bounds: Bounds) -> Self {
        let mut s = Scene {
            engine: Engine::new(LeaseTimings::default(), bounds),
            now: Duration::from_secs(1),
            request: 0,
            numbers: Default::default(),
            quiet: Duration::ZERO,
        };
        assert_eq!(s.on(Event::EpochStarted { term: 1, sessions: vec![] }), "prove");
        s.on(Event::Proved { term: 1 });
        for session in 1..=3 {
            s.on(Event::SessionUp { session: SessionId(session), incarnation: Incarnation(1) });
        }
        s
    }

    fn new() -> Self {
        Scene::with(Bounds::default())
    }

    fn on(&mut self, event: Event) -> String {
        let mut out = Vec::new();
        self.engine.on(self.now, event, &mut out);
        let words: Vec<String> = out.into_iter().map(|e| self.format_effect(e)).collect();
        words.join(" ")
    }

    fn format_effect(&mut self, effect: Effect) -> String {
        let name = |s: &Scope| match s {
            Scope::Dir(d) => format!("{d:?}"),
            Scope::File(d, f) => format!("{d:?}{f:?}"),
            Scope::Subtree(d) => format!("{d:?}*"),
        };
        let letter = |m: Mode| if m == Mode::Shared { "r" } else { "w" };
        match effect {
            Effect::Notify {
                session,
                notice: LeaseNotice::Grant { scope, mode, number, exceptions, quiet, .. },
                ..
            } => {
                self.quiet = quiet;
                self.numbers.insert((session.0, scope.clone()), number);
                let except: String = exceptions.iter().map(|f| format!("-{f:?}")).collect();
                format!("{session}:{}{}{except}", letter(mode), name(&scope))
            }
            Effect::Notify { session, notice: LeaseNotice::Recall { scope, keep_shared, .. }, .. } => {
                format!("{session}?{}{}", if keep_shared { "r" } else { "" }, name(&scope))
            }
            Effect::Notify { session, notice: LeaseNotice::Refuse { reason, .. }, .. } => {
                format!("{session}!{reason:?}")
            }
            Effect::Notify { session, notice: LeaseNotice::Peek(Peek { asker, answer, .. }), .. } => {
                format!("{session}<{asker}:{answer:?}")
            }
            Effect::Renew { session, .. } => format!("{session}~"),
            Effect::RefuseRenewal { session, reason, .. } => format!("{session}~{reason:?}"),
            Effect::Fence { session, .. } => format!("{session}#"),
            Effect::Prove { .. } => "prove".into(),
        }
    }

    fn send(&mut self, session: u64, message: LeaseRequest) -> String {
        self.on(Event::Received { session: SessionId(session), incarnation: Incarnation(1), message })
    }

    fn acquire(&mut self, session: u64, want: LeaseSpec) -> String {
        self.request += 1;
        self.send(session, LeaseRequest::Acquire { request: RequestId(self.request), wants: vec![want] })
    }

    fn release(&mut self, session: u64, scope: Scope, keep_shared: bool) -> String {
        self.send(
            session,
            LeaseRequest::Release { scope, number: GrantNumber(u64::MAX), keep_shared, unflushed: vec![] },
        )
    }

    fn pass(&mut self, ms: u64) -> String {
        self.now += Duration::from_millis(ms);
        self.on(Event::Tick)
    }
}

#[test]
fn a_writer_gets_the_whole_directory_if_nobody_else_is_there() {
    let mut s = Scene::new();
    assert_eq!(s.acquire(1, LeaseSpec::change_file(dir("a/"), file("x"))), "1:wa/");
    assert_eq!(s.acquire(1, LeaseSpec::change_file(dir("a/"), file("y"))), "1:wa/");
}

#[test]
fn a_grant_says_for_how_long_nobody_could_write() {
    let mut s = Scene::new();
    s.pass(1000);
    s.acquire(1, LeaseSpec::change(dir("a/")));
    s.pass(1000);
    s.release(1, Scope::Dir(dir("a/")), false);
    s.pass(500);
    for (path, quiet) in [("a/", 500), ("b/", 2500)] {
        assert_eq!(s.acquire(2, LeaseSpec::read(dir(path))), format!("2:r{path}"));
        assert_eq!(s.quiet, Duration::from_millis(quiet));
    }
}

#[test]
fn the_recall_of_a_split_file_says_that_the_waiter_only_reads() {
    let mut s = Scene::new();
    let a = dir("a/");
    let x = file("x");
    assert_eq!(s.acquire(1, LeaseSpec::change(a.clone())), "1:wa/");
    assert_eq!(s.acquire(2, LeaseSpec::read_file(a.clone(), x.clone())) + &s.pass(5), "1?ra/x");
    assert_eq!(s.release(1, Scope::File(a, x), false), "2:ra/x");
}

#[test]
fn a_contended_file_is_split_off_and_merged_back() {
    let mut s = Scene::new();
    let a = dir("a/");
    let x = file("x");
    assert_eq!(s.acquire(1, LeaseSpec::read(a.clone())), "1:ra/");
    assert_eq!(s.acquire(2, LeaseSpec::read(a.clone())), "2:ra/");
    assert_eq!(s.acquire(2, LeaseSpec::change_file(a.clone(), x.clone())), "1?a/x");
    assert_eq!(s.release(1, Scope::File(a.clone(), x.clone()), false), "2:wa/x");
    assert_eq!(s.acquire(3, LeaseSpec::read(a.clone())), "3:ra/-x");
    s.release(2, Scope::File(a.clone(), x.clone()), false);
    assert_eq!(s.acquire(3, LeaseSpec::read_file(a, x)), "3:ra/");
}

#[test]
fn a_shared_request_does_not_overtake_a_waiting_exclusive_request() {
    let mut s = Scene::new();
    let a = dir("a/");
    s.acquire(1, LeaseSpec::read(a.clone()));
    assert_eq!(s.acquire(2, LeaseSpec::change(a.clone())), "1?a/");
    assert_eq!(s.acquire(3, LeaseSpec::read(a.clone())), "");
    assert_eq!(s.release(1, Scope::Dir(a.clone()), false), "2:wa/");
    assert_eq!(s.pass(5), "2?ra/");
    assert_eq!(s.release(2, Scope::Dir(a), true), "3:ra/");
}

#[test]
fn an_exclusive_lease_is_held_for_a_minimum_time() {
    let mut s = Scene::new();
    s.acquire(1, LeaseSpec::change(dir("a/")));
    assert_eq!(s.acquire(2, LeaseSpec::change(dir("a/"))), "");
    assert_eq!((s.pass(4), s.pass(1)), (String::new(), "1?a/".into()));
    assert_eq!(s.pass(1000), "1?a/", "the recall is resent until it is answered");
}

#[test]
fn concurrent_upgrades_take_turns() {
    let mut s = Scene::new();
    let a = dir("a/");
    s.acquire(1, LeaseSpec::read(a.clone()));
    s.acquire(2, LeaseSpec::read(a.clone()));
    assert_eq!(s.acquire(1, LeaseSpec::change(a.clone())), "2?a/");
    assert_eq!(s.acquire(2, LeaseSpec::change(a.clone())), "");
    assert_eq!(s.release(2, Scope::Dir(a.clone()), false), "1:wa/");
    assert_eq!(s.pass(5), "1?a/");
    assert_eq!(s.release(1, Scope::Dir(a), false), "2:wa/");
}

#[test]
fn a_subtree_waits_for_leases_below_it_and_blocks_later_requests() {
    let mut s = Scene::new();
    s.acquire(1, LeaseSpec::read(dir("a/b/")));
    s.acquire(1, LeaseSpec::read(dir("ab/")));
    assert_eq!(s.acquire(2, LeaseSpec::subtree(dir("a/"))), "1?a/b/");
    assert_eq!(s.acquire(3, LeaseSpec::read(dir("a/c/"))), "");
    assert_eq!(s.acquire(2, LeaseSpec::change(dir("a/c/"))), "2:wa/c/", "the subtree's requester is not blocked");
    assert_eq!(s.release(1, Scope::Dir(dir("a/b/")), false), "2:wa/*");
    assert_eq!(s.pass(5), "2?a/*");
    s.release(2, Scope::Dir(dir("a/c/")), false);
    assert_eq!(s.release(2, Scope::Subtree(dir("a/")), false), "3:ra/c/");
}

#[test]
fn a_barred_prefix_holds_back_every_lease_that_overlaps_it() {
    let mut s = Scene::new();
    s.on(Event::Barred(vec![dir("a/b/")]));
    assert_eq!(s.acquire(1, LeaseSpec::read(dir("a/b/c/"))), "");
    assert_eq!(s.acquire(1, LeaseSpec::read(dir("x/"))), "1:rx/");
    assert_eq!(s.on(Event::Barred(vec![dir("y/z/")])), "1:ra/b/c/");
    assert_eq!(s.acquire(2, LeaseSpec::subtree(dir("y/"))), "");
    assert_eq!(s.on(Event::Barred(Vec::new())), "2:wy/*");
}

#[test]
fn a_dead_writers_file_does_not_rejoin_its_directory_while_that_is_barred() {
    let mut s = Scene::new();
    let a = dir("a/");
    let x = file("x");
    s.acquire(1, LeaseSpec::read(a.clone()));
    s.acquire(2, LeaseSpec::change_file(a.clone(), x.clone()));
    assert_eq!(s.release(1, Scope::File(a.clone(), x.clone()), false), "2:wa/x");
    s.on(Event::Barred(vec![dir("")]));
    s.on(Event::SessionEnded { session: SessionId(2), incarnation: Incarnation(1) });
    assert_eq!(s.acquire(1, LeaseSpec::read(a.clone())), "1:ra/-x");
    assert_eq!(s.acquire(1, LeaseSpec::read_file(a, x)), "");
    assert_eq!(s.on(Event::Barred(Vec::new())), "1:ra/x");
}

#[test]
fn a_silent_session_keeps_its_leases_until_its_expiry_is_committed() {
    let mut s = Scene::new();
    s.acquire(1, LeaseSpec::change(dir("a/")));
    s.pass(5000);
    s.on(Event::Renewed { session: SessionId(2), incarnation: Incarnation(1) });
    s.on(Event::Renewed { session: SessionId(3), incarnation: Incarnation(1) });
    assert_eq!(s.acquire(2, LeaseSpec::read(dir("a/"))), "1?ra/");
    assert!(s.pass(5000).contains("1#"));
    let one = SessionId(1);
    let first = Incarnation(1);
    assert_eq!(s.on(Event::Renewed { session: one, incarnation: first }), "1~Fenced");
    assert_eq!(s.acquire(1, LeaseSpec::read(dir("b/"))), "1!Fenced");
    assert_eq!(s.on(Event::SessionEnded { session: one, incarnation: first }), "2:ra/");
    assert_eq!(s.acquire(1, LeaseSpec::read(dir("b/"))), "1!Unknown");
}

#[test]
fn a_session_that_ignores_a_recall_is_fenced_after_its_last_renewal_expires() {
    let mut s = Scene::new();
    s.acquire(1, LeaseSpec::read(dir("a/")));
    s.acquire(2, LeaseSpec::change(dir("a/")));
    let mut refused = None;
    for second in 0..60 {
        for session in 1..=3 {
            let answer = s.on(Event::Renewed { session: SessionId(session), incarnation: Incarnation(1) });
            if answer == "1~Fenced" {
                refused.get_or_insert(second);
            }
        }
        if s.pass(1000).contains("1#") {
            let refused = refused.expect("a renewal should be refused before the session is fenced");
            assert!((30..=32).contains(&refused) && second - refused >= 8, "{refused} {second}");
            return;
        }
    }
    panic!("never fenced");
}

#[test]
fn a_session_that_delays_a_recall_is_not_fenced() {
    let mut s = Scene::new();
    let scope = Scope::Dir(dir("a/"));
    s.acquire(1, LeaseSpec::change(dir("a/")));
    s.acquire(2, LeaseSpec::change(dir("a/")));
    for _ in 0..300 {
        for session in 1..=3 {
            let answer = s.on(Event::Renewed { session: SessionId(session), incarnation: Incarnation(1) });
            assert_eq!(answer, format!("{session}~"));
        }
        assert_eq!(s.pass(1000), "1?a/");
        assert_eq!(s.send(1, LeaseRequest::Delay { scope: scope.clone() }), "");
    }
    assert_eq!(s.release(1, scope, false), "2:wa/");
}

#[test]
fn a_new_leader_collects_claims_before_it_grants() {
    let mut s = Scene::new();
    let sessions = (1..=2).map(|i| (SessionId(i), Incarnation(1))).collect();
    assert_eq!(s.on(Event::EpochStarted { term: 2, sessions }), "");
    let claim = |scope: Scope, mode: Mode| Claim {
        scope,
        mode,
        number: GrantNumber::before(1).next(),
        exceptions: vec![],
        is_unflushed: false,
    };
    let reclaim = |claims: Vec<Claim>, part: usize| LeaseRequest::Reclaim {
        request: RequestId(9),
        term: 2,
        claims,
        part,
        parts: 2,
        locks: vec![],
    };
    assert_eq!(s.acquire(2, LeaseSpec::read(dir("a/"))), "");
    assert_eq!(s.send(1, reclaim(vec![claim(Scope::Dir(dir("a/")), Mode::Exclusive)], 0)), "1:wa/");
    assert_eq!(s.send(2, reclaim(vec![claim(Scope::Dir(dir("a/")), Mode::Shared)], 0)), "2!Conflict");
    assert_eq!(s.send(2, reclaim(vec![claim(Scope::File(dir("a/"), file("x")), Mode::Shared)], 1)), "2!Conflict");
    assert_eq!(s.send(1, reclaim(vec![], 1)), "prove", "the wait ends once all sessions have sent their claims");
    assert_eq!(s.on(Event::Proved { term: 1 }), "");
    assert_eq!(s.on(Event::Proved { term: 2 }), "");
    assert_eq!(s.pass(5), "1?ra/");
    assert_eq!(s.send(2, reclaim(vec![claim(Scope::Dir(dir("b/")), Mode::Shared)], 0)), "2!Conflict", "too late");
}

#[test]
fn a_duplicate_claim_does_not_restore_a_released_lease() {
    let mut s = Scene::new();
    s.on(Event::EpochStarted {
        term: 2,
        sessions: vec![(SessionId(1), Incarnation(1)), (SessionId(2), Incarnation(1))],
    });
    let scope = Scope::Dir(dir("a/"));
    let number = GrantNumber::before(1).next();
    let claims =
        vec![Claim { scope: scope.clone(), mode: Mode::Exclusive, number, exceptions: vec![], is_unflushed: false }];
    let claim = LeaseRequest::Reclaim { request: RequestId(9), term: 2, claims, part: 0, parts: 1, locks: vec![] };
    assert_eq!(s.send(1, claim.clone()), "1:wa/");
    assert_eq!(
        s.send(
            2,
            LeaseRequest::Reclaim { request: RequestId(9), term: 2, claims: vec![], part: 0, parts: 1, locks: vec![] }
        ),
        "prove"
    );
    s.on(Event::Proved { term: 2 });
    s.release(1, scope.clone(), true);
    assert_eq!(s.acquire(2, LeaseSpec::read(dir("a/"))), "2:ra/");
    assert_eq!(s.send(1, claim.clone()), "1:ra/", "the lease should stay shared after the downgrade");
    s.release(1, scope, false);
    assert_eq!(s.send(1, claim), "1!Conflict");
}

#[test]
fn a_new_leader_waits_one_lease_period_for_missing_claims() {
    let mut s = Scene::new();
    s.on(Event::EpochStarted { term: 2, sessions: vec![(SessionId(1), Incarnation(1))] });
    s.on(Event::SessionUp { session: SessionId(2), incarnation: Incarnation(1) });
    assert_eq!(s.acquire(2, LeaseSpec::read(dir("a/"))), "");
    assert_eq!(s.pass(9999), "");
    s.on(Event::Renewed { session: SessionId(2), incarnation: Incarnation(1) });
    assert!(s.pass(1).contains("prove"));
    assert_eq!(s.on(Event::Proved { term: 2 }), "2:ra/");
}

#[test]
fn a_new_incarnation_must_finish_the_pending_reclaim() {
    let mut s = Scene::new();
    s.on(Event::EpochStarted {
        term: 2,
        sessions: vec![(SessionId(1), Incarnation(1)), (SessionId(2), Incarnation(1))],
    });
    let claim =
        |n| LeaseRequest::Reclaim { request: RequestId(n), term: 2, claims: vec![], part: 0, parts: 1, locks: vec![] };
    assert_eq!(s.send(2, claim(9)), "");
    assert_eq!(s.on(Event::SessionUp { session: SessionId(1), incarnation: Incarnation(2) }), "");
    assert_eq!(s.send(1, claim(9)), "", "a claim from the old incarnation should be ignored");
    let received = |ask| Event::Received { session: SessionId(1), incarnation: Incarnation(2), message: ask };
    assert_eq!(s.on(received(claim(1))), "prove");
}

#[test]
fn releasing_an_older_grant_keeps_the_newer_one() {
    let mut s = Scene::new();
    let a = dir("a/");
    s.acquire(1, LeaseSpec::change(a.clone()));
    let old = s.numbers[&(1, Scope::Dir(a.clone()))];
    s.acquire(1, LeaseSpec::change(a.clone()));
    s.send(
        1,
        LeaseRequest::Release { scope: Scope::Dir(a.clone()), number: old, keep_shared: false, unflushed: vec![] },
    );
    s.pass(10);
    assert_eq!(s.acquire(2, LeaseSpec::read(a)), "1?ra/");
}

#[test]
fn limits_are_enforced() {
    let bounds = Bounds { queue: 1, session_leases: 2, subtrees: 1, ..Bounds::default() };
    let mut s = Scene::with(bounds);
    s.acquire(1, LeaseSpec::change(dir("a/")));
    s.acquire(2, LeaseSpec::change(dir("a/")));
    assert_eq!(s.acquire(3, LeaseSpec::change(dir("a/"))), "3!QueueFull");
    assert_eq!(s.acquire(3, LeaseSpec::read(dir("b/"))), "3:rb/");
    assert_eq!(s.acquire(3, LeaseSpec::read(dir("c/"))), "3:rc/");
    assert_eq!(s.acquire(3, LeaseSpec::read(dir("d/"))), "3:rd/ 3?b/", "the oldest lease should be recalled");
    assert_eq!(s.acquire(3, LeaseSpec::read(dir("e/"))), "3:re/ 3?c/");
    assert_eq!(s.acquire(3, LeaseSpec::read(dir("f/"))), "3!TooMany");
    assert_eq!(s.acquire(2, LeaseSpec::subtree(dir("z/"))), "2:wz/*");
    assert_eq!(s.acquire(1, LeaseSpec::subtree(dir("y/"))), "1!QueueFull");
}

#[test]
fn a_holder_keeps_a_busy_file_and_later_grants_name_it_as_unflushed() {
    let mut s = Scene::new();
    let (a, x) = (Scope::Dir(dir("a/")), Scope::File(dir("a/"), file("x")));
    s.acquire(1, LeaseSpec::change(dir("a/")));
    s.pass(100);
    assert_eq!(s.acquire(2, LeaseSpec::read(dir("a/"))), "1?ra/");
    assert_eq!(s.send(3, LeaseRequest::Split { scope: x.clone() }), "", "only a holder may jump the queue");
    assert_eq!(s.send(1, LeaseRequest::Split { scope: x.clone() }), "1:wa/x");
    let number = s.numbers[&(1, a.clone())];
    let unflushed = vec![file("x")];
    assert_eq!(s.send(1, LeaseRequest::Release { scope: a, number, keep_shared: true, unflushed }), "2:ra/-x");
    let unflushed = |s: &Scene| [1, 2].map(|to| s.engine.dirs[&dir("a/")].unflushed(SessionId(to)).len());
    assert_eq!(unflushed(&s), [0, 1]);
    // A successor inherits the file, but not the shared lease.
    s.on(Event::SessionUp { session: SessionId(1), incarnation: Incarnation(2) });
    assert_eq!((unflushed(&s), s.engine.counts().leases), ([0, 1], 2));
    let message =
        LeaseRequest::Release { scope: x, number: GrantNumber(u64::MAX), keep_shared: true, unflushed: vec![] };
    s.on(Event::Received { session: SessionId(1), incarnation: Incarnation(2), message });
    assert_eq!(unflushed(&s), [0, 0]);
}

#[test]
fn only_the_exclusive_holder_can_say_that_a_file_is_dirty() {
    let mut s = Scene::new();
    let scope = Scope::File(dir("a/"), file("x"));
    let peek = |asker, answer| {
        LeaseRequest::Peek(Peek { asker: SessionId(asker), request: RequestId(1), scope: scope.clone(), answer })
    };
    assert_eq!(s.send(2, peek(2, None)), "2<2:Some(Flushed)");
    s.acquire(1, LeaseSpec::change(dir("a/")));
    assert_eq!(s.send(2, peek(3, None)), "1<2:None", "nobody can ask in another's name");
    assert_eq!(s.send(1, peek(2, Some(Peeked::Dirty(None)))), "2<2:Some(Dirty(None))");
    assert_eq!(s.send(3, peek(2, Some(Peeked::Dirty(None)))), "2<2:Some(Flushed)");
    s.release(1, Scope::Dir(dir("a/")), true);
    assert_eq!(s.send(2, peek(2, None)), "2<2:Some(Flushed)");
}
