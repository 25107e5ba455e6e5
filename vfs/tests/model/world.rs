//! Sets up a run, and plays its applications, its operator and its mishaps.

mod apps;
pub(crate) mod drafts;
mod folder;
mod lost_session;
pub(crate) mod pages;
pub(crate) mod removals;
mod rivals;
mod scripts;
pub(crate) mod versions;

use crate::chance::{event, finish_blocking_tasks, moment, one_of, pause};
use crate::history::{Contents, History, Observer};
use crate::kernel::{Kernel, Notifier, Place};
use crate::masters::{LEASE, Leader, LeaderLink};
use crate::process::{ModelKeeper, ModelProcess};
use crate::store::{Store, StoreLink, TOP, key_in};
use bytes::Bytes;
use efc_backend::Backend;
use efc_backend::objects::Metadata;
use efc_client::lease::SessionIdentity;
use efc_common::node::FileKind::{self, Directory, File, Symlink};
use efc_common::policy::Consistency;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::task::TaskGroup;
use efc_vfs::{Cluster, Config, Failover, Origin, Vfs};
use futures::future::{join, join_all};
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Few paths make for many races.
const PLACES: [Place; 5] = [("d", "a"), ("d", "b"), ("", "a"), ("d", "c"), ("d", "e")];
/// Links have few targets, so that the same object comes back.
const TARGETS: [&str; 4] = ["blue", "gray", "green", "yellow"];
const APPS_PER_MOUNT: usize = 3;
const CALLS_PER_APP: usize = 20;
/// A run that takes this long on the paused clock has hung.
const RUN_TIMEOUT: Duration = Duration::from_secs(900);
/// Two rounds of a bucket's recovery.
const SWEEP_TIME: Duration = Duration::from_secs(130);

struct ModelMount {
    number: usize,
    config: Config,
    kernel: Arc<Kernel>,
    is_cut: Arc<AtomicBool>,
    /// Held during a mishap, so that they do not overlap.
    mishap: tokio::sync::Mutex<()>,
}

struct World {
    store: Arc<Mutex<Store>>,
    leader: Arc<Mutex<Leader>>,
    mounts: Vec<ModelMount>,
    /// The paths that this run uses. Whoever changes one holds its lock.
    places: BTreeMap<Place, tokio::sync::Mutex<()>>,
    /// The kinds that a new entry may have.
    kinds: &'static [FileKind],
    history: RefCell<History>,
    /// Makes each file and each write unique.
    counter: Cell<u64>,
    is_over: Cell<bool>,
}

fn key_of((dir, name): Place) -> Bytes {
    format!("{TOP}{dir}{}{name}", if dir.is_empty() { "" } else { "/" }).into()
}

/// Returns the keys of a path as a file or link, and as a directory.
fn keys_of(at: Place) -> [Bytes; 2] {
    [key_of(at), key_in(&key_of(at), b"/")]
}

fn type_bits(kind: FileKind) -> u32 {
    match kind {
        Directory => libc::S_IFDIR,
        Symlink => libc::S_IFLNK,
        _ => libc::S_IFREG,
    }
}

fn any_mode() -> u32 {
    0o600 | rand::random_range(0..0o100)
}

fn any_config(read_write: bool, is_strict: bool) -> Config {
    let ttl = Duration::from_secs(one_of(&[2, 10, 60]));
    Config {
        consistency: if is_strict { Consistency::Strict(ttl) } else { Consistency::Ttl(ttl) },
        read_write,
        writeback: read_write && rand::random_bool(0.25),
        protects_open_files: rand::random(),
        memory_bytes: 256 << 20,
        staging_dir: "/nonexistent".into(),
        ..Config::default()
    }
}

pub(crate) async fn run() {
    let world = World::new();
    world.start().await;
    let apps = async {
        join_all(world.mounts.iter().flat_map(|mount| [mount; APPS_PER_MOUNT]).map(|mount| world.play_app(mount)))
            .await;
        if rand::random() {
            world.play_folder().await;
        }
        world.play_rivals().await;
        world.is_over.set(true);
    };
    let mishaps = join_all(world.mounts.iter().map(|mount| world.play_mishaps(mount)));
    let all = async {
        join(apps, join(world.play_outsider(), mishaps)).await;
        world.finish().await;
    };
    timeout(RUN_TIMEOUT, all).await.expect("a call has hung");
}

impl World {
    fn new() -> World {
        let strict_share = one_of(&[0.0, 0.6, 1.0, 1.0]);
        let config = |number| any_config(number == 0 || rand::random_bool(0.6), rand::random_bool(strict_share));
        let mounts = (0..rand::random_range(2..=3)).map(|number| (config(number), rand::random_bool(0.8)));
        let world = World::empty(rand::random_bool(0.35), mounts.collect());
        world.places.keys().for_each(|at| world.change_outside(*at));
        world
    }

    /// Returns a world without files. Each of the `mounts` says whether its kernel is recent.
    fn empty(is_nas: bool, mounts: Vec<(Config, bool)>) -> World {
        let store = Store { is_nas, ..Store::default() };
        let mount = |(number, (config, is_recent))| {
            let Config { consistency, read_write, writeback, .. } = &config;
            event!("m{number}: {consistency:?}, rw {read_write}, writeback {writeback}, new kernel {is_recent}");
            let (is_cut, mishap) = Default::default();
            ModelMount { number, config, kernel: Kernel::new(number, is_recent), is_cut, mishap }
        };
        let world = World {
            store: Arc::new(Mutex::new(store)),
            leader: Leader::start(),
            mounts: mounts.into_iter().enumerate().map(mount).collect(),
            places: PLACES[..rand::random_range(2..=PLACES.len())].iter().map(|at| (*at, Default::default())).collect(),
            kinds: one_of(&[&[File][..], &[File], &[File, Symlink, Symlink], &[File, Symlink, Directory]]),
            history: RefCell::default(),
            counter: Cell::new(0),
            is_over: Cell::new(false),
        };
        let observer = |m: &ModelMount| Observer {
            config: m.config.clone(),
            refreshes: Vec::new(),
            cut_off_until: Duration::ZERO,
            resumes_until: Duration::ZERO,
        };
        world.history.borrow_mut().mounts = world.mounts.iter().map(observer).collect();
        for dir in ["", "d"] {
            world.store.lock().put(&key_of((dir, "")), Bytes::new(), Metadata::default()).expect("a directory");
        }
        world
    }

    async fn start(&self) {
        // The first states are the only ones from the instant zero.
        sleep(Duration::from_millis(1)).await;
        join_all(self.mounts.iter().map(|mount| self.start_process(mount, ModelKeeper::default()))).await;
    }

    fn any_place(&self) -> Place {
        one_of(&Vec::from_iter(self.places.keys().copied()))
    }

    fn any_writer(&self) -> &ModelMount {
        one_of(&Vec::from_iter(self.mounts.iter().filter(|mount| mount.config.read_write)))
    }

    /// Adds a directory with one file to the origin, and tells all mounts.
    async fn add_directory(&self, dir: &'static str, (name, data): (&'static str, Bytes)) {
        for (name, data) in [("", Bytes::new()), (name, data)] {
            self.store.lock().put(&key_of((dir, name)), data, Metadata::default()).expect("an entry");
        }
        join_all(self.mounts.iter().map(|mount| self.refresh(mount, ("", dir)))).await;
    }

    /// Returns the key and the content of each file that the origin has in these directories.
    fn stored_files(&self, dirs: &[&'static str]) -> Vec<(Bytes, Bytes)> {
        let store = self.store.lock();
        let is_wanted =
            |key: &Bytes| !key.ends_with(b"/") && dirs.iter().any(|dir| key.starts_with(&key_of((dir, ""))));
        let wanted = store.keys.iter().filter(|(key, _)| is_wanted(key));
        wanted.map(|(key, number)| (key.clone(), store.files[*number].data.clone())).collect()
    }

    fn next_number(&self) -> u64 {
        self.counter.replace(self.counter.get() + 1)
    }

    /// Returns bytes that no other write has, of a random length.
    fn new_data(&self) -> Bytes {
        format!("{}{};", self.next_number(), "-".repeat(rand::random_range(0..8))).into()
    }

    /// Returns a new entry of any kind. If it is a file, it has `data`.
    fn new_entry(&self, data: Bytes) -> Contents {
        let (file, kind) = (self.next_number(), one_of(self.kinds));
        match kind {
            Directory => Contents { file, kind, data: Bytes::new(), mode: 0o755 },
            Symlink => Contents { file, kind, data: one_of(&TARGETS).into(), mode: 0o777 },
            _ => Contents { file, kind, data, mode: any_mode() },
        }
    }

    async fn start_process(&self, mount: &ModelMount, keeper: ModelKeeper) {
        let (tasks, keeper, is_erratic) = (TaskGroup::new(), Arc::new(keeper), Arc::new(AtomicBool::new(false)));
        let link = Arc::new(StoreLink {
            mount: mount.number,
            store: self.store.clone(),
            process: tasks.clone(),
            is_erratic: is_erratic.clone(),
            is_in_doubt: false,
        });
        let is_nas = self.store.lock().is_nas;
        let url = if is_nas { "nfs://nas/m" } else { "s3://bucket/m" };
        let origin = Origin {
            spec: SourceSpec::parse(url, BTreeMap::new(), SecretRef::Env).expect("a source"),
            root: link.root().await.expect("the root"),
            backend: link.clone(),
            tree: is_nas.then(|| link.clone() as _),
            objects: (!is_nas).then(|| link.clone() as _),
        };
        let (leader, is_cut) = (self.leader.clone(), mount.is_cut.clone());
        let masters = LeaderLink { mount: mount.number, leader, process: tasks.clone(), is_cut }.client();
        let identity = SessionIdentity { client: format!("m{}", mount.number), dataset: url.into() };
        let cluster = Cluster { masters: Some((masters, identity)), ..Cluster::empty(&origin) };
        let notifier = Arc::new(Notifier { kernel: mount.kernel.clone(), process: tasks.clone() });
        let failover = Failover { inherited: keeper.inherited(), keeper: keeper.clone() };
        let vfs = Vfs::new(&mount.config, origin, cluster, notifier, Some(failover), &tasks).await.expect("start");
        vfs.begin();
        finish_blocking_tasks();
        // A takeover must be quick, because nothing invalidates the kernel's caches if the leases
        // expire meanwhile.
        is_erratic.store(true, Relaxed);
        mount.kernel.process.send_replace(Some(ModelProcess { vfs, tasks, keeper }));
    }

    async fn take_over(&self, mount: &ModelMount) {
        event!("m{} dies", mount.number);
        let keeper = mount.kernel.process.send_replace(None).expect("a process").kill();
        pause(&[1, 50, 500]).await;
        self.start_process(mount, keeper).await;
        // A known gap: until it has a session, it misses the names that others have not flushed.
        self.history.borrow_mut().mounts[mount.number].resumes_until = moment() + Duration::from_millis(100);
        event!("a successor takes over m{}", mount.number);
    }

    async fn cut_off(&self, mount: &ModelMount, millis: Range<u64>) {
        let time = Duration::from_millis(rand::random_range(millis));
        event!("m{} loses the masters for {time:?}", mount.number);
        self.history.borrow_mut().mounts[mount.number].cut_off_until = moment() + time + LEASE;
        mount.is_cut.store(true, Relaxed);
        sleep(time).await;
        mount.is_cut.store(false, Relaxed);
        sleep(LEASE / 2).await;
    }

    async fn play_mishaps(&self, mount: &ModelMount) {
        let kinds = one_of(&[10, 10, 6, 4]);
        loop {
            pause(&[500, 3_000, 10_000]).await;
            let _only_one = mount.mishap.lock().await;
            match rand::random_range(0..kinds) {
                _ if self.is_over.get() => return,
                0..2 => mount.kernel.shrink(),
                2..4 => self.refresh(mount, self.any_place()).await,
                4..8 => self.take_over(mount).await,
                8 => self.cut_off(mount, 0..one_of(&[3_000, 15_000, 15_000])).await,
                _ => {
                    event!("the group elects a new leader");
                    self.leader.lock().replace();
                }
            }
        }
    }

    /// Runs `efc refresh` on a path, or on a directory above it.
    async fn refresh(&self, mount: &ModelMount, at: Place) {
        let at = one_of(&[at, at, (at.0, ""), ("", "")]);
        loop {
            let (process, begun, key) = (mount.kernel.serving().await, moment(), key_of(at));
            event!("m{} refreshes {at:?}", mount.number);
            tokio::select! {
                biased;
                () = process.tasks.stopped() => {}
                done = process.vfs.forget_below(&key[TOP.len()..]) => {
                    event!("m{} has refreshed {at:?}: {done:?}", mount.number);
                    if done.is_ok() {
                        return self.history.borrow_mut().mounts[mount.number].refreshes.push((at, begun, moment()));
                    }
                }
            }
        }
    }

    /// Changes the origin as a program would that knows nothing of EFC.
    fn change_outside(&self, at: Place) {
        let (mut store, keys, old) = (self.store.lock(), keys_of(at), self.history.borrow().latest(at));
        let new = match (old.filter(|old| old.kind == File), rand::random_range(0..5)) {
            (Some(old), 0..2) => Some(Contents { mode: any_mode(), ..old }),
            (Some(old), 2) if store.is_nas => Some(Contents { data: self.new_data(), ..old }),
            (_, 3) => None,
            _ => Some(self.new_entry(self.new_data())),
        };
        event!("outside: {at:?} becomes {new:?}");
        let mut history = self.history.borrow_mut();
        if history.latest(at).map(|old| old.file) != new.as_ref().map(|new| new.file) {
            store.keys.retain(|key, _| !keys.contains(key));
        }
        if let Some(new) = &new {
            let (key, mode) = (&keys[usize::from(new.kind == Directory)], type_bits(new.kind) | new.mode);
            if !store.keys.contains_key(key) {
                store.put(key, Bytes::new(), Metadata::default()).expect("an entry");
            }
            let number = store.keys[key];
            store.change(number, |f| (f.data, f.metadata.mode) = (new.data.clone(), Some(mode)));
        }
        history.begin(at, new, None);
        history.finish(at, true);
    }

    async fn play_outsider(&self) {
        let pace = one_of(&[500, 2_000, 20_000]);
        while !self.is_over.get() {
            pause(&[pace]).await;
            let at = self.any_place();
            let lock = self.places[&at].lock().await;
            if !self.history.borrow().unknown.contains(&at) {
                self.change_outside(at);
            }
            drop(lock);
            join_all(self.mounts.iter().filter(|_| rand::random()).map(|mount| self.refresh(mount, at))).await;
        }
    }

    /// Returns whether the origin has the latest state of a path.
    fn is_stored(&self, at: Place) -> bool {
        let (store, latest) = (self.store.lock(), self.history.borrow().latest(at));
        let stored = keys_of(at).into_iter().zip([libc::S_IFREG, libc::S_IFDIR]).filter_map(|(key, bits)| {
            let file = store.file(&key).ok()?;
            let mode = file.metadata.mode.unwrap_or(0o644);
            Some((file.data.clone(), if mode & libc::S_IFMT == 0 { bits | mode } else { mode }))
        });
        stored.eq(latest.map(|contents| (contents.data, type_bits(contents.kind) | contents.mode)))
    }

    /// Unmounts, and checks that the origin has all changes and nothing else.
    async fn finish(&self) {
        sleep(LEASE / 2).await;
        // A process can die with a temporary object, which a successor removes once it is old.
        if self.store.lock().keys.keys().any(|key| key.starts_with(&key_of((".efc", "probe-")))) {
            sleep(SWEEP_TIME).await;
        }
        let unknown = self.history.borrow().unknown.clone();
        for mount in &self.mounts {
            let flushed = mount.kernel.serving().await.vfs.shut_down().await;
            assert!(flushed.is_ok() || !unknown.is_empty(), "m{}: {flushed:?}", mount.number);
        }
        for at in self.places.keys().filter(|at| !unknown.contains(at)) {
            assert!(self.is_stored(*at), "the origin has lost the last change to {at:?}");
        }
        let is_expected = |key: &Bytes| {
            let is_checked = self.stored_files(&["p", "q", "r"]).iter().any(|(other, _)| other == key);
            is_checked || key.ends_with(b"/") || self.places.keys().any(|at| key_of(*at) == key)
        };
        let mut strays = Vec::from_iter(self.store.lock().keys.keys().cloned());
        strays.retain(|key| !is_expected(key));
        assert!(strays.is_empty() || !unknown.is_empty(), "the origin has {strays:?}");
    }
}
