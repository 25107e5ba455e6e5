//! Programs that use one file through the page cache while it changes.
//!
//! No write has a zero byte, so a zero in a read is one that the kernel has made up.

use super::{ModelMount, RUN_TIMEOUT, World, any_config, key_of};
use crate::chance::{event, moment, one_of, pause};
use crate::kernel::{Descriptor, PAGE, Place, UNAVOIDABLE_ZERO};
use bytes::Bytes;
use efc_common::policy::Consistency;
use efc_vfs::Config;
use futures::future::{join, join_all};
use std::cell::RefCell;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FILE: Place = ("d", "a");
const OTHER: Place = ("d", "b");
const FILE_BYTES_MAX: u64 = 8 * PAGE;
const CHANGES: usize = 10;

/// What a change has made of the file.
#[derive(Debug)]
struct Content {
    data: Vec<u8>,
    /// When the change returned. Until then, the former content may show.
    ended: Duration,
}

struct Play {
    world: World,
    contents: RefCell<Vec<Content>>,
}

pub(crate) async fn run() {
    let play = async {
        match rand::random_range(0..4) {
            0 => follow_a_log().await,
            1 => lose_the_name().await,
            _ => share_a_file().await,
        }
    };
    timeout(RUN_TIMEOUT, play).await.expect("a call has hung");
}

fn config(read_write: bool, is_strict: bool) -> Config {
    Config { protects_open_files: true, ..any_config(read_write, is_strict) }
}

/// Mounts take turns to overwrite, extend and truncate a file, which all of them keep reading.
async fn share_a_file() {
    let is_strict = rand::random_bool(0.8);
    let play = Play::start(rand::random_bool(0.7), || config(true, is_strict)).await;
    let mounts = &play.world.mounts;
    let changes = async {
        for _ in 0..CHANGES {
            pause(&[0, 50, 500, 3_000]).await;
            // Without leases, a second writer would work on outdated content.
            play.change(if is_strict { play.world.any_writer() } else { &mounts[0] }).await;
        }
        play.world.is_over.set(true);
    };
    let readers = mounts.iter().flat_map(|mount| vec![mount; one_of(&[1, 1, 2])]);
    join(changes, join_all(readers.map(|mount| play.keep_reading(mount)))).await;
}

/// One mount appends to a file, and programs on all mounts follow it as `tail -f` does.
async fn follow_a_log() {
    let play = Play::start(rand::random_bool(0.8), || config(rand::random_bool(0.8), true)).await;
    let writer = &play.world.mounts[0];
    let mut followers = Vec::new();
    for mount in &play.world.mounts[1..] {
        // Without workers, a read-only mount can tell an append only if it has served the former
        // end.
        for reopens in [false, mount.config.read_write] {
            let file = mount.kernel.open(FILE, libc::O_RDONLY).await.expect("open");
            let printed = play.read(mount, &file, 0..FILE_BYTES_MAX).await;
            followers.push(play.follow(mount, file, printed, reopens));
        }
    }
    let appends = async {
        let file = writer.kernel.open(FILE, libc::O_WRONLY).await.expect("open");
        for _ in 0..2 * CHANGES {
            pause(&[0, 20, 300]).await;
            play.write(writer, &file, play.size()).await;
        }
        writer.kernel.close(file).await.expect("close");
        play.world.is_over.set(true);
    };
    join(appends, join_all(followers)).await;
}

/// One mount has mapped a file, and another one replaces, removes or renames it.
async fn lose_the_name() {
    let play = Play::start(rand::random_bool(0.7), || config(true, true)).await;
    let changer = &play.world.mounts[0];
    let kernel = &play.world.mounts[1].kernel;
    let file = kernel.open(FILE, libc::O_RDONLY).await.expect("open");
    kernel.read_mapping(&file, 0..1).await.expect("read");
    let how = one_of(&["replaces", "removes", "renames"]);
    event!("m0 {how} the mapped file");
    match how {
        "replaces" => {
            let newer = changer.kernel.create(OTHER, 0o644).await.expect("create");
            changer.kernel.close(newer).await.expect("close");
            changer.kernel.rename(OTHER, FILE).await.expect("rename");
        }
        "removes" => changer.kernel.remove(FILE, false).await.expect("remove"),
        _ => changer.kernel.rename(FILE, OTHER).await.expect("rename"),
    }
    let read_all = async || {
        sleep(Duration::from_secs(5)).await;
        let before = kernel.page_reads.load(Relaxed);
        kernel.fstat(&file).await.expect("fstat");
        let data = kernel.read_mapping(&file, 0..play.size()).await.expect("read");
        assert_eq!(data, play.latest(), "m1 reads other bytes");
        kernel.page_reads.load(Relaxed) - before
    };
    // The first passes may meet the new ctime and the new link count.
    read_all().await;
    read_all().await;
    assert_eq!(read_all().await, 0, "m1 does not keep the pages of a file that has lost its name");
    if how == "renames" {
        let moved = changer.kernel.open(OTHER, libc::O_RDWR).await.expect("open");
        play.write(changer, &moved, 0).await;
        changer.kernel.close(moved).await.expect("close");
        let data = kernel.read_mapping(&file, 0..1).await.expect("read");
        assert_eq!(data, play.latest()[..1], "m1 keeps outdated pages of a renamed file");
    }
}

impl Play {
    /// Starts mounts of an origin that has the file. The first one can write.
    async fn start(is_nas: bool, config: impl Fn() -> Config) -> Play {
        let mut mounts = Vec::from_iter((0..rand::random_range(2..=3)).map(|_| (config(), rand::random_bool(0.6))));
        mounts[0].0.read_write = true;
        let play = Play { world: World::empty(is_nas, mounts), contents: RefCell::default() };
        let data = play.new_bytes(FILE_BYTES_MAX);
        play.world.store.lock().put(&key_of(FILE), data.clone(), Default::default()).expect("a file");
        play.contents.borrow_mut().push(Content { data: data.to_vec(), ended: moment() });
        play.world.leader.lock().passes_hints = true;
        play.world.start().await;
        play
    }

    /// Returns up to `most` equal bytes that no earlier write had.
    fn new_bytes(&self, most: u64) -> Bytes {
        vec![1 + self.world.next_number() as u8; rand::random_range(1..=most) as usize].into()
    }

    fn latest(&self) -> Vec<u8> {
        self.contents.borrow().last().expect("a content").data.clone()
    }

    fn size(&self) -> u64 {
        self.latest().len() as u64
    }

    /// Runs a `call` that gives the file this `data`.
    async fn record(&self, data: Vec<u8>, call: impl Future<Output = efc_common::Result<()>>) {
        self.contents.borrow_mut().push(Content { data, ended: Duration::MAX });
        call.await.expect("a change");
        self.contents.borrow_mut().last_mut().expect("a content").ended = moment();
    }

    async fn write(&self, mount: &ModelMount, file: &Descriptor, offset: u64) {
        let bytes = self.new_bytes(one_of(&[4, 3 * PAGE]));
        let range = offset as usize..offset as usize + bytes.len();
        event!("m{} writes {} to {range:?}", mount.number, bytes[0]);
        let mut data = self.latest();
        data.resize(data.len().max(range.end), 0);
        data[range].copy_from_slice(&bytes);
        self.record(data, mount.kernel.pwrite(file, offset, bytes)).await;
    }

    async fn change(&self, mount: &ModelMount) {
        let file = mount.kernel.open(FILE, one_of(&[libc::O_RDWR, libc::O_WRONLY])).await.expect("open");
        let somewhere = rand::random_range(0..=self.size());
        match rand::random_range(0..4) {
            0 => self.write(mount, &file, somewhere).await,
            1 => self.write(mount, &file, self.size()).await,
            _ if self.size() < PAGE => self.write(mount, &file, self.size()).await,
            _ => {
                event!("m{} truncates the file to {somewhere}", mount.number);
                let data = self.latest()[..somewhere as usize].to_vec();
                self.record(data, mount.kernel.resize(&file, somewhere)).await;
            }
        }
        mount.kernel.close(file).await.expect("close");
    }

    /// Reads `range`, and checks each byte and the length against what the file has held meanwhile.
    /// A mount without leases may also show what it has held before.
    async fn read(&self, mount: &ModelMount, file: &Descriptor, range: Range<u64>) -> u64 {
        let number = mount.number;
        let is_strict = matches!(mount.config.consistency, Consistency::Strict(_));
        let begun = moment();
        event!("m{number} reads {range:?}");
        let read = mount.kernel.pread(file, range.clone()).await;
        let data = read.unwrap_or_else(|e| panic!("m{number} cannot read {range:?}: {e}"));
        event!("m{number} has read {range:?}: {data:?}");

        let contents = self.contents.borrow();
        let oldest = contents.iter().rposition(|content| is_strict && content.ended < begun).unwrap_or(0);
        let allowed = &contents[oldest..];
        for (offset, byte) in (range.start as usize..).zip(&data) {
            if *byte == UNAVOIDABLE_ZERO {
                event!("m{number} reads an unavoidable zero");
                break;
            }
            assert_ne!(*byte, 0, "m{number} reads a zero at {offset}");
            let is_known = allowed.iter().any(|content| content.data.get(offset) == Some(byte));
            assert!(is_known, "m{number} reads the outdated byte {byte} at {offset}: {allowed:?}");
        }
        let end = range.start + data.len() as u64;
        let may_end = end == range.end || allowed.iter().any(|content| content.data.len() as u64 <= end);
        assert!(may_end, "m{number} finds the file's end at {end}: {allowed:?}");
        end
    }

    async fn keep_reading(&self, mount: &ModelMount) {
        while !self.world.is_over.get() {
            pause(&[0, 100, 2_000]).await;
            let file = mount.kernel.open(FILE, libc::O_RDONLY).await.expect("open");
            for _ in 0..one_of(&[1, 3, 20]) {
                pause(&[0, 10, 500]).await;
                match rand::random_range(0..8) {
                    0 => drop(mount.kernel.fstat(&file).await.expect("fstat")),
                    1 => mount.kernel.reclaim_pages(&file),
                    _ => {
                        let start = rand::random_range(0..=one_of(&[0, self.size(), FILE_BYTES_MAX]));
                        self.read(mount, &file, start..start + one_of(&[1, PAGE, FILE_BYTES_MAX])).await;
                    }
                }
            }
            mount.kernel.close(file).await.expect("close");
        }
    }

    async fn follow(&self, mount: &ModelMount, mut file: Descriptor, mut printed: u64, reopens: bool) {
        let ModelMount { number, kernel, .. } = mount;
        while !self.world.is_over.get() || printed < self.size() {
            pause(&[5, 100]).await;
            if reopens {
                kernel.close(file).await.expect("close");
                file = kernel.open(FILE, libc::O_RDONLY).await.expect("open");
            }
            printed = self.read(mount, &file, printed..printed + FILE_BYTES_MAX).await;
            let size = kernel.fstat(&file).await.expect("fstat").size;
            assert!(size >= printed, "m{number} sees a log shrink from {printed} to {size}");
        }
        event!("m{number} has followed the log");
    }
}
