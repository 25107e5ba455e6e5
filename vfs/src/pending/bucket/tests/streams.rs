//! Uploads in parts, above all of files that are larger than the staging space.

use super::*;
use crate::pending::bucket::journal::{DEAD_AFTER, TEMPORARY};

const MIB: usize = 1 << 20;
const STAGING: u64 = 40 << 20;
/// A size of which staging cannot hold the second part.
const SIZE: usize = 72;

/// Writes these MiB of a file. Each is filled with its number.
async fn write(file: &dyn OpenFile, mibs: std::ops::Range<usize>) {
    for n in mibs {
        file.write((n * MIB) as u64, vec![n as u8; MIB].into()).await.expect("write");
    }
}

fn content(mibs: usize) -> Vec<u8> {
    Vec::from_iter((0..mibs).map(|n| vec![n as u8; MIB])).concat()
}

/// Returns a fixture that has made its probes, and a process with the open file `f` of `SIZE` MiB.
async fn written() -> (TreeFixture, FakeMountProcess, Arc<dyn OpenFile>) {
    let rig = rig_with(true, 64 << 20, STAGING).await;
    let process = FakeMountProcess::first(&rig).await;
    process.tree.core.store.limits().await.expect("probe");
    rig.server.reset_stats();
    let file = rig.create_in(&process.tree, "f", b"").await;
    write(&*file, 0..SIZE).await;
    assert_eq!(rig.stored("f"), None);
    (rig, process, file)
}

fn status(status: u16, code: &str) -> Action {
    Action::Status { status, code: code.into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patched_header_and_a_cut_tail_leave_one_version() {
    let (rig, _process, file) = written().await;
    file.write(3, "header".into()).await.expect("patch");
    file.set_attr(&Change { size: Some(16 << 20), ..Change::default() }).await.expect("truncate");
    assert_eq!(rig.stored("f"), None);
    file.finished().await.close().await.expect("close");
    let mut expected = content(16);
    expected[3..9].copy_from_slice(b"header");
    assert!(rig.stored("f").is_some_and(|stored| stored == expected));
    let stats = rig.server.stats();
    assert_eq!([stats.of("complete"), stats.of("part_copy"), stats.of("copy")], [1, 0, 0], "{stats:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn released_bytes_can_still_be_read_changed_and_renamed() {
    for step in ["read", "write", "truncate", "punch", "rename"] {
        let (rig, process, file) = written().await;
        let (mut expected, mut name, at) = (content(SIZE), "f", 9 << 20);
        match step {
            "read" => assert_eq!(file.read(at..at + 2).await.expect(step), [9, 9][..]),
            "write" => expected[at as usize] = file.write(at, "x".into()).await.map(|_| b'x').expect(step),
            "truncate" => {
                file.set_attr(&Change { size: Some(at), ..Change::default() }).await.expect(step);
                expected.truncate(at as usize);
            }
            "punch" => {
                expected[at as usize] = file.allocate(at..at + 1, Allocate::PunchHole).await.map(|_| 0).expect(step)
            }
            _ => {
                process.tree.rename((&rig.root, b"f"), (&rig.root, b"g"), RenameMode::Replace).await.expect(step);
                name = "g";
            }
        }
        file.finished().await.close().await.expect("close");
        assert!(rig.stored(name).is_some_and(|stored| stored == expected), "{step}");
        assert_eq!(rig.server.open_uploads("b"), 0, "{step}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_that_share_the_staging_space_each_publish_once() {
    let rig = rig_with(true, 64 << 20, STAGING).await;
    rig.tree.core.store.limits().await.expect("probe");
    rig.server.reset_stats();
    let save = async |n| {
        let file = rig.create(&format!("f{n}"), b"").await;
        write(&*file, 0..45).await;
        assert_eq!(rig.stored(&format!("f{n}")), None);
        file.finished().await.close().await.expect("close");
        assert!(rig.stored(&format!("f{n}")).is_some_and(|stored| stored == content(45)));
    };
    futures::future::join_all((0..4).map(save)).await;
    assert_eq!([rig.server.stats().of("complete"), rig.server.stats().of("part")], [4, 24]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_sends_no_finished_part_again() {
    let (rig, process, file) = written().await;
    let state = process.tree.core.file(&Bytes::from_static(b"m/f")).expect("an open file");
    for number in 1..=9 {
        state.inner.lock().await.stream.as_mut().expect("an upload").wait_for(number).await.expect("a part");
    }
    // The receipt of the first part no longer holds.
    file.write(0, "x".into()).await.expect("patch");
    let number = file.number();
    let next = process.die(&rig, vec![file]).await;
    next.tree.core.store.limits().await.expect("probe");
    let file = next.tree.resume(number).expect("an inherited file");
    next.tree.finish_resume(true).await;
    assert_eq!(next.tree.sweep_uploads(Duration::ZERO).await.expect("sweep"), 0);
    assert_eq!(rig.stored("f"), None);
    rig.server.reset_stats();
    write(&*file, SIZE..SIZE + 1).await;
    file.finished().await.close().await.expect("close");
    assert!(rig.stored("f").is_some_and(|stored| stored[0] == b'x' && stored[1..] == content(SIZE + 1)[1..]));
    assert_eq!([rig.server.stats().of("part"), rig.server.stats().of("complete")], [2, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completion_whose_reply_was_lost_is_found() {
    for is_changed in [false, true] {
        let (rig, process, file) = written().await;
        rig.server.fault(Fault::on("complete", Action::Drop).times(1));
        rig.server.fault(Fault::on("complete", status(403, "AccessDenied")).after(1));
        rig.server.fault(Fault::on("head", status(403, "AccessDenied")));
        assert!(file.finished().await.sync(false).await.is_err() && rig.stored("f").is_some());
        rig.server.clear_faults();
        let number = file.number();
        let file = process.die(&rig, vec![file]).await.open_again(number, &Bytes::new()).await;
        let size = SIZE + usize::from(is_changed);
        write(&*file, SIZE..size).await;
        rig.server.reset_stats();
        file.finished().await.sync(false).await.expect("sync");
        assert!(rig.stored("f").is_some_and(|stored| stored == content(size)));
        assert_eq!(rig.server.keys("b").iter().filter(|key| key.starts_with(b"m/f")).count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failed_write_nothing_publishes_the_file() {
    for next in ["write", "fsync", "release"] {
        let (rig, process, file) = written().await;
        rig.server.fault(Fault::on("part", status(403, "AccessDenied")));
        let mut size = SIZE;
        while file.write((size * MIB) as u64, vec![size as u8; MIB].into()).await.is_ok() {
            size += 1;
            assert!(size < 2 * SIZE, "staging should have run out");
        }
        // The write has waited for one refusal. A later one would rightly fail the next call too.
        let state = process.tree.core.file(&Bytes::from_static(b"m/f")).expect("an open file");
        let mut inner = state.inner.lock().await;
        let stream = inner.stream.as_mut().expect("an upload");
        for (number, _) in stream.layout.parts((size * MIB) as u64) {
            _ = stream.wait_for(number).await;
        }
        drop(inner);
        drop(state);
        rig.server.clear_faults();
        let failure = crate::pending::Failure::Write { end: ((size + 1) * MIB) as u64 };
        process.tree.fail_save(&*file, failure).await.expect("a draft");
        match next {
            "write" => {
                drop(file.write(0, "more".into()).await);
                assert!(file.finished().await.close().await.is_err());
            }
            "fsync" => assert!(file.secure(false).await.is_err()),
            _ => drop(file.finished().await.release().await),
        }
        process.tree.flush_all().await.expect(next);
        while rig.server.open_uploads("b") > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(rig.stored("f"), None, "{next}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_that_arrives_after_its_replacement_is_replaced_again() {
    let (rig, process, file) = written().await;
    let state = process.tree.core.file(&Bytes::from_static(b"m/f")).expect("an open file");
    {
        let mut inner = state.inner.lock().await;
        let stream = inner.stream.as_mut().expect("an upload");
        stream.wait_for(1).await.expect("a part");
        let late = vec![Bytes::from(vec![7; 8 * MIB])].into();
        process.tree.core.store.objects.part(&stream.upload.locator, &stream.upload.id, 1, late).await.expect("a part");
    }
    file.finished().await.close().await.expect("close");
    assert!(rig.stored("f").is_some_and(|stored| stored == content(SIZE)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draft_with_released_parts_loses_a_conflict() {
    let (rig, _process, file) = written().await;
    rig.server.put("b", "m/f", "theirs");
    assert!(file.finished().await.close().await.is_err_and(|e| e.is(Kind::Conflict)));
    assert_eq!(rig.stored("f").expect("their object"), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_keeps_both_versions_of_a_file_that_is_no_draft() {
    let rig = rig_with(true, 64 << 20, STAGING).await;
    let file = rig.create("f", b"").await;
    file.expect_appends(true).await;
    write(&*file, 0..SIZE).await;
    rig.server.put("b", "m/f", "theirs");
    assert!(file.close().await.is_err_and(|e| e.is(Kind::Conflict)));
    assert!(rig.stored("f").is_some_and(|stored| stored == content(SIZE)));
    let saved = rig.server.keys("b").into_iter().find(|key| key.starts_with(b"m/f.efc-conflict-")).expect("a copy");
    assert_eq!(rig.server.get("b", saved).expect("the copy"), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aborted_upload_is_an_error_until_the_file_is_written_again() {
    let (rig, _process, file) = written().await;
    // Others give such an upload far more time, but not for ever.
    assert_eq!(rig.tree.sweep_uploads(Duration::from_nanos(1)).await.expect("sweep"), 1);
    assert_eq!(rig.tree.sweep_uploads(Duration::ZERO).await.expect("sweep"), 0);
    for _ in 0..2 {
        assert!(
            file.finished()
                .await
                .sync(false)
                .await
                .is_err_and(|e| e.is(Kind::Io) && e.to_string().contains("staging_size"))
        );
    }
    assert_eq!(rig.stored("f"), None);
    file.set_attr(&Change { size: Some(0), ..Change::default() }).await.expect("truncate");
    write(&*file, 0..SIZE).await;
    file.finished().await.close().await.expect("close");
    assert!(rig.stored("f").is_some_and(|stored| stored == content(SIZE)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_file_leaves_no_parts() {
    let (rig, process, file) = written().await;
    process.tree.remove(&rig.root, b"f", false).await.expect("remove");
    assert!(file.read(9 << 20..10 << 20).await.is_err());
    file.finished().await.close().await.expect("close");
    assert_eq!((rig.stored("f"), rig.server.open_uploads("b"), rig.server.stats().of("complete")), (None, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sweep_spares_the_upload_of_a_restarted_job() {
    let rig = rig(true).await;
    let key = Bytes::from_static(b"m/f");
    ledger::leave_open(&rig.tree.core.ledger, &key, false).await;
    let next = rig.tree(rig.space()).await;
    let upload = next.core.ledger.begin(&key, &Metadata::default()).await.expect("begin");
    assert_eq!(next.sweep_uploads(DEAD_AFTER).await.expect("sweep"), 1);
    assert_eq!(next.sweep_uploads(Duration::ZERO).await.expect("sweep"), 0);
    let open = next.core.store.objects.open_uploads().await.expect("list");
    assert_eq!(Vec::from_iter(open.into_iter().map(|open| open.id)), [upload.id]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sweep_comes_back_for_the_upload_of_a_probe_that_has_just_died() {
    let rig = rig(true).await;
    let store = &rig.tree.core.store;
    store.objects.begin(&store.new_journal(&rig.root, TEMPORARY), &Metadata::default()).await.expect("begin");
    assert_eq!((rig.tree.sweep_uploads(DEAD_AFTER).await.expect("sweep"), rig.server.open_uploads("b")), (1, 1));
    assert_eq!((rig.tree.sweep_uploads(Duration::ZERO).await.expect("sweep"), rig.server.open_uploads("b")), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_probe_for_longer_parts_leaves_nothing() {
    let rig = rig(true).await;
    assert!(rig.tree.core.store.takes_longer_parts().await.expect("probe"));
    rig.server.fault(Fault::on("complete", status(400, "InvalidPart")));
    assert!(!rig.tree.core.store.takes_longer_parts().await.expect("probe"));
    assert_eq!((rig.server.keys("b").len(), rig.server.open_uploads("b")), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_file_is_committed_when_writers_need_staging_space() {
    const PIECE: usize = 1 << 19;
    let rig = rig_with(true, 1 << 20, 8 << 20).await;
    let held = rig.create("held", &vec![9; 8 << 20]).await;
    let write = async |n: u8| {
        let file = rig.create(&format!("f{n}"), b"").await;
        for i in 0..12 {
            file.write(i * PIECE as u64, vec![n; PIECE].into()).await.expect("write");
        }
        file.finished().await.close().await.expect("close");
    };
    futures::future::join_all((0..6).map(write)).await;
    for n in 0..6 {
        assert!(rig.stored(&format!("f{n}")).is_some_and(|b| b == vec![n; 12 * PIECE]), "f{n}");
    }
    held.write(8 << 20, Bytes::from_static(b"end")).await.expect("write after the commit");
    held.finished().await.close().await.expect("close");
    let whole = [&vec![9; 8 << 20][..], b"end"].concat();
    assert!(rig.stored("held").is_some_and(|b| b == whole));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_hole_uploads_only_one_part() {
    for s3 in [true, false] {
        let rig = rig(s3).await;
        let file = rig.create("f", b"begin").await;
        // Probe the store's limits now, because the probe uploads parts too.
        rig.tree.core.store.limits().await.expect("limits");
        rig.server.reset_stats();
        file.set_attr(&Change { size: Some(100 << 20), ..Change::default() }).await.expect("truncate");
        file.finished().await.close().await.expect("close");
        let behind = rig.stored("f").expect("stored object");
        assert!(behind.len() == 100 << 20 && behind.starts_with(b"begin") && behind[5..].iter().all(|b| *b == 0));
        let stats = rig.server.stats();
        assert_eq!((stats.of("part"), stats.of("part_copy")), (1, 12), "{stats:?}");
        assert!(!rig.server.keys("b").iter().any(|k| k.windows(6).any(|w| w == b"probe-")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_aborts_only_the_uploads_of_dead_mounts() {
    for begun in [true, false] {
        let rig = rig(true).await;
        let key = Bytes::from_static(b"m/big");
        ledger::leave_open(&rig.tree.core.ledger, &key, begun).await;
        // Start an unrelated upload, and one that belongs to the sweeping mount.
        let theirs = rig
            .tree
            .core
            .store
            .objects
            .begin(&Bytes::from_static(b"m/theirs"), &Metadata::default())
            .await
            .expect("begin");
        let space = StagingSpace::new("/nonexistent".into(), 1 << 20, 0).expect("space");
        let next = tree(&rig.server, true, &OssOptions::s3().region, space).await;
        let own = next.core.ledger.begin(&Bytes::from_static(b"m/own"), &Metadata::default()).await.expect("begin");
        assert_eq!(next.sweep_uploads(DEAD_AFTER).await.expect("sweep"), 1, "a recent ledger should be kept");
        assert_eq!(next.core.store.objects.open_uploads().await.expect("list").len(), 3);
        assert_eq!(next.sweep_uploads(Duration::ZERO).await.expect("sweep"), 0);
        let mut left: Vec<_> =
            next.core.store.objects.open_uploads().await.expect("list").into_iter().map(|u| u.id).collect();
        let mut wanted = vec![theirs, own.id.clone()];
        left.sort_by(|a, b| a.0.cmp(&b.0));
        wanted.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(left, wanted, "begun: {begun}");
        // The first mount was only suspended. It notices the sweep and starts a new ledger (its
        // record of open uploads).
        rig.tree.core.ledger.beat().await.expect("beat");
        let file = rig.create("big", &vec![7; 30 << 20]).await;
        let open = rig.tree.core.store.objects.open_uploads().await.expect("list");
        let upload = open.into_iter().find(|u| u.locator == key).expect("the upload should start before close").id;
        rig.tree.core.store.objects.abort(&key, &upload).await.expect("abort");
        file.finished().await.close().await.expect("close should upload the file again");
        assert!(rig.stored("big").is_some_and(|b| b == vec![7; 30 << 20]));
        next.core.ledger.forget(&own);
        next.flush_all().await.expect("end");
        rig.tree.flush_all().await.expect("end");
        let journals = rig.server.keys("b").into_iter().filter(|k| k.starts_with(b"m/.efc/")).count();
        assert_eq!(journals, 1, "only the first mount's ledger, with the aborted upload, should remain");
    }
}
