//! Tests of directory renames on an object store.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_moves_with_everything_below() {
    for s3 in [true, false] {
        let rig = rig(s3).await;
        let (tree, root) = (&rig.tree, &rig.root);
        let d = tree.create(root, b"d", &new(NewKind::Directory)).await.expect("mkdir").locator;
        let e = tree.create(&d, b"e", &new(NewKind::Directory)).await.expect("mkdir").locator;
        for i in 0..40 {
            rig.server.put("b", format!("m/d/e/{i}"), format!("{i}"));
        }
        let made = tree.create(&e, b"draft", &new(NewKind::File)).await.expect("create");
        let file = tree.open(&made.locator, true).await.expect("open");
        file.write(0, Bytes::from_static(b"draft")).await.expect("write");
        let below = tree.rename((root, b"d"), (&d, b"x"), RenameMode::Replace).await.expect_err("move into itself");
        assert!(below.is(Kind::Invalid), "{below}");
        tree.create(root, b"full", &new(NewKind::Directory)).await.expect("mkdir");
        rig.server.put("b", "m/full/x", "x");
        let full = tree.rename((root, b"d"), (root, b"full"), RenameMode::Replace).await.expect_err("not empty");
        assert!(full.is(Kind::NotEmpty), "{full}");
        tree.create(root, b"g", &new(NewKind::Directory)).await.expect("mkdir");
        tree.rename((root, b"d"), (root, b"g"), RenameMode::Replace).await.expect("rename over an empty directory");
        let keys: Vec<String> = rig.server.keys("b").into_iter().map(|k| String::from_utf8(k).expect("text")).collect();
        assert!(keys.iter().all(|k| !k.starts_with("m/d/") && !k.starts_with("m/.efc/")), "{keys:?}");
        assert_eq!(keys.iter().filter(|k| k.starts_with("m/g/")).count(), 43, "{keys:?}");
        assert_eq!(rig.stored("g/e/draft").expect("uploaded file")[..], b"draft"[..]);
        file.write(5, Bytes::from_static(b"!")).await.expect("write after the rename");
        file.close().await.expect("close");
        assert_eq!(rig.stored("g/e/draft").expect("uploaded file")[..], b"draft!"[..]);
        assert_eq!(tree.find_overlay(root, b"d", Instant::now() - Duration::from_millis(500)), Some(None));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_written_during_a_rename_move_with_the_directory() {
    for s3 in [true, false] {
        let rig = rig(s3).await;
        let (tree, root) = (&rig.tree, &rig.root);
        let d = tree.create(root, b"d", &new(NewKind::Directory)).await.expect("mkdir").locator;
        for i in 0..100 {
            rig.server.put("b", format!("m/d/{i}"), format!("{i}"));
        }
        rig.server.fault(Fault::on("copy", Action::Latency { ms: 20 }));
        let log = tree.create(&d, b"log", &new(NewKind::File)).await.expect("create").locator;
        let log = tree.open(&log, true).await.expect("open");
        // The directory's location as the concurrent writers see it.
        let location = Mutex::new(d);
        let is_moved = || !location.lock().starts_with(b"m/d/");
        let writer = async {
            let mut written = Vec::new();
            for line in 0.. {
                let line = format!("{line}\n");
                log.write(written.len() as u64, line.clone().into()).await.expect("write");
                written.extend(line.as_bytes());
                if written.len() % 7 == 0 {
                    log.sync(false).await.expect("sync");
                }
                if is_moved() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            written
        };
        let maker = async {
            let mut made = 0;
            while !is_moved() {
                let dir = location.lock().clone();
                let node =
                    tree.create(&dir, format!("new{made}").as_bytes(), &new(NewKind::File)).await.expect("create");
                let file = tree.open(&node.locator, true).await.expect("open");
                file.write(0, Bytes::from_static(b"new")).await.expect("write");
                file.close().await.expect("close");
                made += 1;
            }
            made
        };
        let moved = |node: &Node| *location.lock() = node.locator.clone();
        let rename = async {
            tree.rename_then(move_directory(root, b"d", b"e"), &moved).await.expect("rename");
        };
        let (written, made, ()) = tokio::join!(writer, maker, rename);
        log.close().await.expect("close");
        assert!(rig.stored("e/log").is_some_and(|b| b == written), "each line should be stored exactly once");
        assert!(made > 1 && (0..made).all(|i| rig.stored(&format!("e/new{i}")).is_some_and(|b| b == "new")));
        // The root's directory marker, the object `m/`, is expected. It signals that the
        // directory's entries have attributes.
        let is_left = |k: &Vec<u8>| k != b"m/" && !k.starts_with(b"m/e/");
        let left: Vec<_> = rig.server.keys("b").into_iter().filter(is_left).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_file_follows_a_directory_that_another_mount_renames() {
    let rig = rig(true).await;
    let other = rig.tree(rig.space()).await;
    let d = rig.tree.create(&rig.root, b"d", &new(NewKind::Directory)).await.expect("mkdir").locator;
    let log = rig.tree.create(&d, b"log", &new(NewKind::File)).await.expect("create").locator;
    let log = rig.tree.open(&log, true).await.expect("open");
    log.write(0, Bytes::from_static(b"before, ")).await.expect("write");
    log.sync(false).await.expect("sync");
    rig.tree.forget(&d, None).await;
    let to = other.rename((&rig.root, b"d"), (&rig.root, b"e"), RenameMode::Replace).await.expect("rename").locator;
    rig.tree.core.follow_other_mount(&d, &to);
    log.write(8, Bytes::from_static(b"after")).await.expect("write");
    log.close().await.expect("close");
    assert_eq!(rig.stored("e/log").expect("file at the new path"), "before, after");
    assert!(rig.stored("d/log").is_none());
}

impl TreeFixture {
    fn keys(&self) -> String {
        String::from_utf8(self.server.keys("b").join(&b' ')).expect("text")
    }

    /// Starts to rename `d` to `g`, and runs `then` once a request of the kind `op` for a key that
    /// starts with `keys` is held up. The rename ends or is abandoned, whichever `is_killed` says.
    async fn rename_until(&self, (op, keys): (&str, &str), is_killed: bool, then: impl FnOnce()) -> Result<()> {
        self.tree.core.store.limits().await?;
        self.server.reset_stats();
        let ms = if is_killed { 600_000 } else { 1500 };
        self.server.fault(Fault::on(op, Action::Latency { ms }).keys(keys).times(1));
        let rename = self.tree.rename_then(move_directory(&self.root, b"d", b"g"), &|_| ());
        let meanwhile = async {
            while self.server.stats().faults == 0 || self.stored("g/0").is_none() || self.stored("g/1").is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            then();
            if !is_killed {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            renamed = rename => renamed.map(drop),
            () = meanwhile => Ok(()),
        }
    }
}

async fn rig_with_directory(s3: bool) -> TreeFixture {
    let rig = rig(s3).await;
    (0..3).for_each(|i| rig.server.put("b", format!("m/d/{i}"), format!("{i}")));
    rig
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_deletes_only_what_the_rename_has_duplicated() {
    for s3 in [true, false] {
        for (request, dir, left) in [
            (("copy", "m/g/2"), "d", "m/d/0 m/d/1 m/d/2 m/d/new m/g/0"),
            // Whoever adds to the target may rely on the copies in it.
            (("copy", "m/g/2"), "g", "m/d/0 m/d/1 m/d/2 m/g/0 m/g/1 m/g/new"),
            (("delete_many", ""), "d", "m/d/0 m/d/new m/g/0 m/g/1 m/g/2"),
        ] {
            let rig = rig_with_directory(s3).await;
            rig.rename_until(request, true, || ()).await.expect("rename");
            // Another client saves the same bytes again, in a later second, and adds a file.
            tokio::time::sleep(Duration::from_millis(1100)).await;
            rig.server.put("b", format!("m/{dir}/0"), "0");
            rig.server.put("b", format!("m/{dir}/new"), "new");
            let other = rig.tree(rig.space()).await;
            let recent = other.recover_renames(crate::pending::bucket::journal::DEAD_AFTER).await;
            assert_eq!(recent.expect("recover"), 1, "too recent to recover");
            assert_eq!(other.recover_renames(Duration::from_secs(1)).await.expect("recover"), 0);
            assert_eq!(rig.keys(), left);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_copy_does_not_replace_what_another_client_wrote() {
    for s3 in [true, false] {
        let rig = rig_with_directory(s3).await;
        let renamed = rig.rename_until(("copy", "m/g/2"), false, || rig.server.put("b", "m/g/2", "theirs")).await;
        assert!(renamed.is_err_and(|e| e.is(Kind::NotEmpty)));
        assert_eq!((rig.keys().as_str(), rig.stored("g/2")), ("m/d/0 m/d/1 m/d/2 m/g/2", Some("theirs".into())));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_deletion_spares_what_another_client_wrote() {
    let rig = rig_with_directory(true).await;
    rig.rename_until(("delete_many", ""), false, || rig.server.put("b", "m/d/2", "theirs")).await.expect("rename");
    assert_eq!((rig.keys().as_str(), rig.stored("d/2")), ("m/d/2 m/g/0 m/g/1 m/g/2", Some("theirs".into())));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_rejects_conditions_on_copies_and_deletions_can_rename() {
    let rig = rig_with_directory(true).await;
    rig.tree.core.store.limits().await.expect("probe");
    for op in ["copy", "delete_many"] {
        rig.server.fault(Fault::on(op, Action::Status { status: 501, code: "NotImplemented".into() }).times(1));
    }
    rig.tree.rename((&rig.root, b"d"), (&rig.root, b"g"), RenameMode::Replace).await.expect("rename");
    assert_eq!(rig.keys(), "m/g/0 m/g/1 m/g/2");
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_for_one_directory_can_upload_and_rename_in_it() {
    let rig = rig(true).await;
    for op in ["put", "initiate"] {
        rig.server.fault(Fault::on(op, Action::Status { status: 403, code: "AccessDenied".into() }).keys("m/.efc/"));
    }
    let (tree, out) = (&rig.tree, Bytes::from_static(b"m/out/"));
    let d = tree.create(&out, b"d", &new(NewKind::Directory)).await.expect("mkdir").locator;
    let file = tree.create(&d, b"large", &new(NewKind::File)).await.expect("create").locator;
    let file = tree.open(&file, true).await.expect("open");
    file.write(40 << 20, Bytes::from_static(b"end")).await.expect("write");
    file.close().await.expect("close");
    let across = tree.rename((&out, b"d"), (&Bytes::from_static(b"m/else/"), b"d"), RenameMode::Replace).await;
    assert!(across.is_err_and(|e| e.is(Kind::CrossDevice)));
    tree.rename((&out, b"d"), (&out, b"g"), RenameMode::Replace).await.expect("rename");
    assert_eq!(rig.keys(), "m/else/ m/out/ m/out/g/ m/out/g/large");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_rename_is_used_only_if_the_file_is_unchanged() {
    let rig = rig(true).await;
    let (tree, root, key) = (&rig.tree, &rig.root, Bytes::from_static(b"m/f"));
    tree.core.store.limits().await.expect("probe");
    for content in ["prepared", "replaced"] {
        rig.server.put("b", "m/f", "prepared");
        let prepared = tree.prepare_rename((&key, u64::MAX), (root, b"g")).await.expect("an upload");
        if content == "replaced" {
            rig.server.put("b", "m/f", content);
        }
        rig.server.reset_stats();
        tree.rename((root, b"f"), (root, b"g"), RenameMode::Replace).await.expect("rename");
        assert_eq!(rig.server.stats().of("copy"), u64::from(content == "replaced"));
        assert_eq!((rig.stored("f"), rig.stored("g")), (None, Some(content.into())));
        drop(prepared);
    }
    let aborted = async {
        while rig.server.open_uploads("b") > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TTL, aborted).await.expect("the unused upload must be aborted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_directory_rename_rolls_back_and_can_be_retried() {
    let rig = rig(true).await;
    for i in 0..20 {
        rig.server.put("b", format!("m/d/{i}"), format!("{i}"));
    }
    let refused = Action::Status { status: 403, code: "AccessDenied".into() };
    rig.server.fault(Fault::on("copy", refused).keys("m/g/0"));
    rig.server.fault(Fault::on("copy", Action::Latency { ms: 300 }).keys("m/g/1"));
    let rename = || rig.tree.rename((&rig.root, b"d"), (&rig.root, b"g"), RenameMode::Replace);
    assert!(rename().await.is_err_and(|e| e.is(Kind::PermissionDenied)));
    // The rename may have left copies in flight. Give them time to arrive.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(rig.server.keys("b").iter().all(|k| k.starts_with(b"m/d/")), "{:?}", rig.server.keys("b"));
    rig.server.clear_faults();
    rename().await.expect("retry the rename");
    assert_eq!(rig.server.keys("b").iter().filter(|k| k.starts_with(b"m/g/")).count(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_renames_copies_only_to_replace() {
    let rig = rig(false).await;
    rig.server.set("b", efc_testkit::BucketQuirk::Hierarchical);
    let (tree, root) = (&rig.tree, &rig.root);
    let d = tree.create(root, b"d", &new(NewKind::Directory)).await.expect("mkdir").locator;
    for i in 0..40 {
        rig.server.put("b", format!("m/d/{i}"), format!("{i}"));
    }
    let made = tree.create(&d, b"draft", &new(NewKind::File)).await.expect("create");
    let file = tree.open(&made.locator, true).await.expect("open");
    file.write(0, Bytes::from_static(b"draft")).await.expect("write");
    rig.server.reset_stats();
    let g = tree.rename((root, b"d"), (root, b"g"), RenameMode::Replace).await.expect("rename the directory").locator;
    tree.rename((&g, b"draft"), (&g, b"final"), RenameMode::NoReplace).await.expect("rename the file");
    let requests = rig.server.stats().requests;
    assert_eq!((requests.get("rename"), requests.get("copy")), (Some(&2), None), "{requests:?}");
    file.write(5, Bytes::from_static(b"!")).await.expect("write after the renames");
    file.close().await.expect("close");
    assert_eq!(rig.stored("g/final").expect("the moved file")[..], b"draft!"[..]);

    let taken = tree.rename((&g, b"1"), (&g, b"2"), RenameMode::NoReplace).await.expect_err("the name is taken");
    assert!(taken.is(Kind::AlreadyExists), "{taken}");
    tree.rename((&g, b"1"), (&g, b"2"), RenameMode::Replace).await.expect("replace");
    assert_eq!((rig.stored("g/1"), rig.stored("g/2")), (None, Some("1".into())));

    // The store executes these renames, but their replies are lost.
    for (dir, from, to) in [(&g, b"3", b"x"), (root, b"g", b"h")] {
        rig.server.fault(Fault::on("rename", Action::Drop).times(1));
        tree.rename((dir, from), (dir, to), RenameMode::Replace).await.expect("rename with a lost reply");
    }
    assert_eq!(rig.stored("h/x"), Some("3".into()));
    assert_eq!(rig.server.keys("b").iter().filter(|key| key.starts_with(b"m/h/")).count(), 41);
}

/// A slow mount checks a rename hint only after the sender has gone on.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_check_confirms_the_move_of_the_known_directory_only() {
    let rig = rig(true).await;
    let (store, root) = (&rig.tree.core.store, &rig.root);
    let make = async |name: &[u8]| rig.tree.create(root, name, &new(NewKind::Directory)).await.expect("mkdir").locator;
    let rename = async |from: &[u8], to: &[u8]| {
        rig.tree.rename((root, from), (root, to), RenameMode::Replace).await.expect("rename").locator
    };
    let time = async |dir: &Bytes| store.objects.head(dir).await.expect("marker").1.mtime;
    let confirms = async |route: [&Bytes; 3], known| {
        has_moved((&*store.objects, &*store.backend), route, known, async { Ok(false) }).await.expect("check")
    };
    let d = make(b"d").await;
    let (first, e) = (time(&d).await, rename(b"d", b"e").await);
    let second = time(&make(b"d").await).await;
    let change = Change { mode: Some(0o700), ..Change::default() };
    rig.tree.set_attr(&d, &change).await.expect("chmod");
    assert!(confirms([&d, &d, &e], first).await && !confirms([&d, &d, &e], second).await);
    rig.tree.remove(root, b"d", true).await.expect("rmdir");
    let f = rename(b"e", b"f").await;
    assert!(confirms([&d, &e, &f], first).await && !confirms([&d, &e, &f], second).await);
}
