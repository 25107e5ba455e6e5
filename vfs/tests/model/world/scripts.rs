//! Sequences that random runs meet too rarely. In each, one mount writes and another one reads.

use super::{World, any_config, key_of};
use crate::chance::simulate;
use crate::kernel::{Kernel, Place};
use efc_backend::tree::NewKind;
use efc_common::policy::Consistency::{self, Strict, Ttl};
use efc_vfs::Config;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const FILE: Place = ("d", "a");
const TTL: Duration = Duration::from_secs(60);
const NAS: bool = true;
const BUCKET: bool = false;

/// Runs `script` with the writer and the reader, on an origin that has the empty directory `d`.
fn play(
    is_nas: bool,
    (consistency, read_write): (Consistency, bool),
    script: impl AsyncFnOnce(&World, &Arc<Kernel>, &Arc<Kernel>) + Send + 'static,
) {
    simulate(0, async move || {
        let config = |rw| Config { consistency, writeback: false, protects_open_files: false, ..any_config(rw, true) };
        let world = World::empty(is_nas, vec![(config(true), true), (config(read_write), true)]);
        world.start().await;
        script(&world, &world.mounts[0].kernel, &world.mounts[1].kernel).await;
    });
}

async fn create(kernel: &Arc<Kernel>, at: Place) {
    let file = kernel.create(at, 0o644).await.expect("create");
    kernel.write(&file, 0, "old".into()).await.and(kernel.close(file).await).expect("write");
}

async fn append(kernel: &Arc<Kernel>, at: Place) {
    let file = kernel.open(at, libc::O_RDWR).await.expect("open");
    kernel.write(&file, 3, "er".into()).await.and(kernel.close(file).await).expect("append");
}

/// Renames a file after a recall, but without the message that would let other mounts follow it.
async fn rename_without_hint(world: &World, from: Place, to: Place) {
    world.mounts[0].kernel.chmod(from, 0o644).await.expect("chmod");
    let file = world.store.lock().keys.remove(&key_of(from)).expect("a file");
    world.store.lock().keys.insert(key_of(to), file);
    for at in [from, to] {
        world.refresh(&world.mounts[0], at).await;
    }
}

#[test]
fn a_moved_file_is_not_cached_under_the_lease_of_its_former_name() {
    play(NAS, (Strict(TTL), true), async |world, writer, reader| {
        create(writer, FILE).await;
        let file = reader.open(FILE, libc::O_RDONLY).await.expect("open");
        rename_without_hint(world, FILE, ("", "a")).await;
        assert_eq!(reader.fstat(&file).await.expect("fstat").size, 3);
        append(writer, ("", "a")).await;
        assert_eq!(reader.fstat(&file).await.expect("fstat").size, 5);
    });
}

#[test]
fn attributes_that_were_fetched_without_a_lease_are_not_kept() {
    play(BUCKET, (Strict(TTL), true), async |world, writer, reader| {
        create(writer, FILE).await;
        let file = reader.open(FILE, libc::O_RDONLY).await.expect("open");
        // The reader loses track of the file, and from then on asks for it without a lease.
        for (from, to) in [(FILE, ("d", "b")), (("d", "b"), FILE)] {
            rename_without_hint(world, from, to).await;
            // Idle leases end, so that no recall will clear the reader's cache.
            sleep(TTL * 3).await;
            reader.fstat(&file).await.expect("fstat");
        }
        writer.chmod(FILE, 0o600).await.expect("chmod");
        assert_eq!(reader.stat(FILE).await.expect("stat").mode & 0o777, 0o600);
    });
}

#[test]
fn an_absent_name_ends_with_the_listing_that_lacked_it() {
    play(NAS, (Strict(TTL), true), async |world, _, reader| {
        assert!(reader.list("d").await.expect("list").is_empty());
        world.store.lock().put(&key_of(FILE), "new".into(), Default::default()).expect("a file");
        sleep(TTL * 2 / 3).await;
        reader.stat(FILE).await.expect_err("the listing is still valid");
        sleep(TTL / 2).await;
        reader.stat(FILE).await.expect("the TTL has passed");
    });
}

#[test]
fn an_open_object_does_not_become_a_new_one_that_began_with_the_same_content() {
    play(BUCKET, (Ttl(TTL), true), async |_, writer, reader| {
        create(writer, FILE).await;
        let file = reader.open(FILE, libc::O_RDONLY).await.expect("open");
        assert_eq!(reader.read(&file).await.expect("read"), "old");
        writer.remove(FILE, false).await.expect("remove");
        create(writer, FILE).await;
        sleep(TTL).await;
        reader.fstat(&file).await.expect("fstat");
        append(writer, FILE).await;
        sleep(TTL).await;
        assert_eq!(reader.fstat(&file).await.expect("fstat").size, 3);
    });
}

#[test]
fn a_write_that_outlasts_its_session_reaches_the_other_mounts() {
    play(NAS, (Strict(TTL), true), async |world, writer, reader| {
        create(writer, FILE).await;
        let file = writer.open(FILE, libc::O_RDWR).await.expect("open");
        // Only the first write arrives while the mount has its lease.
        world.store.lock().stalled.push(0);
        for offset in [0, 4] {
            writer.write(&file, offset, "#".into()).await.expect("write");
        }
        world.cut_off(&world.mounts[0], 15_000..15_001).await;
        assert_eq!(reader.stat(FILE).await.expect("stat").size, 3);
        world.store.lock().stalled.clear();
        writer.close(file).await.expect("close");
        assert_eq!(reader.stat(FILE).await.expect("stat").size, 5);
    });
}

#[test]
fn a_pause_does_not_publish_a_large_file() {
    play(BUCKET, (Strict(TTL), true), async |world, writer, _| {
        let file = writer.create(FILE, 0o644).await.expect("create");
        writer.write(&file, 1 << 20, "#".into()).await.expect("write");
        sleep(10 * TTL).await;
        assert!(world.store.lock().file(&key_of(FILE)).is_err());
        writer.close(file).await.expect("close");
        assert!(world.store.lock().file(&key_of(FILE)).is_ok());
    });
}

#[test]
fn two_losers_keep_their_data_and_are_told_after_a_takeover() {
    play(BUCKET, (Ttl(TTL), true), async |world, one, other| {
        create(one, FILE).await;
        let open = async |kernel: &Arc<Kernel>| {
            let [early, late] = [kernel.open(FILE, libc::O_RDWR).await, kernel.open(FILE, libc::O_RDWR).await];
            kernel.write(late.as_ref().expect("open"), 0, "new".into()).await.expect("write");
            (early.expect("open"), late.expect("open"))
        };
        let files = [open(one).await, open(other).await];
        world.store.lock().put(&key_of(FILE), "theirs".into(), Default::default()).expect("a file");
        let losers = world.mounts.iter().zip(files).map(async |(mount, (early, late))| {
            mount.kernel.release(early).await;
            world.take_over(mount).await;
            mount.kernel.close(late).await.expect_err("the conflict");
        });
        futures::future::join_all(losers).await;
        let stored = world.stored_files(&["d"]);
        assert!(stored.iter().map(|(_, data)| data).eq(["theirs", "new", "new"]), "{stored:?}");
    });
}

#[test]
fn a_late_renewal_does_not_bring_a_removed_name_back() {
    play(NAS, (Strict(TTL), false), async |_, writer, reader| {
        create(writer, FILE).await;
        reader.stat(FILE).await.expect("stat");
        sleep(TTL * 2).await;
        // A recall waits a second for the renewals before it.
        let renewed = tokio::sync::Notify::new();
        let stall = async {
            renewed.notify_one();
            sleep(Duration::from_millis(900)).await;
        };
        let removal = async {
            renewed.notified().await;
            writer.remove(FILE, false).await.expect("remove");
        };
        tokio::join!(reader.stall_after_lookup(FILE, stall), removal);
        reader.stat(FILE).await.expect_err("the file is gone");
    });
}

#[test]
fn a_name_that_outlives_its_recall_opens_the_new_file() {
    for is_nas in [NAS, BUCKET] {
        play(is_nas, (Strict(TTL), false), async |_, writer, reader| {
            create(writer, FILE).await;
            let old = reader.open(FILE, libc::O_RDONLY).await.expect("open");
            let before = reader.read(&old).await.expect("read");
            sleep(TTL * 2).await;
            let renewed = tokio::sync::Notify::new();
            let stall = async {
                renewed.notify_one();
                sleep(Duration::from_secs(3)).await;
            };
            let change = async {
                renewed.notified().await;
                writer.remove(FILE, false).await.expect("remove");
                create(writer, FILE).await;
                append(writer, FILE).await;
            };
            tokio::join!(reader.stall_after_lookup(FILE, stall), change);
            let new = reader.open(FILE, libc::O_RDONLY).await.expect("open");
            assert!(reader.read(&new).await.expect("read").len() > before.len());
        });
    }
}

#[test]
fn two_mounts_do_not_both_remove_a_directory_that_has_just_been_made_again() {
    simulate(0, async || {
        let config = || (Config { consistency: Strict(TTL), writeback: true, ..any_config(true, true) }, true);
        let world = World::empty(NAS, vec![config(), config()]);
        world.start().await;
        let (maker, other, at) = (&world.mounts[0].kernel, &world.mounts[1].kernel, ("", "d"));
        let remake = async {
            maker.remove(at, true).await.expect("rmdir");
            // This takes the lease of the name, so that `maker` gets no recall for it later.
            other.late_rmdir(at).await.expect_err("the first directory is gone");
            maker.make(at, NewKind::Directory, 0o755).await.expect("mkdir");
            sleep(Duration::from_secs(5)).await;
            maker.stat(at).await.and(maker.list("d").await).expect("list");
        };
        let _old = other.stall_after_lookup(at, remake).await;
        let _new = maker.stall_after_lookup(at, async { other.late_rmdir(at).await.expect("rmdir") }).await;
        maker.late_rmdir(at).await.expect_err("the directory is gone");
    });
}

#[test]
fn a_recall_that_overtakes_a_first_lookup_leaves_no_old_size() {
    play(NAS, (Strict(TTL), true), async |world, writer, reader| {
        world.store.lock().put(&key_of(FILE), "old".into(), Default::default()).expect("a file");
        let node = reader.stall_after_lookup(FILE, append(writer, FILE)).await;
        let file = reader.open_node(node, libc::O_RDONLY).await.expect("open");
        assert_eq!(reader.fstat(&file).await.expect("fstat").size, 5);
    });
}

#[test]
fn a_removed_object_does_not_go_back_to_what_its_last_writer_saw() {
    play(BUCKET, (Ttl(TTL), true), async |world, writer, reader| {
        let created = reader.create(FILE, 0o644).await.expect("create");
        let file = reader.open(FILE, libc::O_RDONLY).await.expect("open");
        reader.close(created).await.expect("close");
        let other = writer.open(FILE, libc::O_RDWR).await.expect("open");
        writer.write(&other, 0, "new".into()).await.and(writer.close(other).await).expect("write");
        sleep(TTL * 2).await;
        assert_eq!(reader.fstat(&file).await.expect("fstat").size, 3);
        world.store.lock().keys.remove(&key_of(FILE));
        sleep(TTL * 2).await;
        assert_eq!(reader.fstat(&file).await.expect("fstat").size, 3);
    });
}

#[test]
fn a_read_that_meets_an_outside_truncation_corrects_the_size() {
    play(NAS, (Strict(TTL), true), async |world, writer, _| {
        // The file has just been overwritten, so reads neither have a copy nor ask for its version.
        create(writer, FILE).await;
        let file = writer.open(FILE, libc::O_RDWR).await.expect("open");
        writer.write(&file, 0, "o".into()).await.and(writer.fsync(&file).await).expect("overwrite");
        assert_eq!(writer.fstat(&file).await.expect("fstat").size, 3);
        let number = world.store.lock().keys[&key_of(FILE)];
        world.store.lock().change(number, |file| file.data = "n".into());
        assert_eq!(writer.read(&file).await.expect("read"), "n");
        sleep(Duration::from_millis(100)).await;
        assert_eq!(writer.fstat(&file).await.expect("fstat").size, 1);
    });
}
