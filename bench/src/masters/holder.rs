//! The sessions of simulated mounts, and their leases.

use super::clients::{Crowd, until_done};
use super::{ClusterSize, MountKind};
use efc_client::lease::{LeaseLink, LinkEvent, SessionIdentity};
use efc_client::master::MasterClient;
use efc_common::Kind;
use efc_common::id::{Incarnation, SessionId, SourceId};
use efc_common::lease::{Claim, DirKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, RequestId, Scope};
use efc_common::task::TaskGroup;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

/// Returns directory `index` of mount `number`. Read-only mounts all read the same dataset.
fn directory(kind: MountKind, number: u64, index: u64) -> Option<DirKey> {
    let path = match kind {
        MountKind::Strict => format!("jobs/trainer-{number}/checkpoints/step-{index}/"),
        MountKind::ReadOnly | MountKind::Ttl => format!("datasets/images/train/class-{index}/"),
    };
    DirKey::new(SourceId([1; 16]), path.as_bytes()).ok()
}

fn identity(number: u64) -> SessionIdentity {
    SessionIdentity { client: format!("gpu-node-{number}:1:/mnt/datasets"), dataset: "dataset-0".into() }
}

/// Runs the session of mount `number`.
pub(super) async fn hold(crowd: &Crowd, master: &MasterClient, number: u64, size: ClusterSize, tasks: &TaskGroup) {
    if crowd.kind == MountKind::Ttl {
        return keep_session(crowd, master, identity(number)).await;
    }
    let (link, mut events) = LeaseLink::start(master.clone(), identity(number), None, tasks);
    let mut holder = Holder { crowd, number, all: size.leases, link, held: BTreeMap::new(), term: 0, is_up: false };
    holder.link.open();
    while let Some(event) = events.recv().await {
        holder.handle(event);
    }
}

/// Makes the calls of [`SessionIdentity::keep_session`], and counts them.
async fn keep_session(crowd: &Crowd, master: &MasterClient, who: SessionIdentity) {
    let mut openings = &crowd.mounts_up;
    loop {
        let opened = until_done(|| master.open_session(&who.client, &who.dataset, None, false)).await;
        openings.fetch_add(1, Relaxed);
        // Each further session follows an eviction.
        openings = &crowd.evictions;
        loop {
            crowd.requests.fetch_add(1, Relaxed);
            sleep(Duration::from_millis(opened.expire_ms) / 3).await;
            let kept = master.keep_session(SessionId(opened.session), Incarnation(opened.incarnation)).await;
            if kept.is_err_and(|e| matches!(e.kind(), Kind::Stale | Kind::NotFound)) {
                break;
            }
        }
    }
}

/// Takes the lease that creating a file in the first directory of mount 0 needs, and unmounts.
/// Returns how long the lease took to come.
pub(super) async fn write_once(kind: MountKind, master: MasterClient) -> Option<Duration> {
    let tasks = TaskGroup::new();
    let wanted = LeaseSpec::change(directory(kind, 0, 0)?);
    let (link, mut events) = LeaseLink::start(master, identity(u64::MAX), None, &tasks);
    link.open();
    let mut asked = None;
    let waited = loop {
        match events.recv().await? {
            LinkEvent::Opened { incarnation, .. } | LinkEvent::Renewed { incarnation, .. } => {
                asked.get_or_insert_with(std::time::Instant::now);
                link.send(incarnation, LeaseRequest::Acquire { request: RequestId(1), wants: vec![wanted.clone()] });
            }
            LinkEvent::Lease { notice: LeaseNotice::Grant { .. }, .. } => break asked?.elapsed(),
            _ => {}
        }
    };
    link.close().await;
    tasks.cancel();
    Some(waited)
}

/// The shared leases of one mount, each on a directory.
struct Holder<'a> {
    crowd: &'a Crowd,
    number: u64,
    all: u64,
    link: LeaseLink,
    held: BTreeMap<Scope, Claim>,
    /// The term of the leader that has been sent the claims.
    term: u64,
    is_up: bool,
}

impl Holder<'_> {
    fn handle(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Opened { incarnation, welcome, .. } => {
                self.crowd.requests.fetch_add(1, Relaxed);
                self.term = welcome.term;
                self.ask(incarnation, welcome.term);
            }
            LinkEvent::Renewed { incarnation, term, .. } => {
                self.crowd.requests.fetch_add(1, Relaxed);
                self.ask(incarnation, term);
            }
            LinkEvent::Refused { .. } => {
                self.crowd.evictions.fetch_add(1, Relaxed);
                self.crowd.held.fetch_sub(self.held.len() as u64, Relaxed);
                self.held.clear();
                self.link.open();
            }
            LinkEvent::Lease { notice: LeaseNotice::Grant { scope, mode, number, exceptions, .. }, .. } => {
                let claim = Claim { scope: scope.clone(), mode, number, exceptions, is_unflushed: false };
                self.crowd.held.fetch_add(self.held.insert(scope, claim).is_none().into(), Relaxed);
                self.crowd.mounts_up.fetch_add((!std::mem::replace(&mut self.is_up, true)).into(), Relaxed);
                if self.unconfirmed().next().is_none() {
                    self.crowd.terms[self.number as usize].store(self.term, Relaxed);
                }
            }
            // The mount asks for the lease again with its next renewal.
            LinkEvent::Lease { incarnation, notice: LeaseNotice::Recall { scope, number, .. } } => {
                let was_held = self.held.remove(&scope).is_some();
                self.crowd.held.fetch_sub(was_held.into(), Relaxed);
                self.crowd.recalls.fetch_add(was_held.into(), Relaxed);
                self.send(incarnation, LeaseRequest::Release { scope, number, keep_shared: false, unflushed: vec![] });
            }
            _ => {}
        }
    }

    fn send(&self, incarnation: Incarnation, request: LeaseRequest) {
        self.crowd.requests.fetch_add(1, Relaxed);
        self.link.send(incarnation, request);
    }

    fn unconfirmed(&self) -> impl Iterator<Item = &Claim> {
        self.held.values().filter(|claim| claim.number <= GrantNumber::before(self.term))
    }

    /// Claims the leases from an earlier leader, and requests the missing ones.
    fn ask(&mut self, incarnation: Incarnation, term: u64) {
        let is_new = std::mem::replace(&mut self.term, term) != term;
        let request = RequestId(term);
        let claims = Vec::from_iter(self.unconfirmed().cloned());
        if is_new || !claims.is_empty() {
            self.send(incarnation, LeaseRequest::Reclaim { request, term, claims, part: 0, parts: 1, locks: vec![] });
        }
        let count = if self.is_up && self.crowd.takes_all_leases.load(Relaxed) { self.all } else { 1 };
        if (self.held.len() as u64) < count {
            let dirs = (0..count).filter_map(|index| directory(self.crowd.kind, self.number, index));
            let wants = dirs.map(LeaseSpec::read).filter(|want| !self.held.contains_key(&want.scope));
            self.send(incarnation, LeaseRequest::Acquire { request, wants: wants.collect() });
        }
    }
}
