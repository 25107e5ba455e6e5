//! Mounts that overwrite one checkpoint in turn, while others keep reading it.
//!
//! Jobs fork, and die in any order or inside `open`. The store goes down, sessions end and mount
//! processes die. Whatever the store ever holds under the checkpoint's name must be one whole save,
//! no older than the last closed one. The log of a killed job must have all its lines.

use super::{ModelMount, RUN_TIMEOUT, World, any_config, key_of};
use crate::chance::{event, one_of, pause};
use crate::kernel::{Descriptor, Place};
use bytes::Bytes;
use efc_common::{Kind, Result};
use efc_vfs::{Config, Holders};
use futures::future::{join, join_all};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::timeout;

const FILE: Place = ("d", "a");
const LOG: Place = ("d", "log");
const SAVES: u8 = 4;
/// A save writes its number at each of these offsets. The holes keep the files cheap.
const OFFSETS: [u64; 4] = [0, 1 << 20, (1 << 20) + 10, (1 << 20) + 20];

pub(crate) async fn run() {
    let config = |number| {
        let config = any_config(number < 2 || rand::random(), number < 2 || rand::random_bool(0.7));
        (Config { read_timeout: Duration::from_secs(12), ..config }, rand::random_bool(0.8))
    };
    let world = World::empty(false, (0..3).map(config).collect());
    world.store.lock().put(&key_of(FILE), whole_save(1), Default::default()).expect("a file");
    world.store.lock().put(&key_of(LOG), "former run\n".repeat(100_000).into(), Default::default()).expect("a log");
    world.start().await;
    let saver = Cell::new(0);
    let last_closed = Cell::new(1);
    let is_calm = rand::random_bool(0.3);
    let log = world.log_until_killed(&world.mounts[0]).await;
    let saves = async {
        for number in 2..2 + SAVES {
            saver.set(rand::random_range(0..2));
            // A program that has the file open on the saver's own mount follows each write.
            let _no_reader = world.mounts[saver.get()].mishap.lock().await;
            let mount = &world.mounts[saver.get()];
            // Another mount may take the name of a file that waits while its own has no session.
            if world.save_checkpoint(mount, number, is_calm).await && (is_calm || !mount.config.writeback) {
                last_closed.set(number);
            }
            pause(&[0, 500, 5_000]).await;
        }
        world.is_over.set(true);
    };
    let readers = join_all(world.mounts.iter().map(|mount| world.keep_loading(mount)));
    timeout(RUN_TIMEOUT, join(saves, readers)).await.expect("a call has hung");
    for mount in &world.mounts {
        drop(mount.kernel.serving().await.vfs.shut_down().await);
    }
    assert!(world.check_published() >= last_closed.get(), "the closed save {} is lost", last_closed.get());
    let stored = world.stored_files(&["d"]);
    assert!(stored.contains(&(key_of(LOG), log.into())), "the log is not that of the last run");
    assert!(stored.len() == 2 || !is_calm, "a failed save has left a name");
    for (key, data) in stored.iter().filter(|(key, _)| *key != key_of(LOG)) {
        assert!(data.first().is_some_and(|number| *data == whole_save(*number)), "{key:?} is half a save");
    }
}

fn whole_save(number: u8) -> Bytes {
    let mut data = vec![0; OFFSETS[OFFSETS.len() - 1] as usize + 1];
    for offset in OFFSETS {
        data[offset as usize] = number;
    }
    data.into()
}

/// Closes a file in a job and its children, in any order. Returns what the job's own close says.
async fn end_job(mount: &ModelMount, file: &Descriptor, is_killed: bool) -> Result<()> {
    for _ in 0..rand::random_range(0..3) {
        mount.kernel.close_in_child(file, is_killed).await;
    }
    let closed = mount.kernel.close_as(file, Holders::Nobody, is_killed).await;
    for _ in 0..rand::random_range(0..3) {
        mount.kernel.close_in_child(file, true).await;
    }
    closed
}

impl World {
    /// Checks every object that has ever had the checkpoint's key, and returns the latest's number.
    fn check_published(&self) -> u8 {
        let store = self.store.lock();
        let mut latest = 0;
        for (_, file) in store.published.iter().filter(|(key, _)| *key == key_of(FILE)) {
            let data = &store.files[*file].data;
            latest = data.first().copied().unwrap_or(0);
            assert!(*data == whole_save(latest), "the store has published {} bytes of save {latest}", data.len());
        }
        latest
    }

    /// Runs a job that replaces the log and is killed. Returns what it has written.
    async fn log_until_killed(&self, mount: &ModelMount) -> String {
        let kernel = &mount.kernel;
        let file = kernel.open(LOG, one_of(&[libc::O_WRONLY, libc::O_WRONLY | libc::O_APPEND])).await.expect("open");
        kernel.resize(&file, 0).await.expect("truncate");
        let mut log = String::new();
        for _ in 0..rand::random_range(0..4) {
            let text = one_of(&["step", "\n", "loss\n"]);
            kernel.pwrite(&file, log.len() as u64, text.into()).await.expect("write");
            log += text;
            pause(&[0, 0, 40_000]).await;
            if rand::random_bool(0.2) {
                self.take_over(mount).await;
            }
        }
        event!("m{} kills a logger after {log:?}", mount.number);
        end_job(mount, &file, true).await.expect("close");
        kernel.release(file).await;
        self.await_write_back(mount).await;
        log
    }

    /// Returns whether the job was told that its save has succeeded.
    async fn save_checkpoint(&self, mount: &ModelMount, number: u8, is_calm: bool) -> bool {
        let kernel = &mount.kernel;
        let killed_at = rand::random_bool(0.3).then(|| rand::random_range(0..OFFSETS.len()));
        event!("m{} begins save {number}", mount.number);
        let Ok(file) = kernel.open(FILE, libc::O_WRONLY).await else { return false };
        if kernel.resize(&file, 0).await.is_err() || rand::random_bool(0.15) {
            event!("m{} abandons its open", mount.number);
            kernel.release(file).await;
            return false;
        }
        let writes = async {
            let mut has_failed = false;
            for offset in &OFFSETS[..killed_at.unwrap_or(OFFSETS.len())] {
                // The longest pause outlasts a lease, so that the next write needs the masters.
                pause(&[0, 50, 2_000, 8_000]).await;
                if rand::random_bool(0.3) {
                    event!("m{} closes a duplicate", mount.number);
                    has_failed |= kernel.close_as(&file, Holders::Closer, false).await.is_err();
                }
                if rand::random_bool(0.3) {
                    event!("m{} loses a child", mount.number);
                    kernel.close_in_child(&file, rand::random()).await;
                }
                // A program's clean-up goes on writing after an error.
                has_failed |= kernel.pwrite(&file, *offset, vec![number].into()).await.is_err();
            }
            has_failed
        };
        let (has_failed, ()) = join(writes, self.disturb_save(mount, is_calm)).await;
        let closed = end_job(mount, &file, killed_at.is_some()).await;
        event!("m{} ends save {number}: killed {killed_at:?}, failed {has_failed}, {closed:?}", mount.number);
        self.store.lock().is_down = false;
        kernel.release(file).await;
        let latest = self.check_published();
        if has_failed || killed_at.is_some() {
            assert!(latest != number && (closed.is_err() || !has_failed), "a failed save has succeeded");
        } else if closed.is_ok() && !mount.config.writeback {
            assert_eq!(latest, number, "a closed save is not at the store");
        }
        !has_failed && killed_at.is_none() && closed.is_ok()
    }

    async fn disturb_save(&self, mount: &ModelMount, is_calm: bool) {
        pause(&[0, 100, 3_000]).await;
        match rand::random_range(0..10) {
            0 | 1 => self.take_over(mount).await,
            _ if is_calm => {}
            2 => self.cut_off(mount, 0..one_of(&[3_000, 30_000])).await,
            // A write then waits longer for its lease than it may.
            3 | 4 | 6 | 7 => self.cut_off(mount, 25_000..40_000).await,
            5 | 8 => {
                event!("the store goes down");
                self.store.lock().is_down = true;
            }
            _ => {}
        }
    }

    async fn keep_loading(&self, mount: &ModelMount) {
        while !self.is_over.get() {
            pause(&[100, 3_000]).await;
            let Ok(_no_save) = mount.mishap.try_lock() else { continue };
            drop(mount.kernel.list("d").await);
            let Ok(file) = mount.kernel.open(FILE, libc::O_RDONLY).await else { continue };
            match self.load(mount, &file).await {
                Ok(found) => event!("m{} has loaded {found:?}", mount.number),
                Err(e) => assert!(matches!(e.kind(), Kind::Stale | Kind::Unavailable | Kind::Timeout), "{e}"),
            }
            drop(mount.kernel.close(file).await);
        }
    }

    /// Reads the last byte of a save, which only a whole one has.
    async fn load(&self, mount: &ModelMount, file: &Descriptor) -> Result<u8> {
        let last = OFFSETS[OFFSETS.len() - 1];
        let data = mount.kernel.pread(file, last..last + 1).await?;
        assert!(data.first().is_some_and(|byte| *byte != 0), "m{} has read half a save", mount.number);
        Ok(data[0])
    }
}
