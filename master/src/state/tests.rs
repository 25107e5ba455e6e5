//! Tests for `State::apply`, with random command sequences and specific scenarios.

use super::command::RefusalKind;
use super::*;
use efc_common::amount::{Amount, IoLimits};
use proptest::prelude::*;

fn registration(n: u8, capacity: u64) -> Registration {
    Registration {
        id: WorkerId(format!("w{n}")),
        addr: format!("h{n}:1"),
        unix: String::new(),
        host: format!("h{n}"),
        zone: String::new(),
        capacity_bytes: capacity,
        metrics_addr: String::new(),
    }
}

fn dataset(n: u8, ttl: u64) -> Dataset {
    Dataset {
        name: format!("d{n}"),
        id: 0,
        revision: 0,
        mounts: vec![],
        consistency: "immutable".into(),
        cache_ttl_seconds: ttl,
        cache_pin: false,
        created_ms: 1,
    }
}

fn secret(n: u8) -> Secret {
    Secret::from_bytes(&[n; 32]).expect("a secret")
}

fn volume(n: u8, limit: i64) -> VolumeRecord {
    let source = format!(r#"{{"kind":"file","endpoint":"","bucket":"","path":"/d{n}"}}"#);
    let limit = Amount { bytes: limit, files: 0 };
    VolumeRecord::new(format!("v{n}"), source, String::new(), "keep".into(), limit, Amount::ZERO, 1).expect("a volume")
}

fn volume_command() -> impl Strategy<Value = Command> {
    let report = (0u64..6, 0u64..3, 0u64..8, -50i64..100).prop_map(|(volume, mount, number, bytes)| {
        VolumeUsageReport { volume, mount, number, used: Amount { bytes, files: 1 } }
    });
    prop_oneof![
        (0u8..3, 0i64..2).prop_map(|(n, limit)| Command::CreateVolume(volume(n, limit))),
        (0u8..3, 0u64..2).prop_map(|(n, bandwidth)| Command::ChangeVolume {
            name: format!("v{n}"),
            limit: None,
            io_limits: Some(IoLimits { bandwidth, ..IoLimits::default() }),
        }),
        (0u8..3, 0i64..3).prop_map(|(n, bytes)| Command::ChangeVolume {
            name: format!("v{n}"),
            limit: Some(Amount { bytes, files: 0 }),
            io_limits: None
        }),
        (0u8..3).prop_map(|n| Command::DeleteVolume { name: format!("v{n}") }),
        proptest::collection::vec(report, 0..4).prop_map(Command::CountVolumes),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    let id = (0u8..4).prop_map(|n| WorkerId(format!("w{n}")));
    let inc = (0u64..12).prop_map(Incarnation);
    prop_oneof![
        any::<bool>().prop_map(|b| Command::Found { cluster: if b { "c1" } else { "c2" }.into() }),
        (0u8..4, 1u64..3).prop_map(|(n, c)| Command::RegisterWorker(registration(n, c))),
        (id.clone(), inc.clone(), any::<bool>()).prop_map(|(id, incarnation, draining)| Command::DrainWorker {
            id,
            incarnation,
            draining
        }),
        (id.clone(), inc.clone()).prop_map(|(id, incarnation)| Command::LeaveWorker { id, incarnation }),
        (id.clone(), inc.clone()).prop_map(|(id, incarnation)| Command::ExpireWorker { id, incarnation }),
        (id.clone(), 0u64..3).prop_map(|(id, at_us)| Command::ForgetWorker { id, at_us }),
        (id, 0u64..3).prop_map(|(id, at_us)| Command::Revoke { roles: vec!["worker".into()], name: id.0, at_us }),
        (0u8..3, 0u64..2).prop_map(|(n, ttl)| Command::CreateDataset(dataset(n, ttl))),
        (0u8..3).prop_map(|n| Command::DeleteDataset { name: format!("d{n}") }),
        (0u64..5, 0u8..3).prop_map(|(id, n)| Command::MakeSecrets(vec![(id, secret(n))])),
        (0u8..3, 0u64..5, inc.clone(), 0u64..2).prop_map(|(n, s, incarnation, lease_ms)| Command::OpenSession {
            client: "c".into(),
            dataset: format!("d{n}"),
            resume: SessionId(s),
            incarnation,
            lease_ms,
            owner: String::new(),
            export: String::new()
        }),
        Just(Command::StartEpoch),
        (0u64..5, inc.clone())
            .prop_map(|(s, incarnation)| Command::CloseSession { session: SessionId(s), incarnation }),
        (0u64..5, inc, 0u64..3).prop_map(|(s, incarnation, leader_epoch)| Command::ExpireSession {
            session: SessionId(s),
            incarnation,
            leader_epoch
        }),
        volume_command(),
    ]
}

fn ring(s: &State) -> Vec<WorkerRecord> {
    s.workers().filter(|w| w.in_ring()).cloned().collect()
}

proptest! {
    #[test]
    fn random_commands_preserve_the_invariants(commands in proptest::collection::vec(command(), 1..120)) {
        let mut a = State::default();
        let mut b = State::default();
        let mut given = std::collections::HashSet::new();
        for c in &commands {
            let before = a.clone();
            let out = a.apply(c);
            // Applying is deterministic, even across a snapshot.
            prop_assert_eq!(&b.apply(c), &out);
            b = State::decode(&b.encode().expect("encode")).expect("decode");
            prop_assert_eq!(&a, &b);
            // The epoch grows by one exactly when the ring changes or a certificate is revoked.
            let moved = u64::from(ring(&before) != ring(&a) || matches!(c, Command::Revoke { .. }));
            prop_assert_eq!(a.epoch().0, before.epoch().0 + moved);
            // A refusal changes nothing.
            if let CommandOutcome::Refused { .. } = out {
                prop_assert_eq!(&before, &a);
            }
            // No incarnation is handed out twice.
            match (c, &out) {
                (Command::RegisterWorker(_), CommandOutcome::Worker { incarnation, .. })
                | (Command::OpenSession { .. }, CommandOutcome::Session { incarnation, .. }) => {
                    prop_assert!(given.insert(incarnation.0));
                }
                _ => {}
            }
            // The name of the cluster never changes.
            prop_assert!(before.cluster().is_empty() || before.cluster() == a.cluster());
        }
    }

    #[test]
    fn commands_round_trip_through_the_log_encoding(c in command()) {
        prop_assert_eq!(decode::<Command>(&encode(&c).expect("encode")).expect("decode"), c);
    }

    #[test]
    fn garbage_is_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        prop_assert!(State::decode(&bytes).is_err());
        prop_assert!(decode::<Command>(&bytes).is_err());
    }
}

#[test]
fn volumes_cannot_overlap() {
    let mut s = State::default();
    let at = |name: &str, path: &str| {
        let source = r#"{"kind":"file","endpoint":"","bucket":"","path":"/d"}"#.to_string();
        VolumeRecord::new(name.into(), source, path.into(), "keep".into(), Amount::ZERO, Amount::ZERO, 1)
            .expect("a volume")
    };
    for (name, path, is_made) in
        [("a", "x/y", true), ("b", "x/y", false), ("c", "x", false), ("d", "x/y/z", false), ("e", "x/yy", true)]
    {
        let outcome = s.apply(&Command::CreateVolume(at(name, path)));
        assert_eq!(matches!(outcome, CommandOutcome::Volume(_)), is_made, "{path}");
    }
}

#[test]
fn a_repeated_report_counts_once() {
    let mut s = State::default();
    let CommandOutcome::Volume(made) = s.apply(&Command::CreateVolume(volume(1, 0))) else { panic!("create failed") };
    let report =
        |mount, number, bytes| VolumeUsageReport { volume: made.id, mount, number, used: Amount { bytes, files: 1 } };
    for reports in [vec![report(1, 1, 10)], vec![report(1, 1, 10), report(2, 1, 5)], vec![report(1, 2, -3)]] {
        s.apply(&Command::CountVolumes(reports));
    }
    assert_eq!(s.volume(made.id).map(|v| v.used), Some(Amount { bytes: 12, files: 3 }));
    // A recreated volume gets a new id, so reports for the old one do not count.
    s.apply(&Command::DeleteVolume { name: "v1".into() });
    s.apply(&Command::CreateVolume(volume(1, 0)));
    s.apply(&Command::CountVolumes(vec![report(1, 3, 10)]));
    assert!(s.volumes().all(|v| v.used == Amount::ZERO));
}

#[test]
fn commands_for_an_older_incarnation_are_refused() {
    let mut s = State::default();
    s.apply(&Command::RegisterWorker(registration(1, 1)));
    s.apply(&Command::RegisterWorker(registration(1, 1)));
    let id = WorkerId("w1".into());
    for c in [
        Command::DrainWorker { id: id.clone(), incarnation: Incarnation(1), draining: true },
        Command::LeaveWorker { id: id.clone(), incarnation: Incarnation(1) },
        Command::ExpireWorker { id: id.clone(), incarnation: Incarnation(1) },
    ] {
        assert!(matches!(s.apply(&c), CommandOutcome::Refused { why: RefusalKind::Stale, .. }), "{c:?}");
    }
    assert_eq!((s.epoch(), ring(&s).len()), (RingEpoch(2), 1));
    // Even a worker that was forgotten gets an unused incarnation when it registers again.
    s.apply(&Command::LeaveWorker { id: id.clone(), incarnation: Incarnation(2) });
    s.apply(&Command::ForgetWorker { id: id.clone(), at_us: 1 });
    let out = s.apply(&Command::RegisterWorker(registration(1, 1)));
    assert_eq!(out, CommandOutcome::Worker { incarnation: Incarnation(3), epoch: RingEpoch(4) });
}

#[test]
fn an_administrators_drain_outlasts_restarts_and_a_shutdown_does_not() {
    // Incarnation 0 marks a drain by an administrator, which persists across restarts. A worker
    // also drains itself when it shuts down, but that drain ends when it registers again.
    let id = WorkerId("w1".into());
    let drain = |incarnation, draining| Command::DrainWorker { id: id.clone(), incarnation, draining };
    let first = Incarnation(1);
    let ends = [
        // The worker restarts before it expires, or it expires, or it leaves cleanly.
        None,
        Some(Command::ExpireWorker { id: id.clone(), incarnation: first }),
        Some(Command::LeaveWorker { id: id.clone(), incarnation: first }),
    ];
    for end in ends {
        for ordered in [false, true] {
            let mut s = State::default();
            s.apply(&Command::RegisterWorker(registration(1, 1)));
            if ordered {
                s.apply(&drain(Incarnation(0), true));
            }
            s.apply(&drain(first, true));
            assert!(ring(&s).is_empty(), "a draining worker should leave the ring");
            end.iter().for_each(|end| drop(s.apply(end)));
            s.apply(&Command::RegisterWorker(registration(1, 1)));
            assert_eq!(ring(&s).is_empty(), ordered, "{end:?}");
            s.apply(&drain(Incarnation(0), false));
            assert_eq!(ring(&s).len(), 1);
        }
    }
}

#[test]
fn creating_a_dataset_is_idempotent_and_deleting_a_mounted_one_fails() {
    let mut s = State::default();
    let CommandOutcome::Dataset(first) = s.apply(&Command::CreateDataset(dataset(1, 0))) else {
        panic!("create failed")
    };
    let retry = Dataset { created_ms: 77, ..dataset(1, 0) };
    assert_eq!(s.apply(&Command::CreateDataset(retry)), CommandOutcome::Dataset(first.clone()));
    assert!(matches!(
        s.apply(&Command::CreateDataset(dataset(1, 1))),
        CommandOutcome::Refused { why: RefusalKind::AlreadyExists, .. }
    ));
    s.apply(&open(0, 0));
    let delete = Command::DeleteDataset { name: "d1".into() };
    assert!(matches!(s.apply(&delete), CommandOutcome::Refused { why: RefusalKind::Busy, .. }));
    s.apply(&Command::ExpireSession { session: SessionId(1), incarnation: Incarnation(1), leader_epoch: 0 });
    assert_eq!(s.apply(&delete), CommandOutcome::Dataset(first));
}

fn open(resume: u64, incarnation: u64) -> Command {
    Command::OpenSession {
        client: "c".into(),
        dataset: "d1".into(),
        resume: SessionId(resume),
        incarnation: Incarnation(incarnation),
        lease_ms: 0,
        owner: String::new(),
        export: String::new(),
    }
}

#[test]
fn a_duplicate_resume_starts_no_new_incarnation() {
    let mut s = State::default();
    let opened = |n: u64| CommandOutcome::Session { session: SessionId(1), incarnation: Incarnation(n) };
    assert_eq!(s.apply(&open(0, 0)), opened(1));
    assert_eq!(s.apply(&open(1, 1)), opened(2));
    assert!(matches!(s.apply(&open(1, 1)), CommandOutcome::Refused { why: RefusalKind::Stale, .. }));
    s.apply(&Command::ExpireSession { session: SessionId(1), incarnation: Incarnation(2), leader_epoch: 0 });
    assert!(matches!(s.apply(&open(1, 2)), CommandOutcome::Refused { why: RefusalKind::NotFound, .. }));
}

#[test]
fn every_leader_epoch_has_its_own_number() {
    let mut s = State::default();
    assert_eq!(s.apply(&Command::StartEpoch), CommandOutcome::EpochStarted { leader_epoch: 1 });
    assert_eq!(s.apply(&Command::StartEpoch), CommandOutcome::EpochStarted { leader_epoch: 2 });
    assert_eq!(s.leader_epoch(), 2);
    // An expiry proposed in an earlier leader epoch is refused.
    s.apply(&open(0, 0));
    let expire =
        |leader_epoch| Command::ExpireSession { session: SessionId(1), incarnation: Incarnation(1), leader_epoch };
    assert!(matches!(s.apply(&expire(1)), CommandOutcome::Refused { why: RefusalKind::Stale, .. }));
    assert_eq!(s.apply(&expire(2)), CommandOutcome::Done);
}

#[test]
fn gone_workers_are_pruned() {
    let mut s = State::default();
    for n in 0..300 {
        let r = Registration { id: WorkerId(format!("x{n}")), ..registration(0, 1) };
        s.apply(&Command::RegisterWorker(r.clone()));
        s.apply(&Command::LeaveWorker { id: r.id, incarnation: Incarnation(0) });
    }
    assert_eq!(s.workers().count(), 256);
    assert!(s.worker(&WorkerId("x0".into())).is_none() && s.worker(&WorkerId("x299".into())).is_some());
}

/// A client can present a session from another cluster if the masters lose their state, or if the
/// client is pointed at different masters.
#[test]
fn a_session_of_another_cluster_cannot_be_resumed() {
    let [mut one, mut other] = ["2fe5520bf1f55e97", "c13a516a689719ee"].map(|cluster| {
        let mut state = State::default();
        state.apply(&Command::Found { cluster: cluster.into() });
        state
    });
    let CommandOutcome::Session { session, incarnation } = one.apply(&open(0, 0)) else { panic!("no session") };
    other.apply(&open(0, 0));
    // A client that resumes after a crash also tries higher incarnation numbers, in case it did not
    // record the latest one. Those attempts must be refused too.
    for later in 0..8 {
        let refused = other.apply(&open(session.0, incarnation.0 + later));
        assert!(matches!(refused, CommandOutcome::Refused { why: RefusalKind::Stale, .. }), "{refused:?}");
    }
}
