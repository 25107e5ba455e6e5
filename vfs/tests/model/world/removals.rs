//! Mounts that open one file while all of them remove and replace it.
//!
//! Neither a bucket nor an NFSv3 server keeps a removed file, so the mounts must.

use super::{ModelMount, RUN_TIMEOUT, World, any_config};
use crate::chance::{event, one_of, pause};
use crate::kernel::Place;
use efc_common::{Error, Kind};
use futures::future::{join, join_all};
use tokio::time::timeout;

const FILE: Place = ("d", "a");
/// Where each mount writes the next file.
const NEW: [Place; 3] = [("d", "0"), ("d", "1"), ("d", "2")];
const CHANGES_PER_MOUNT: usize = 3;

pub(crate) async fn run() {
    let config = |_| (any_config(true, true), rand::random_bool(0.8));
    let world = World::empty(rand::random_bool(0.7), (0..rand::random_range(2..=NEW.len())).map(config).collect());
    world.store.lock().drops_removed = true;
    world.start().await;
    let changes = async {
        join_all(world.mounts.iter().map(|mount| world.keep_replacing(mount))).await;
        world.is_over.set(true);
    };
    let readers = world.mounts.iter().flat_map(|mount| vec![mount; one_of(&[1, 1, 2, 3])]);
    let reads = join_all(readers.map(|mount| world.keep_opening(mount)));
    timeout(RUN_TIMEOUT, join(changes, reads)).await.expect("a call has hung");
}

/// The kernel repeats a call only once after ESTALE, and the name can be removed both times.
fn is_too_late(e: &Error) -> bool {
    matches!(e.kind(), Kind::NotFound | Kind::Stale)
}

impl World {
    async fn keep_replacing(&self, ModelMount { number, kernel, .. }: &ModelMount) {
        for _ in 0..CHANGES_PER_MOUNT {
            let (file, data) = (kernel.create(NEW[*number], 0o644).await.expect("create"), self.new_data());
            kernel.write(&file, 0, data.clone()).await.and(kernel.close(file).await).expect("write");
            pause(&[0, 0, 50, 500]).await;
            if rand::random_bool(0.25) {
                let removed = kernel.remove(FILE, false).await;
                event!("m{number} has removed the file: {removed:?}");
                assert!(removed.as_ref().err().is_none_or(is_too_late), "{removed:?}");
            }
            kernel.rename(NEW[*number], FILE).await.expect("rename");
            event!("m{number} has replaced the file with {data:?}");
        }
    }

    async fn keep_opening(&self, ModelMount { number, kernel, .. }: &ModelMount) {
        while !self.is_over.get() {
            pause(&[0, 10, 300]).await;
            if rand::random_bool(0.02) {
                kernel.shrink();
            }
            let file = match kernel.open(FILE, libc::O_RDONLY).await {
                Err(e) if is_too_late(&e) => continue,
                opened => opened.expect("open"),
            };
            event!("m{number} has opened the file");
            let first = kernel.read(&file).await.unwrap_or_else(|e| panic!("m{number} cannot read: {e}"));
            event!("m{number} has read {first:?}");
            pause(&[0, 10, 100, 1_000]).await;
            // A cache could hide the loss from the second read.
            assert!(!self.store.lock().has_dropped(&first), "the NAS has dropped {first:?}, which m{number} has open");
            let second = kernel.read(&file).await.unwrap_or_else(|e| panic!("m{number} has lost {first:?}: {e}"));
            assert_eq!(first, second, "m{number}");
            kernel.close(file).await.expect("close");
        }
    }
}
