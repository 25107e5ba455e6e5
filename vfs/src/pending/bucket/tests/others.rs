//! Tests of delayed commits, including how they interact with other clients and with a successor,
//! the process that takes over a mount after a crash.

use super::*;
use efc_backend::tree::SetTime;
use efc_common::node::Time;

const OLD: Time = Time { secs: 1_000_000_000, nanos: 0 };

fn times() -> Change {
    Change { mtime: Some(SetTime::At(OLD)), ..Change::default() }
}

impl TreeFixture {
    /// Returns the modification time in the object's metadata.
    async fn stored_mtime(&self, locator: &Bytes) -> Option<Time> {
        self.tree.core.store.objects.head(locator).await.expect("head").1.mtime
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_of_a_new_file_are_committed_with_the_next_change() {
    let rig = rig(true).await;
    let (tree, root) = (&rig.tree, &rig.root);
    let copies = || rig.server.stats().of("copy");
    // This is the sequence of calls that rsync makes.
    rig.create("temporary", b"content").await.close().await.expect("close");
    let locator = Bytes::from_static(b"m/temporary");
    assert_eq!(tree.set_attr(&locator, &times()).await.expect("times").attr.mtime, OLD);
    assert_eq!((copies(), tree.pending().len()), (0, 1));
    tree.set_attr(&locator, &Change { mode: Some(0o600), ..Change::default() }).await.expect("mode");
    assert_eq!((copies(), tree.pending().len()), (1, 0));
    tree.rename((root, b"temporary"), (root, b"final"), RenameMode::Replace).await.expect("rename");
    assert_eq!(copies(), 2);
    assert_eq!(rig.stored_mtime(&Bytes::from_static(b"m/final")).await, Some(OLD));

    // The timestamps also reach the store if no further change follows.
    rig.create("last", b"content").await.close().await.expect("close");
    let last = Bytes::from_static(b"m/last");
    tree.set_attr(&last, &times()).await.expect("times");
    let committed = async {
        while !tree.pending().is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), committed).await.expect("the mtime should reach the store");
    assert_eq!(rig.stored_mtime(&last).await, Some(OLD));

    // This mount may lack permission to change a file that it did not write, so the change is
    // committed immediately, while the caller can still get the error.
    rig.server.put("b", "m/theirs", "content");
    let theirs = Bytes::from_static(b"m/theirs");
    tree.set_attr(&theirs, &times()).await.expect("times");
    assert_eq!(rig.stored_mtime(&theirs).await, Some(OLD));
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_timestamps_are_discarded_if_the_file_is_replaced() {
    let rig = rig(true).await;
    for name in ["replaced", "removed"] {
        let file = rig.create(name, b"content").await;
        file.close().await.expect("close");
        drop(file);
        let locator = Bytes::from(format!("m/{name}"));
        rig.tree.set_attr(&locator, &times()).await.expect("times");
        if name == "replaced" {
            rig.server.put("b", "m/replaced", "theirs");
        } else {
            rig.server.remove("b", "m/removed");
        }
        let refused = rig
            .tree
            .flush(&rig.root, &|file| matches!(file, crate::pending::Unflushed::Name(file) if file == name))
            .await
            .expect_err("flush should fail");
        assert!(refused.is(Kind::Conflict), "{refused}");
        assert_eq!(rig.tree.pending().len(), 0);
    }
    assert_eq!(rig.server.keys("b"), [&b"m/"[..], b"m/replaced"]);
    assert_eq!(rig.stored("replaced").expect("the other client's object"), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_gives_a_descriptor_no_access_to_a_private_successor() {
    let rig = rig(true).await;
    let private = Metadata { mode: Some(0o100600), uid: Some(7), ..Default::default() };
    for (name, writes) in [("times", false), ("data", true)] {
        let (file, locator) = (rig.create(name, b"public").await, Bytes::from(format!("m/{name}")));
        file.sync(false).await.expect("sync");
        match writes {
            true => file.write(0, Bytes::from_static(b"P")).await.expect("write"),
            false => file.set_attr(&Change { size: Some(6), ..Change::default() }).await.expect("truncate"),
        };
        rig.server.remove("b", format!("m/{name}"));
        let (body, free) = (vec![Bytes::from_static(b"secret")], Condition::Absent);
        rig.tree.core.store.objects.put(&locator, body, &private, &free).await.expect("put");
        assert!(file.sync(false).await.is_err_and(|e| e.is(Kind::Conflict)), "{name}");
        // The mount still remembers the bytes that it has stored itself.
        let own: &[u8] = if writes { b"P\0\0\0\0\0" } else { b"public" };
        assert_eq!(file.read(0..6).await.expect("read"), own, "{name}");
        file.write(0, Bytes::from_static(b"evil")).await.expect("write");
        file.sync(false).await.expect("sync");
        assert_eq!(rig.stored(name).expect("the private object"), "secret");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_commits_pending_timestamps() {
    let rig = rig(true).await;
    let process = FakeMountProcess::first(&rig).await;
    rig.create_in(&process.tree, "f", b"content").await.close().await.expect("close");
    let locator = Bytes::from_static(b"m/f");
    process.tree.set_attr(&locator, &times()).await.expect("times");
    let next = process.die(&rig, Vec::new()).await;
    next.tree.finish_resume(false).await;
    next.tree.flush_all().await.expect("flush");
    assert_eq!(rig.stored_mtime(&locator).await, Some(OLD));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_commit_outlasts_the_takeover() {
    use efc_testkit::oss::{Action, Fault};
    let rig = rig(true).await;
    let process = FakeMountProcess::first(&rig).await;
    let file = rig.create_in(&process.tree, "f", b"content").await;
    let next = process.die(&rig, vec![file]).await;
    let ms = super::lifecycle::RESUME_TIMEOUT.as_millis() as u64 + 200;
    rig.server.fault(Fault::on("put", Action::Latency { ms }).keys("m/f"));
    next.tree.finish_resume(true).await;
    let committed = async {
        while !next.tree.pending().is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), committed).await.expect("the commit should go on");
    assert_eq!(rig.stored("f").expect("stored object"), "content");
}

/// An open file is detached because another mount is about to replace it, and then the mount
/// process dies.
#[tokio::test(flavor = "multi_thread")]
async fn a_successor_reattaches_a_file_that_was_not_replaced() {
    for is_taken in [false, true] {
        let rig = rig(true).await;
        let process = FakeMountProcess::first(&rig).await;
        let file = rig.create_in(&process.tree, "f", b"before").await;
        process.tree.detach_file(&rig.root, b"f").await.expect("detach");
        assert_eq!(rig.stored("f").expect("stored object"), "before");
        if is_taken {
            rig.server.put("b", "m/f", "theirs");
        }
        let (number, locator) = (file.number(), Bytes::from_static(b"m/f"));
        let next = process.die(&rig, vec![file]).await;
        let file = next.open_again(number, &locator).await;
        assert_eq!(file.read(0..6).await.expect("read"), "before");
        file.write(0, Bytes::from_static(b"after!")).await.expect("write");
        file.close().await.expect("close");
        assert_eq!(rig.stored("f").expect("stored object"), if is_taken { "theirs" } else { "after!" });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_a_new_file_replaced_does_not_come_back() {
    for is_renamed in [false, true] {
        let rig = rig(true).await;
        let (tree, root) = (&rig.tree, &rig.root);
        rig.server.put("b", "m/f", "old");
        let file = rig.create("new", b"new").await;
        tree.rename((root, b"new"), (root, b"f"), RenameMode::Replace).await.expect("rename");
        if is_renamed {
            tree.rename((root, b"f"), (root, b"g"), RenameMode::Replace).await.expect("rename");
        } else {
            tree.remove(root, b"f", false).await.expect("remove");
        }
        file.close().await.expect("close");
        assert_eq!((rig.stored("f"), rig.stored("g").is_some()), (None, is_renamed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_copy_can_be_discarded() {
    let rig = rig(true).await;
    rig.server.put("b", "m/source", "content");
    let source = rig.tree.open(&Bytes::from_static(b"m/source"), false).await.expect("open");
    let copy = rig.create("copy", b"").await;
    copy.copy(&*source, 0..u64::MAX, 0).await.expect("copy");
    rig.tree.discard(b"copy").await.expect("discard");
    assert_eq!((rig.tree.pending().len(), rig.stored("copy")), (0, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_begins_again_when_the_file_outgrows_its_parts() {
    let rig = rig(true).await;
    let file = rig.create("f", &vec![1; 17 << 20]).await;
    file.set_attr(&Change { size: Some(100 << 30), ..Change::default() }).await.expect("truncate");
    file.write(17 << 20, "more".into()).await.expect("write");
    let state = rig.tree.core.file(&Bytes::from_static(b"m/f")).expect("an open file");
    let layout = state.inner.lock().await.stream.as_ref().expect("an upload").layout;
    assert_eq!((layout.parts(100 << 30).count(), rig.server.open_uploads("b")), (1600, 1));
    file.set_attr(&Change { size: Some(70 << 20), ..Change::default() }).await.expect("truncate");
    file.finished().await.close().await.expect("close");
    let stored = rig.stored("f").expect("stored object");
    assert!(stored.len() == 70 << 20 && stored[(17 << 20) - 1..].starts_with(b"\x01more\0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_by_a_crashed_process_happens_once() {
    for before in [&b""[..], b"one "] {
        let rig = rig(false).await;
        let process = FakeMountProcess::first(&rig).await;
        let file = rig.create_in(&process.tree, "log", before).await;
        file.expect_appends(true).await;
        process.tree.core.store.limits().await.expect("probe");
        if !before.is_empty() {
            file.sync(false).await.expect("first sync");
        }
        file.write(before.len() as u64, "two".into()).await.expect("write");
        // The store appends but drops the reply, and the process dies during the retry.
        rig.server.fault(Fault::on("append", Action::Drop).times(1));
        rig.server.fault(Fault::on("append", Action::Latency { ms: 600_000 }).after(1));
        assert!(tokio::time::timeout(Duration::from_secs(2), file.sync(false)).await.is_err());
        rig.server.clear_faults();
        assert_eq!(rig.stored("log").expect("object"), [before, b"two"].concat());
        let next = process.start_successor(&rig, &process.supervisor.read_journal()).await;
        let again = next.open_again(file.number(), &Bytes::new()).await;
        again.write(before.len() as u64 + 3, "!".into()).await.expect("write");
        again.sync(false).await.expect("no conflict");
        std::mem::forget((process, file));
        assert_eq!(rig.stored("log").expect("object"), [before, b"two!"].concat());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_after_another_writer_is_a_conflict() {
    let rig = rig(false).await;
    let ours = rig.create("log", b"one ").await;
    ours.expect_appends(true).await;
    ours.sync(false).await.expect("sync");
    ours.write(4, "two".into()).await.expect("write");
    let theirs = rig.tree(rig.space()).await.open(&"m/log".into(), true).await.expect("open");
    theirs.write(4, "six".into()).await.expect("write");
    theirs.sync(false).await.expect("sync");
    assert!(ours.sync(false).await.is_err_and(|e| e.is(Kind::Conflict)));
    assert_eq!(rig.stored("log").expect("object"), "one six");
    assert_eq!(ours.read(0..10).await.expect("read the conflict file"), "one two");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refresh_reaches_an_open_file_but_never_turns_it_into_another() {
    let rig = rig(true).await;
    let (other, chmod) = (rig.tree(rig.space()).await, |mode| Change { mode: Some(mode), ..Change::default() });
    let file = rig.tree.create(&rig.root, b"f", &new(NewKind::File)).await.expect("create").locator;
    let open = rig.tree.open(&file, true).await.expect("open");
    open.sync(false).await.expect("sync");
    other.set_attr(&file, &chmod(0o600)).await.expect("chmod");
    rig.tree.forget_attributes_below(&file);
    rig.tree.set_attr(&file, &chmod(0o644)).await.expect("chmod to the former mode");
    assert_eq!(other.getattr(&file).await.expect("stat").attr.mode, Some(0o644));
    rig.server.put("b", &file, "theirs");
    rig.tree.forget_attributes_below(&file);
    open.write(0, Bytes::from_static(b"ours")).await.expect("write");
    assert!(open.sync(false).await.is_err_and(|e| e.is(Kind::Conflict)));
    assert_eq!(rig.stored("f").expect("their file"), "theirs");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_moves_the_object_that_has_replaced_an_open_file() {
    let rig = rig(true).await;
    let open = rig.create("f", b"ours").await;
    open.sync(false).await.expect("sync");
    rig.server.put("b", "m/f", "theirs");
    rig.tree.rename((&rig.root, b"f"), (&rig.root, b"g"), RenameMode::Replace).await.expect("rename");
    assert_eq!((rig.stored("f"), rig.stored("g")), (None, Some("theirs".into())));
    assert!(open.read(0..4).await.is_err_and(|e| e.is(Kind::Stale)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_could_not_delete_leaves_its_target() {
    let rig = rig(true).await;
    rig.server.put("b", "m/new", "draft");
    rig.server.put("b", "m/old", "precious");
    for what in ["delete", "delete_many"] {
        rig.server.fault(Fault::on(what, Action::Status { status: 403, code: "AccessDenied".into() }));
    }
    let renamed = rig.tree.rename((&rig.root, b"new"), (&rig.root, b"old"), RenameMode::Replace).await;
    assert!(renamed.is_err_and(|e| e.is(Kind::PermissionDenied)));
    assert_eq!(rig.stored("old").expect("the target"), "precious");
}
