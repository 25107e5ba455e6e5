//! Unit tests for the lease table. Each test feeds it events on a simulated clock and checks the
//! effects.
//!
//! `e2e/tests/all/lease_sim` tests the table together with the masters' lease engine.

use super::{Admission, Effect, Event, InvalidationTarget, LeaseTable, OpId, TableConfig};
use efc_common::id::{Incarnation, SourceId};
use efc_common::lease::{
    DirKey, FileKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, Mode, Moment, RefusalReason, RequestId, Scope,
};
use std::time::Duration;

fn dir(path: &str) -> DirKey {
    DirKey::new(SourceId([0; 16]), path.as_bytes()).unwrap()
}

fn file(name: &str) -> FileKey {
    FileKey::new(name.as_bytes().to_vec().into()).unwrap()
}

fn number(n: u64) -> GrantNumber {
    GrantNumber(GrantNumber::before(1).0 + n)
}

struct TableFixture {
    table: LeaseTable,
    now: Moment,
    ops: u64,
}

impl TableFixture {
    /// Creates a table whose session was opened at second 100 by a leader of term 1.
    fn new() -> Self {
        let mut s =
            TableFixture { table: LeaseTable::new(TableConfig::default()), now: Duration::from_secs(100), ops: 0 };
        let sent = s.now;
        assert_eq!(s.on(Event::SessionUp { incarnation: Incarnation(1), term: 1, sent }), []);
        s
    }

    fn on(&mut self, event: Event) -> Vec<Effect> {
        let mut out = Vec::new();
        self.table.on(self.now, event, &mut out);
        out
    }

    fn notify(&mut self, notice: LeaseNotice) -> Vec<Effect> {
        self.on(Event::Notice { incarnation: Incarnation(1), notice })
    }

    fn want(&mut self, needs: Vec<LeaseSpec>) -> (OpId, Vec<Effect>) {
        self.ops += 1;
        let op = OpId(self.ops);
        (op, self.on(Event::Acquire { op, needs }))
    }

    fn grant(&mut self, request: u64, scope: Scope, mode: Mode, n: u64, exceptions: &[&str]) -> Vec<Effect> {
        let exceptions = exceptions.iter().map(|f| file(f)).collect();
        let asked = scope.clone();
        self.notify(LeaseNotice::Grant {
            unflushed: vec![],
            quiet: Duration::ZERO,
            request: RequestId(request),
            requested: asked,
            scope,
            mode,
            number: number(n),
            exceptions,
        })
    }

    fn recall(&mut self, scope: Scope, n: u64, keep_shared: bool) -> Vec<Effect> {
        self.notify(LeaseNotice::Recall { scope, number: number(n), keep_shared })
    }

    fn advance_ms(&mut self, ms: u64) -> Vec<Effect> {
        self.now += Duration::from_millis(ms);
        self.on(Event::Tick)
    }

    /// Creates a table that holds a lease on the directory `path`.
    fn holding(path: &str, mode: Mode) -> Self {
        let mut s = TableFixture::new();
        let (op, _) = s.want(vec![LeaseSpec { scope: Scope::Dir(dir(path)), mode }]);
        s.grant(1, Scope::Dir(dir(path)), mode, 1, &[]);
        assert_eq!(s.on(Event::Done { op }), []);
        s
    }
}

/// Returns the id of each admitted operation, and whether it runs under a lease.
fn admitted(effects: &[Effect]) -> Vec<(u64, bool)> {
    let how = |e: &Effect| match e {
        Effect::Admit { op, how } => Some((op.0, matches!(how, Admission::Leased { .. }))),
        _ => None,
    };
    effects.iter().filter_map(how).collect()
}

#[test]
fn operations_that_need_the_same_lease_share_one_request() {
    let mut s = TableFixture::new();
    let a = dir("a/");
    let (_, first) = s.want(vec![LeaseSpec::read(a.clone())]);
    assert!(
        matches!(&first[..], [Effect::Send(LeaseRequest::Acquire { wants, .. })] if *wants == [LeaseSpec::read(a.clone())])
    );
    assert_eq!(s.want(vec![LeaseSpec::read(a.clone())]).1, []);
    assert_eq!(admitted(&s.grant(1, Scope::Dir(a.clone()), Mode::Shared, 1, &[])), [(1, true), (2, true)]);
    assert!(s.table.try_admit(s.now, &LeaseSpec::change(a.clone())).is_none());
    assert!(s.table.try_admit(s.now, &LeaseSpec::read_file(a, file("x"))).is_some());
}

#[test]
fn a_recall_waits_for_guards_then_flushes_invalidates_and_releases() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let (a, scope) = (dir("a/"), Scope::Dir(dir("a/")));
    let guard = s.table.try_admit(s.now, &LeaseSpec::change_file(a.clone(), file("x"))).unwrap();
    assert_eq!(s.recall(scope.clone(), 1, false), []);
    assert!(s.table.try_admit(s.now, &LeaseSpec::read(a.clone())).is_none());
    assert_eq!(
        admitted(&s.want(vec![LeaseSpec::read(a.clone())]).1),
        [(2, false)],
        "a read should run without a lease"
    );
    let (_, waits) = s.want(vec![LeaseSpec::change(a.clone())]);
    assert_eq!(waits, [], "a change should wait without requesting a lease");
    let mut out = Vec::new();
    assert!(s.table.done(s.now, guard, &mut out));
    let [Effect::Flush { recall, .. }] = out[..] else { panic!("{out:?}") };
    let dropping = s.on(Event::Flushed { recall, scope: scope.clone() });
    assert_eq!(dropping, [Effect::Invalidate { recall, target: InvalidationTarget::Scope(scope.clone()) }]);
    let dropped = s.on(Event::Invalidated { recall, target: InvalidationTarget::Scope(scope.clone()) });
    assert_eq!(dropped, [], "the release should wait for the running read");
    assert_eq!(s.want(vec![LeaseSpec::read(a)]).1, [], "new reads should wait once invalidation is done");
    let target = InvalidationTarget::Bypassed(scope.clone());
    assert_eq!(s.on(Event::Done { op: OpId(2) }), [Effect::Invalidate { recall, target: target.clone() }]);
    let released = s.on(Event::Invalidated { recall, target });
    assert_eq!(
        released[0],
        Effect::Send(LeaseRequest::Release { scope, number: number(1), keep_shared: false, unflushed: vec![] })
    );
    let asks = |e: &Effect| matches!(e, Effect::Send(LeaseRequest::Acquire { .. }));
    assert!(released.len() == 3 && released[1..].iter().all(asks), "expected two Acquires: {released:?}");
}

#[test]
fn a_repeated_recall_is_answered_unless_the_kernel_holds_it_up() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let scope = Scope::Dir(dir("a/"));
    let delay = [Effect::Send(LeaseRequest::Delay { scope: scope.clone() })];
    let change = s.table.try_admit(s.now, &LeaseSpec::change(dir("a/"))).unwrap();
    assert_eq!(s.recall(scope.clone(), 1, false), []);
    assert_eq!(s.recall(scope.clone(), 1, false), delay, "an operation is running");
    let mut out = Vec::new();
    assert!(s.table.done(s.now, change, &mut out));
    let [Effect::Flush { recall, .. }] = out[..] else { panic!("{out:?}") };
    assert_eq!(s.recall(scope.clone(), 1, false), delay, "a flush is running");
    s.on(Event::Flushed { recall, scope: scope.clone() });
    assert_eq!(s.recall(scope, 1, false), []);
}

#[test]
fn a_downgrade_keeps_the_shared_lease() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let (a, scope) = (dir("a/"), Scope::Dir(dir("a/")));
    let reader = s.table.try_admit(s.now, &LeaseSpec::read(a.clone())).unwrap();
    let out = s.recall(scope.clone(), 1, true);
    let [Effect::Flush { recall, .. }] = out[..] else { panic!("{out:?}") };
    assert!(s.table.try_admit(s.now, &LeaseSpec::change(a.clone())).is_none());
    assert!(s.table.try_admit(s.now, &LeaseSpec::read(a.clone())).is_some(), "reads should still be admitted");
    let out = s.on(Event::Flushed { recall, scope: scope.clone() });
    assert_eq!(
        out,
        [Effect::Send(LeaseRequest::Release { scope, number: number(1), keep_shared: true, unflushed: vec![] })]
    );
    assert!(s.table.try_admit(s.now, &LeaseSpec::change(a)).is_none());
    assert!(s.table.done(s.now, reader, &mut Vec::new()));
}

#[test]
fn one_file_can_be_recalled_from_a_directory_lease() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let (a, x) = (dir("a/"), Scope::File(dir("a/"), file("x")));
    let out = s.recall(x.clone(), 1, false);
    let [Effect::Flush { recall, .. }] = out[..] else { panic!("{out:?}") };
    assert!(s.table.try_admit(s.now, &LeaseSpec::read_file(a.clone(), file("x"))).is_none());
    assert!(s.table.try_admit(s.now, &LeaseSpec::change_file(a.clone(), file("y"))).is_some());
    s.on(Event::Flushed { recall, scope: x.clone() });
    let out = s.on(Event::Invalidated { recall, target: InvalidationTarget::Scope(x.clone()) });
    assert_eq!(
        out,
        [Effect::Send(LeaseRequest::Release { scope: x, number: number(1), keep_shared: false, unflushed: vec![] })]
    );
    assert!(s.table.try_admit(s.now, &LeaseSpec::read_file(a.clone(), file("x"))).is_none());
    s.grant(9, Scope::Dir(a.clone()), Mode::Exclusive, 2, &[]);
    assert!(s.table.try_admit(s.now, &LeaseSpec::read_file(a, file("x"))).is_some(), "x should be covered again");
}

#[test]
fn the_recall_of_a_file_waits_for_a_page_of_its_listing() {
    let mut s = TableFixture::holding("d", Mode::Shared);
    let page = s.table.try_admit_listing(s.now, dir("d")).unwrap();
    assert!(page.has_files);
    assert_eq!(s.recall(Scope::File(dir("d"), file("a")), 1, false), []);
    let later = s.table.try_admit_listing(s.now, dir("d")).unwrap();
    assert!(!later.has_files, "a recalled file needs a guard of its own");
    let mut effects = Vec::new();
    assert!(s.table.done(s.now, page, &mut effects));
    assert!(matches!(effects[..], [Effect::Invalidate { .. }]), "{effects:?}");
}

#[test]
fn a_grant_that_arrives_after_its_recall_is_ignored() {
    let mut s = TableFixture::new();
    let (a, scope) = (dir("a/"), Scope::Dir(dir("a/")));
    s.want(vec![LeaseSpec::read(a.clone())]);
    let out = s.recall(scope.clone(), 5, false);
    assert_eq!(
        out,
        [Effect::Send(LeaseRequest::Release {
            scope: scope.clone(),
            number: number(5),
            keep_shared: false,
            unflushed: vec![]
        })]
    );
    let again = s.grant(1, scope.clone(), Mode::Shared, 5, &[]);
    assert!(matches!(&again[..], [Effect::Send(LeaseRequest::Acquire { .. })]), "expected another Acquire: {again:?}");
    assert_eq!(admitted(&s.grant(2, scope.clone(), Mode::Shared, 6, &[])), [(1, true)]);
    assert_eq!(s.recall(scope, 5, false), [], "a recall of an older grant should be ignored");
}

#[test]
fn expiry_counts_from_when_the_renewal_was_sent() {
    let mut s = TableFixture::holding("a/", Mode::Shared);
    let want = LeaseSpec::read(dir("a/"));
    let begun = s.now;
    let guard = s.table.try_admit(s.now, &want).unwrap();
    s.now += Duration::from_secs(4);
    s.on(Event::Renewed { incarnation: Incarnation(1), term: 1, sent: begun + Duration::from_secs(3) });
    assert_eq!(s.table.valid_until(), begun + Duration::from_secs(11));
    s.now = begun + Duration::from_secs(11);
    assert!(s.table.try_admit(s.now, &want).is_none());
    let out = s.on(Event::Tick);
    let [Effect::Invalidate { recall: first, target: InvalidationTarget::All }] = out[..] else { panic!("{out:?}") };
    assert_eq!(
        s.on(Event::Invalidated { recall: first, target: InvalidationTarget::All }),
        [],
        "nothing should happen while an operation is still running"
    );
    let mut out = Vec::new();
    assert!(!s.table.done(s.now, guard, &mut out), "the result must not be cached after expiry");
    let [Effect::Invalidate { recall, target: InvalidationTarget::All }] = out[..] else { panic!("{out:?}") };
    let (passing, out) = s.want(vec![want.clone()]);
    assert_eq!(admitted(&out), [(passing.0, false)], "reads must run, because invalidation may wait for them");
    assert_eq!(s.on(Event::Invalidated { recall, target: InvalidationTarget::All }), []);
    assert_eq!(s.want(vec![want]).1, [], "new reads should wait once invalidation is done");
    let lost = s.on(Event::Done { op: passing });
    assert_eq!(lost, [Effect::SessionLost { incarnation: Incarnation(1) }]);
    let sent = s.now;
    let asks = s.on(Event::SessionUp { incarnation: Incarnation(2), term: 1, sent });
    assert!(matches!(&asks[..], [Effect::Send(LeaseRequest::Acquire { .. })]), "expected an Acquire for the waiter");
}

#[test]
fn leases_keep_their_old_expiry_until_a_new_leader_confirms_them() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let old = s.table.valid_until();
    s.now += Duration::from_secs(5);
    let sent = s.now;
    let out = s.on(Event::Renewed { incarnation: Incarnation(1), term: 2, sent });
    let [Effect::Send(LeaseRequest::Reclaim { request, term: 2, claims, part: 0, parts: 1, .. })] = &out[..] else {
        panic!("{out:?}")
    };
    assert_eq!((claims[0].scope.clone(), claims[0].mode), (Scope::Dir(dir("a/")), Mode::Exclusive));
    assert_eq!(s.table.valid_until(), old);
    assert_eq!(s.recall(Scope::Dir(dir("a/")), 1, false), [], "the old leader's recall should be ignored");
    let request = *request;
    let scope = Scope::Dir(dir("a/"));
    let number = GrantNumber::before(2).next();
    let asked = scope.clone();
    s.notify(LeaseNotice::Grant {
        unflushed: vec![],
        quiet: Duration::ZERO,
        request,
        requested: asked,
        scope,
        mode: Mode::Exclusive,
        number,
        exceptions: vec![],
    });
    assert_eq!(s.table.valid_until(), sent + Duration::from_secs(8));
}

/// The origin cannot reject a mount whose lease has expired, so a change that outlasted the lease
/// would have to be cancelled halfway.
#[test]
fn no_change_starts_shortly_before_expiry() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let sent = s.now + Duration::from_secs(3);
    s.now = s.table.valid_until() - Duration::from_millis(500);
    assert!(s.table.try_admit(s.now, &LeaseSpec::read(dir("a/"))).is_some());
    assert!(s.table.try_admit(s.now, &LeaseSpec::change(dir("a/"))).is_none());
    let (op, out) = s.want(vec![LeaseSpec::change(dir("a/"))]);
    assert_eq!(out, [], "the change should wait for a renewal");
    assert_eq!(admitted(&s.on(Event::Renewed { incarnation: Incarnation(1), term: 1, sent })), [(op.0, true)]);
}

/// Masters that have lost their state form a new cluster, whose first leader has a low term.
#[test]
fn a_new_session_accepts_renewals_with_a_lower_term() {
    let mut s = TableFixture::holding("a/", Mode::Shared);
    s.on(Event::Renewed { incarnation: Incarnation(1), term: 7, sent: s.now });
    let out = s.on(Event::SessionRefused { incarnation: Incarnation(1) });
    let [Effect::Invalidate { recall, target: InvalidationTarget::All }] = out[..] else { panic!("{out:?}") };
    let lost = s.on(Event::Invalidated { recall, target: InvalidationTarget::All });
    assert_eq!(lost, [Effect::SessionLost { incarnation: Incarnation(1) }]);
    let incarnation = Incarnation(1 << 40);
    s.on(Event::SessionUp { incarnation, term: 1, sent: s.now });
    let before = s.table.valid_until();
    s.now += Duration::from_secs(3);
    s.on(Event::Renewed { incarnation, term: 1, sent: s.now });
    assert_eq!(s.table.valid_until(), before + Duration::from_secs(3));
}

#[test]
fn a_refused_claim_invalidates_its_scope() {
    let mut s = TableFixture::holding("a/", Mode::Shared);
    let sent = s.now;
    let scope = Scope::Dir(dir("a/"));
    s.on(Event::Renewed { incarnation: Incarnation(1), term: 2, sent });
    let out = s.notify(LeaseNotice::Refuse {
        request: RequestId(2),
        requested: scope.clone(),
        reason: RefusalReason::Conflict,
    });
    assert!(
        matches!(&out[..], [Effect::Invalidate { target: InvalidationTarget::Scope(s), .. }] if *s == scope),
        "{out:?}"
    );
}

#[test]
fn idle_and_least_recently_used_leases_are_released() {
    let mut s = TableFixture::holding("a/", Mode::Shared);
    for i in 0..12 {
        s.now += Duration::from_secs(5);
        let sent = s.now;
        s.on(Event::Renewed { incarnation: Incarnation(1), term: 1, sent });
        assert_eq!(s.on(Event::Tick).len(), usize::from(i == 11), "an idle lease should be dropped after a minute");
    }
    let config = TableConfig { leases_max: 1, ..TableConfig::default() };
    let mut s = TableFixture { table: LeaseTable::new(config), ..TableFixture::new() };
    let sent = s.now;
    s.on(Event::SessionUp { incarnation: Incarnation(1), term: 1, sent });
    for (i, path) in ["a/", "b/"].iter().enumerate() {
        let (op, _) = s.want(vec![LeaseSpec::read(dir(path))]);
        let out = s.grant(i as u64 + 1, Scope::Dir(dir(path)), Mode::Shared, i as u64 + 1, &[]);
        let drops = out.iter().filter(|e| matches!(e, Effect::Invalidate { .. })).count();
        assert_eq!(drops, i, "{out:?}");
        s.on(Event::Done { op });
        s.advance_ms(1);
    }
}

#[test]
fn an_unused_file_is_released_although_its_directory_is_in_use() {
    let mut s = TableFixture::new();
    let [gone, open] = ["gone", "open"].map(|name| LeaseSpec::read_file(dir("a/"), file(name)));
    for (n, want) in [(1, &gone), (2, &open)] {
        let (op, _) = s.want(vec![want.clone()]);
        s.grant(n, want.scope.clone(), Mode::Shared, n, &[]);
        s.on(Event::Done { op });
    }
    let mut out = Vec::new();
    for i in 0..60 {
        assert_eq!(out.len(), usize::from(i >= 12), "only the unused lease should go, after a minute: {out:?}");
        let (op, effects) = s.want(vec![open.clone()]);
        assert_eq!(admitted(&effects), [(op.0, true)]);
        s.on(Event::Done { op });
        let sent = s.now;
        s.on(Event::Renewed { incarnation: Incarnation(1), term: 1, sent });
        out.extend(s.advance_ms(5000));
    }
    let [Effect::Invalidate { recall, .. }] = out[..] else { panic!("{out:?}") };
    let out = s.on(Event::Invalidated { recall, target: InvalidationTarget::Scope(gone.scope.clone()) });
    assert_eq!(
        out,
        [Effect::Send(LeaseRequest::Release {
            scope: gone.scope,
            number: number(1),
            keep_shared: false,
            unflushed: vec![]
        })]
    );
    assert_eq!(s.table.counts().leases, 1);
}

#[test]
fn two_directories_are_taken_in_order_and_the_first_is_kept_for_a_while() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    let (_, out) = s.want(vec![LeaseSpec::change(dir("b/")), LeaseSpec::change(dir("a/"))]);
    assert!(
        matches!(&out[..], [Effect::Send(LeaseRequest::Acquire { wants, .. })] if *wants == [LeaseSpec::change(dir("b/"))])
    );
    assert_eq!(s.recall(Scope::Dir(dir("a/")), 1, false), [], "the first lease should be kept for now");
    assert!(s.advance_ms(999).iter().all(|e| !matches!(e, Effect::Flush { .. })));
    assert!(s.advance_ms(1).iter().any(|e| matches!(e, Effect::Flush { .. })), "the recall should start after 1 s");
}

#[test]
fn another_reader_causes_no_gap_in_an_open_lease() {
    let mut s = TableFixture::holding("a/", Mode::Exclusive);
    s.table.config.opens = Some(dir("a/").source());
    let scope = Scope::File(dir("a/"), file("x"));
    let read = LeaseSpec::read_file(dir("a/"), file("x"));
    assert_eq!(s.recall(scope.clone(), 1, true), [Effect::Send(LeaseRequest::Split { scope: scope.clone() })]);
    assert_eq!(s.grant(0, scope.clone(), Mode::Exclusive, 2, &[]), []);
    let [Effect::Flush { recall, .. }] = s.recall(scope.clone(), 2, true)[..] else { panic!("no flush") };
    let downgrade =
        LeaseRequest::Release { scope: scope.clone(), number: number(2), keep_shared: true, unflushed: vec![] };
    assert_eq!(s.on(Event::Flushed { recall, scope }), [Effect::Send(downgrade)]);
    assert!(s.table.try_admit(s.now, &read).is_some());
}

#[test]
fn a_new_grant_of_the_directory_ends_an_open_lease_only_if_it_is_an_upgrade() {
    let mut s = TableFixture::holding("a/", Mode::Shared);
    s.table.config.opens = Some(dir("a/").source());
    let scope = Scope::File(dir("a/"), file("x"));
    assert_eq!(s.grant(0, Scope::Dir(dir("a/")), Mode::Shared, 2, &["x"]), []);
    assert_eq!(s.recall(scope.clone(), 1, false), [Effect::Send(LeaseRequest::Split { scope: scope.clone() })]);
    let effects = s.grant(0, Scope::Dir(dir("a/")), Mode::Exclusive, 3, &["x"]);
    let [Effect::Flush { recall, .. }] = effects[..] else { panic!("{effects:?}") };
    assert!(s.table.recall_mut(recall, &scope).is_some_and(|recall| recall.demanded));
}
