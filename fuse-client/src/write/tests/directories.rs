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
            tree.rename_then((root, b"d"), (root, b"e"), RenameMode::Replace, true, &moved).await.expect("rename");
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
    rig.tree.renamed_elsewhere(&d, &to);
    log.write(8, Bytes::from_static(b"after")).await.expect("write");
    log.close().await.expect("close");
    assert_eq!(rig.stored("e/log").expect("file at the new path"), "before, after");
    assert!(rig.stored("d/log").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_rename_leaves_the_old_tree_or_the_new_one() {
    for copied in [false, true] {
        let rig = rig(true).await;
        for i in 0..10 {
            rig.server.put("b", format!("m/d/{i}"), format!("{i}"));
        }
        let (source, target) = (Bytes::from_static(b"m/d/"), Bytes::from_static(b"m/g/"));
        rename::interrupt_rename(&rig.tree.core, &source, &target, copied).await;
        rig.server.remove("b", if copied { "m/d/3" } else { "m/g/3" });
        // Another client creates a key after the crash.
        rig.server.put("b", if copied { "m/d/new" } else { "m/g/new" }, "n");
        assert_eq!(rig.tree.recover_renames(rename::DEAD_AFTER).await.expect("recover"), 1, "too recent to recover");
        assert_eq!(rig.tree.recover_renames(Duration::ZERO).await.expect("recover"), 0);
        let (kept, gone) = if copied { ("m/g/", "m/d/") } else { ("m/d/", "m/g/") };
        let mut wanted: Vec<String> = (0..10).map(|i| format!("{kept}{i}")).collect();
        wanted.push(format!("{gone}new"));
        wanted.sort();
        let keys: Vec<String> = rig.server.keys("b").into_iter().map(|k| String::from_utf8(k).expect("text")).collect();
        assert_eq!(keys, wanted);
    }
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
