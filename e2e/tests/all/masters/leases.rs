//! Tests the lease protocol between real master processes and sessions in the test process. See
//! docs/design/leases.md.

use super::harness::{Group, TIMEOUT, eventually};
use efc_client::lease::{LeaseLink, LinkEvent, SessionIdentity, StandIn};
use efc_client::master::MasterClient;
use efc_common::Kind;
use efc_common::id::{Incarnation, SessionId, SourceId};
use efc_common::lease::{Claim, DirKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, Mode, RequestId, Scope};
use efc_common::task::TaskGroup;
use efc_proto::control::LeaseClientMessage;
use efc_proto::control::leases_client::LeasesClient;
use efc_proto::lease::{ClientMessage, up_to_wire};
use efc_proto::status::from_status;
use efc_testkit::assert_in_time;
use efc_vfs::lease::{LeaseGuard, LeasedCache, Leases};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

const FLAGS: [&str; 2] = ["--lease", "2s"];
const LEASE: Duration = Duration::from_secs(2);

fn dir(key: &str) -> DirKey {
    DirKey::new(SourceId([0; 16]), key.as_bytes()).expect("short")
}

/// A lease session whose messages the test sends and receives by hand.
struct ManualSession {
    link: LeaseLink,
    news: mpsc::Receiver<LinkEvent>,
    tasks: TaskGroup,
    session: SessionId,
    incarnation: Incarnation,
    term: u64,
    requests: u64,
}

impl ManualSession {
    async fn start(master: MasterClient) -> ManualSession {
        let tasks = TaskGroup::new();
        let who = SessionIdentity { client: "host:1:/mnt".into(), dataset: "d".into() };
        let (link, news) = LeaseLink::start(master, who, None, &tasks);
        let (session, incarnation) = (SessionId(0), Incarnation(0));
        let mut c = ManualSession { link, news, tasks, session, incarnation, term: 0, requests: 0 };
        c.open().await;
        c
    }

    async fn open(&mut self) {
        self.link.open();
        let opened = self
            .receive(|n| match n {
                LinkEvent::Opened { session, incarnation, welcome, .. } => Some((*session, *incarnation, *welcome)),
                _ => None,
            })
            .await;
        assert_eq!(opened.2.lease, LEASE);
        (self.session, self.incarnation, self.term) = (opened.0, opened.1, opened.2.term);
        self.renewed().await;
    }

    /// Receives events until `pick` accepts one.
    async fn receive<T>(&mut self, mut pick: impl FnMut(&LinkEvent) -> Option<T>) -> T {
        let listen = async {
            loop {
                let news = self.news.recv().await.expect("the link is open");
                if let Some(found) = pick(&news) {
                    return found;
                }
                assert!(!matches!(news, LinkEvent::Refused { .. }), "{news:?}");
            }
        };
        timeout(TIMEOUT, listen).await.expect("the event should arrive in time")
    }

    async fn renewed(&mut self) -> u64 {
        let term = self.receive(|n| if let LinkEvent::Renewed { term, .. } = n { Some(*term) } else { None }).await;
        self.term = term;
        term
    }

    async fn refused(&mut self) -> Incarnation {
        self.receive(|n| if let LinkEvent::Refused { incarnation } = n { Some(*incarnation) } else { None }).await
    }

    async fn granted(&mut self) -> (Mode, GrantNumber) {
        self.receive(|n| match n {
            LinkEvent::Lease { notice: LeaseNotice::Grant { mode, number, .. }, .. } => Some((*mode, *number)),
            _ => None,
        })
        .await
    }

    async fn recalled(&mut self) -> GrantNumber {
        self.receive(|n| match n {
            LinkEvent::Lease { notice: LeaseNotice::Recall { number, .. }, .. } => Some(*number),
            _ => None,
        })
        .await
    }

    /// Asserts that no grant arrives for the given time.
    async fn expect_no_grant(&mut self, during: Duration) {
        let grant = self.granted();
        let _ = timeout(during, grant).await.map(|g| panic!("granted {g:?}"));
    }

    fn acquire(&mut self, want: LeaseSpec) {
        self.requests += 1;
        let request = LeaseRequest::Acquire { request: RequestId(self.requests), wants: vec![want] };
        assert!(self.link.send(self.incarnation, request));
    }

    fn release(&self, key: &str, number: GrantNumber) {
        let request =
            LeaseRequest::Release { scope: Scope::Dir(dir(key)), number, keep_shared: false, unflushed: vec![] };
        assert!(self.link.send(self.incarnation, request));
    }

    fn claim(&mut self, held: Option<(&str, GrantNumber)>) {
        self.requests += 1;
        let claim = |(key, number)| Claim {
            scope: Scope::Dir(dir(key)),
            mode: Mode::Exclusive,
            number,
            exceptions: vec![],
            is_unflushed: false,
        };
        let claims = held.map(claim).into_iter().collect();
        let request = LeaseRequest::Reclaim {
            request: RequestId(self.requests),
            term: self.term,
            claims,
            part: 0,
            parts: 1,
            locks: vec![],
        };
        assert!(self.link.send(self.incarnation, request));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclusive_lease_blocks_others_until_it_is_released() {
    let g = Group::start(1, &FLAGS).await;
    let (mut a, mut b) = (ManualSession::start(g.client()).await, ManualSession::start(g.client()).await);
    a.acquire(LeaseSpec::change(dir("x/")));
    let (mode, number) = a.granted().await;
    assert_eq!(mode, Mode::Exclusive);
    b.acquire(LeaseSpec::read(dir("x/")));
    assert_eq!(a.recalled().await, number);
    // A recalled lease does not expire while its holder keeps renewing the session.
    b.expect_no_grant(2 * LEASE).await;
    a.release("x/", number);
    let (mode, next) = b.granted().await;
    assert!(mode == Mode::Shared && next > number);
    let text = g.nodes[0].http_get("/metrics").await;
    for line in ["efc_master_lease_grants_total 2", "efc_master_leases "] {
        assert!(text.contains(line), "{line}");
    }
    // Closing a session releases its leases immediately.
    b.acquire(LeaseSpec::change(dir("y/")));
    b.granted().await;
    a.acquire(LeaseSpec::change(dir("y/")));
    let began = Instant::now();
    b.link.close().await;
    a.granted().await;
    assert_in_time("passing on a closed session's lease", began.elapsed(), LEASE / 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_session_is_fenced_and_loses_its_lease() {
    let g = Group::start(1, &FLAGS).await;
    let (mut a, mut b) = (ManualSession::start(g.client()).await, ManualSession::start(g.client()).await);
    let mut reader = ManualSession::start(g.client()).await;
    reader.acquire(LeaseSpec::read(dir("z/")));
    reader.granted().await;
    a.acquire(LeaseSpec::change(dir("x/")));
    a.granted().await;
    b.acquire(LeaseSpec::change(dir("x/")));
    a.renewed().await;
    let began = Instant::now();
    assert!(a.tasks.shutdown(TIMEOUT).await);
    b.granted().await;
    let took = began.elapsed();
    assert!(took > LEASE / 2, "{took:?}");
    assert_in_time("the expiry of a silent session's lease", took, 3 * LEASE);
    let open = g.client().list_sessions().await.expect("list");
    assert!(open.iter().all(|s| s.session != a.session.0) && open.len() == 2, "{open:?}");
    let again = g.client().open_session("c", "d", Some((a.session, a.incarnation)), true).await;
    assert!(again.is_err_and(|e| e.is(Kind::NotFound)), "a fenced incarnation must not be resumable");
    assert!(g.nodes[0].http_get("/metrics").await.contains("efc_master_fences_total 1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_without_leases_does_not_delay_a_new_leader() {
    let mut g = Group::start(1, &["--lease", "20s", "--session-expire", "20s"]).await;
    let plain = g.client().open_session("c", "d", None, false).await.expect("open");
    g.nodes[0].kill().await;
    g.start_all().await;
    let leasing = g.client().open_session("c", "d", None, true).await.expect("open");
    assert_eq!((plain.expire_ms, plain.term, leasing.expire_ms), (20_000, 0, 20_000));
    // No session has leases to reclaim, so the new leader grants immediately.
    let (up, down) = open_stream(&g.nodes[0].grpc).await;
    let hello =
        ClientMessage::Hello { session: SessionId(leasing.session), incarnation: Incarnation(leasing.incarnation) };
    up.send(up_to_wire(&hello)).await.expect("sent");
    let request = LeaseRequest::Acquire { request: RequestId(1), wants: vec![LeaseSpec::read(dir("a/"))] };
    up.send(up_to_wire(&ClientMessage::Lease(request))).await.expect("sent");
    let mut down = timeout(TIMEOUT, down).await.expect("in time").expect("ran").expect("welcome").into_inner();
    for _ in 0..2 {
        timeout(LEASE, down.message()).await.expect("at once").expect("no error").expect("a message");
    }
}

/// Checks that a holder can reclaim its lease after the leader crashes. A waiter must get the lease
/// only after the holder releases it.
async fn check_leases_survive_crash(mut g: Group) {
    let (mut a, mut b) = (ManualSession::start(g.client()).await, ManualSession::start(g.client()).await);
    a.acquire(LeaseSpec::change(dir("x/")));
    let (_, held) = a.granted().await;
    b.acquire(LeaseSpec::change(dir("x/")));
    a.recalled().await;
    let leader = g.leader().await;
    let before = a.term;
    g.nodes[leader].kill().await;
    if g.nodes.len() == 1 {
        g.start_all().await;
    }
    while a.renewed().await == before {}
    while b.renewed().await == before {}
    assert!(a.term > before && a.term == b.term);
    b.claim(None);
    b.acquire(LeaseSpec::change(dir("x/")));
    a.claim(Some(("x/", held)));
    let (mode, confirmed) = a.granted().await;
    assert!(mode == Mode::Exclusive && confirmed > held && confirmed.term() == a.term);
    // All sessions have reclaimed their leases, so the request from `b` causes a recall. `b` waits
    // until `a` releases the lease.
    assert_eq!(a.recalled().await, confirmed);
    b.expect_no_grant(LEASE / 2).await;
    a.release("x/", confirmed);
    let (_, passed) = b.granted().await;
    assert!(passed > confirmed);
    g.start_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_survive_a_new_leader() {
    check_leases_survive_crash(Group::start(3, &FLAGS).await).await;
}

/// A single master resumes in the same Raft term, but has lost its in-memory lease state.
#[tokio::test(flavor = "multi_thread")]
async fn leases_survive_a_restart_of_the_leader() {
    check_leases_survive_crash(Group::start(1, &FLAGS).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_waits_for_the_leases_of_silent_sessions_to_expire() {
    let mut g = Group::start(3, &FLAGS).await;
    let (mut a, mut b) = (ManualSession::start(g.client()).await, ManualSession::start(g.client()).await);
    a.acquire(LeaseSpec::change(dir("x/")));
    a.granted().await;
    let leader = g.leader().await;
    let before = b.term;
    // Disconnect `a`. It may keep using its lease until the lease expires.
    a.renewed().await;
    let silent = Instant::now();
    assert!(a.tasks.shutdown(TIMEOUT).await);
    g.nodes[leader].kill().await;
    while b.renewed().await == before {}
    b.claim(None);
    b.acquire(LeaseSpec::change(dir("x/")));
    let granting = async {
        // Repeat the request as a real client does, because it may have been lost.
        loop {
            match timeout(LEASE / 2, b.granted()).await {
                Ok(_) => return,
                Err(_) => b.acquire(LeaseSpec::change(dir("x/"))),
            }
        }
    };
    timeout(TIMEOUT, granting).await.expect("the lease should pass to b");
    assert!(silent.elapsed() >= LEASE, "{:?}", silent.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stand_in_keeps_a_recalled_lease_but_not_past_a_new_leader() {
    let mut g = Group::start(1, &FLAGS).await;
    let (mut a, mut b) = (ManualSession::start(g.client()).await, ManualSession::start(g.client()).await);
    a.acquire(LeaseSpec::change(dir("x/")));
    a.granted().await;
    a.renewed().await;
    assert!(a.tasks.shutdown(TIMEOUT).await);
    let (who, tasks) = (SessionIdentity { client: "c".into(), dataset: "d".into() }, TaskGroup::new());
    StandIn::start(g.client(), who, (a.session, a.incarnation), &tasks).begin_cleanup();
    b.acquire(LeaseSpec::read(dir("x/")));
    b.expect_no_grant(4 * LEASE).await;
    // The next leader knows nothing of the session's locks, and may give them to others.
    g.nodes[0].kill().await;
    g.start_all().await;
    let has_ended = async {
        while !g.client().list_sessions().await.is_ok_and(|open| open.iter().all(|s| s.session != a.session.0)) {
            tokio::time::sleep(LEASE / 10).await;
        }
    };
    timeout(TIMEOUT, has_ended).await.expect("a session that does not report its locks should be fenced");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_incarnation_is_rejected() {
    let g = Group::start(1, &FLAGS).await;
    let mut a = ManualSession::start(g.client()).await;
    let first = a.incarnation;
    a.acquire(LeaseSpec::change(dir("x/")));
    a.granted().await;
    let next = g.client().open_session("c", "d", Some((a.session, first)), true).await.expect("resume");
    assert!(next.incarnation > first.0);
    assert_eq!(a.refused().await, first);
    // The client cannot resume its old incarnation, so reopening gives it a new session.
    let old = a.session;
    a.open().await;
    assert!(a.session != old && a.incarnation.0 > next.incarnation);
}

async fn open_stream(
    addr: &str,
) -> (
    mpsc::Sender<LeaseClientMessage>,
    tokio::task::JoinHandle<
        Result<tonic::Response<tonic::Streaming<efc_proto::control::LeaseServerMessage>>, tonic::Status>,
    >,
) {
    let mut client = LeasesClient::connect(format!("http://{addr}")).await.expect("connect");
    let (up, mut queue) = mpsc::channel(16);
    let request = super::harness::client(&[addr]).request(futures::stream::poll_fn(move |cx| queue.poll_recv(cx)));
    let call = async move { client.talk(request).await };
    (up, tokio::spawn(call))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_message_closes_only_its_own_stream() {
    let g = Group::start(1, &FLAGS).await;
    let mut good = ManualSession::start(g.client()).await;
    let open = g.client().open_session("c", "d", None, true).await.expect("open");
    let plain = g.client().open_session("c", "d", None, false).await.expect("open");
    let hello = |session: u64, incarnation: u64| {
        up_to_wire(&ClientMessage::Hello { session: SessionId(session), incarnation: Incarnation(incarnation) })
    };
    let empty = LeaseClientMessage { kind: None };
    for (first, kind) in [
        (empty.clone(), Kind::Corrupt),
        (up_to_wire(&ClientMessage::Renew { renewal: 1 }), Kind::Invalid),
        (hello(999, 1), Kind::NotFound),
        (hello(open.session, open.incarnation + 99), Kind::Stale),
        (hello(plain.session, plain.incarnation), Kind::Invalid),
    ] {
        let (up, response) = open_stream(&g.nodes[0].grpc).await;
        up.send(first.clone()).await.expect("sent");
        let status = timeout(TIMEOUT, response).await.expect("in time").expect("ran").expect_err("refused");
        assert_eq!(from_status(&status).kind(), kind, "{first:?}: {status}");
    }
    for bad in [empty, hello(open.session, open.incarnation)] {
        let (up, response) = open_stream(&g.nodes[0].grpc).await;
        up.send(hello(open.session, open.incarnation)).await.expect("sent");
        up.send(bad).await.expect("sent");
        let mut down = timeout(TIMEOUT, response).await.expect("in time").expect("ran").expect("welcome").into_inner();
        let mut messages = 0;
        let end = loop {
            match timeout(TIMEOUT, down.message()).await.expect("ends") {
                Ok(Some(_)) => messages += 1,
                end => break end,
            }
        };
        assert!(end.is_err() && messages == 1, "{end:?} {messages}");
    }
    good.acquire(LeaseSpec::change(dir("x/")));
    good.granted().await;
    // The session that sent only malformed messages never renewed, so it is fenced (shut out).
    let sessions = || async { g.client().list_sessions().await };
    eventually("fenced", sessions, |l| l.as_ref().is_ok_and(|l| l.iter().all(|s| s.session != open.session)))
        .await
        .expect("list");
}

/// A lease holder that only counts the calls that it receives.
#[derive(Default)]
struct CountingHolder {
    flushed: AtomicU64,
    invalidated: AtomicU64,
    lost: AtomicU64,
}

#[async_trait::async_trait]
impl LeasedCache for CountingHolder {
    async fn flush(&self, _: &Scope) {
        self.flushed.fetch_add(1, SeqCst);
    }
    async fn invalidate(&self, _: &Scope) {
        self.invalidated.fetch_add(1, SeqCst);
    }
    async fn invalidate_all(&self) {
        self.lost.fetch_add(1, SeqCst);
    }
}

struct LeasingMount {
    leases: Leases,
    holder: Arc<CountingHolder>,
    tasks: TaskGroup,
}

impl LeasingMount {
    fn start(master: MasterClient) -> LeasingMount {
        let (tasks, holder) = (TaskGroup::new(), Arc::<CountingHolder>::default());
        let who = SessionIdentity { client: "host:1:/mnt".into(), dataset: "d".into() };
        let leases = Leases::start(master, who, Default::default(), holder.clone(), &tasks, None);
        leases.begin(Vec::new());
        LeasingMount { leases, holder, tasks }
    }

    async fn guard(&self, want: LeaseSpec) -> LeaseGuard {
        timeout(TIMEOUT, self.leases.guard(vec![want])).await.expect("in time").expect("granted")
    }

    fn counted(&self) -> (u64, u64, u64) {
        let h = &self.holder;
        (h.flushed.load(SeqCst), h.invalidated.load(SeqCst), h.lost.load(SeqCst))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recall_waits_for_guards_then_flushes_and_invalidates() {
    let g = Group::start(1, &FLAGS).await;
    let (a, b) = (LeasingMount::start(g.client()), LeasingMount::start(g.client()));
    let (change, read) = (LeaseSpec::change(dir("x/")), LeaseSpec::read(dir("x/")));
    assert!(a.leases.try_guard(&change).is_none());
    let guard = a.guard(change.clone()).await;
    assert!(!guard.is_uncached() && guard.holds());
    drop(guard);
    let again = a.leases.try_guard(&change).expect("held");
    // The change by `b` waits for `a` to drop its guard, flush and invalidate. A cancelled request
    // leaves no waiter.
    let gave_up = timeout(LEASE / 8, b.leases.guard(vec![change.clone()])).await;
    assert!(gave_up.is_err() && b.leases.counts().waiting == 0);
    let (waiting, ()) = tokio::join!(b.guard(change.clone()), async {
        tokio::time::sleep(LEASE / 8).await;
        assert_eq!(a.counted(), (0, 0, 0), "the recall must wait for the guard");
        drop(again);
    });
    assert_eq!(a.counted(), (1, 1, 0));
    assert!(a.leases.try_guard(&read).is_none());
    // `a` can read once `b` has released its exclusive lease or downgraded it to a shared one.
    let (reader, ()) = tokio::join!(a.guard(read.clone()), async { drop(waiting) });
    drop(reader);
    let both = a.guard(read.clone()).await;
    assert_eq!(a.counted().2 + b.counted().2, 0);
    drop(both);
    a.leases.close(TIMEOUT).await;
    assert!(a.leases.guard(vec![read]).await.is_err_and(|e| e.is(Kind::Cancelled)));
    let left = g.client().list_sessions().await.expect("list").len();
    assert_eq!((left, a.counted().2), (1, 1));
    assert!(a.tasks.shutdown(TIMEOUT).await && b.tasks.shutdown(TIMEOUT).await);
}

/// Three writers compete for one lease while leaders crash. No two may hold it at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn an_exclusive_lease_stays_exclusive_across_leader_changes() {
    let mut g = Group::start(3, &FLAGS).await;
    let mounts: Vec<LeasingMount> = (0..3).map(|_| LeasingMount::start(g.client())).collect();
    let (inside, turns) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
    let tasks = TaskGroup::new();
    for m in &mounts {
        let (leases, inside, turns) = (m.leases.clone(), inside.clone(), turns.clone());
        tasks.spawn(async move {
            loop {
                let guard = leases.guard(vec![LeaseSpec::change(dir("x/"))]).await.expect("granted");
                assert_eq!(inside.fetch_add(1, SeqCst), 0, "two mounts hold the exclusive lease");
                tokio::time::sleep(Duration::from_millis(2)).await;
                assert_eq!(inside.fetch_sub(1, SeqCst), 1, "two mounts hold the exclusive lease");
                turns.fetch_add(1, SeqCst);
                drop(guard);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
    }
    let more = |n: u64| {
        let (goal, turns) = (turns.load(SeqCst) + n, turns.clone());
        async move { eventually("turns", || async { turns.load(SeqCst) }, |t| *t >= goal).await }
    };
    more(20).await;
    for _ in 0..2 {
        let leader = g.leader().await;
        g.nodes[leader].kill().await;
        more(20).await;
        g.start_all().await;
    }
    more(20).await;
    assert!(tasks.shutdown(TIMEOUT).await);
    for m in mounts {
        m.leases.close(TIMEOUT).await;
        assert!(m.tasks.shutdown(TIMEOUT).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_that_loses_its_session_invalidates_everything_and_recovers() {
    let mut g = Group::start(1, &FLAGS).await;
    let a = LeasingMount::start(g.client());
    let want = LeaseSpec::change(dir("x/"));
    drop(a.guard(want.clone()).await);
    g.nodes[0].kill().await;
    // The leases expire by the mount's own clock.
    eventually("the invalidation of all cached data", || async { a.counted().2 }, |n| *n == 1).await;
    assert!(a.leases.try_guard(&want).is_none() && a.leases.valid_until() <= Instant::now());
    g.start_all().await;
    assert!(a.guard(want).await.holds());
    assert!(a.tasks.shutdown(TIMEOUT).await);
}
