//! Programs that load whole files while two mounts and an outside program save them.
//!
//! The other mounts only look. The first of them is read-only and has no options, so it is owed all
//! that a strict mount is. `loads.rs` judges what the programs get.

use super::{ModelMount, RUN_TIMEOUT, World, any_config, key_of};
use crate::chance::{event, moment, one_of, pause};
use crate::history::Contents;
use crate::kernel::{Descriptor, PAGE, Place, UNAVOIDABLE_ZERO};
use crate::loads::{Load, Seen};
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_common::node::FileKind;
use efc_common::policy::Consistency;
use efc_common::{Kind, Result};
use efc_vfs::Config;
use futures::future::{join, join_all, join3};
use std::cell::Cell;
use tokio::time::timeout;

const WRITERS: usize = 2;
/// The folder that has the files goes by one of these names.
const FOLDERS: [&str; 2] = ["p", "q"];
const NAMES: [&str; 2] = ["a", "b"];
const TEMPORARY: &str = "new";
const MODE: u32 = 0o644;
const WRITE_BYTES_MAX: u64 = 5 * PAGE;
const CHANGES: usize = 8;

struct Play {
    world: World,
    folder: Cell<&'static str>,
    names: &'static [&'static str],
    /// Counts the starts and the ends of changes in place, so it is odd during one.
    edits: Cell<u64>,
}

pub(crate) async fn run() {
    let play = Play::start().await;
    let mounts = &play.world.mounts;
    // A mount that keeps reading takes new leases at once, which hides what its old ones have left.
    let readers = mounts[one_of(&[0, WRITERS])..].iter().flat_map(|mount| vec![mount; one_of(&[0, 1, 1, 2])]);
    let loads = join_all(readers.map(|mount| play.keep_loading(mount)));
    let is_calm = rand::random_bool(0.3);
    let unlucky = mounts[WRITERS..].iter().filter(|_| !is_calm);
    let mishaps = join_all(unlucky.map(|mount| play.world.play_mishaps(mount)));
    timeout(RUN_TIMEOUT, join3(play.keep_changing(), loads, mishaps)).await.expect("a call has hung");
}

/// The set-up, and the changes.
impl Play {
    async fn start() -> Play {
        let writer = || Config { protects_open_files: true, ..any_config(true, true) };
        let Config { memory_bytes, staging_dir, .. } = writer();
        let plain = Config { memory_bytes, staging_dir, protects_open_files: true, ..Config::default() };
        let mut configs = vec![writer(), writer(), plain.following_cluster()];
        if rand::random() {
            configs.push(any_config(rand::random_bool(0.3), rand::random()));
        }
        let mounts = configs.into_iter().map(|config| (config, rand::random_bool(0.7)));
        let world = World::empty(rand::random_bool(0.4), mounts.collect());
        // The oracle must not learn from the default what the default promises.
        let ttl = world.mounts[WRITERS].config.consistency.ttl();
        world.history.borrow_mut().mounts[WRITERS].config.consistency = Consistency::Strict(ttl);
        world.leader.lock().passes_hints = true;
        world.store.lock().put(&key_of((FOLDERS[0], "")), Bytes::new(), Metadata::default()).expect("a folder");
        let play = Play { world, folder: FOLDERS[0].into(), names: one_of(&[&NAMES[..1], &NAMES]), edits: 0.into() };
        for name in play.names {
            play.store_outside((FOLDERS[0], name), play.new_file(play.new_bytes()));
            let mut history = play.world.history.borrow_mut();
            history.begin((FOLDERS[1], name), None, None);
            history.finish((FOLDERS[1], name), true);
        }
        play.world.start().await;
        play
    }

    fn any_place(&self) -> Place {
        (self.folder.get(), one_of(self.names))
    }

    fn latest(&self, at: Place) -> Contents {
        self.world.history.borrow().latest(at).expect("a file")
    }

    /// Returns equal bytes that no earlier write had. They are neither zeros nor text.
    fn new_bytes(&self) -> Bytes {
        vec![128 + self.world.next_number() as u8; rand::random_range(1..=WRITE_BYTES_MAX) as usize].into()
    }

    fn new_file(&self, data: Bytes) -> Contents {
        Contents { file: self.world.next_number(), kind: FileKind::File, data, mode: MODE }
    }

    /// Returns the data of the next version. It may differ from `old` in one byte only, or begin
    /// with it.
    fn next_version(&self, old: &Bytes) -> Bytes {
        let new = self.new_bytes();
        let mut corrected = old.to_vec();
        if let Some(byte) = corrected.get_mut(rand::random_range(0..=old.len())) {
            *byte = new[0];
        }
        match rand::random_range(0..4) {
            0 => corrected.into(),
            1 => [&corrected[..], &new].concat().into(),
            _ => new,
        }
    }

    async fn keep_changing(&self) {
        let outside_share = one_of(&[0.0, 0.0, 0.3]);
        let moving_share = one_of(&[0.1, 0.4]);
        let pace = one_of(&[100, 1_000, 10_000]);
        for _ in 0..CHANGES {
            pause(&[0, pace]).await;
            let at = self.any_place();
            let moves = rand::random_bool(moving_share);
            if rand::random_bool(outside_share) {
                self.change_outside(at);
            } else {
                self.change(&self.world.mounts[rand::random_range(0..WRITERS)], at, moves).await;
            }
            let at = (self.folder.get(), at.1);
            let lookers = self.world.mounts[if moves { WRITERS } else { 0 }..].iter();
            join_all(lookers.filter(|_| rand::random_bool(0.7)).map(|mount| self.load(mount, at))).await;
        }
        self.world.is_over.set(true);
    }

    fn change_outside(&self, at: Place) {
        let old = self.latest(at);
        let data = self.next_version(&old.data);
        if self.world.store.lock().is_nas && rand::random() {
            self.edits.update(|count| count + 2);
            self.store_outside(at, Contents { data, ..old });
        } else {
            self.store_outside(at, self.new_file(data));
        }
    }

    fn store_outside(&self, at: Place, new: Contents) {
        event!("outside: {at:?} becomes {new:?}");
        let mut history = self.world.history.borrow_mut();
        let mut store = self.world.store.lock();
        if history.latest(at).is_some_and(|old| old.file == new.file) {
            let number = store.keys[&key_of(at)];
            store.change(number, |file| file.data = new.data.clone());
        } else {
            let metadata = Metadata { mode: Some(libc::S_IFREG | MODE), ..Metadata::default() };
            store.put(&key_of(at), new.data.clone(), metadata).expect("a file");
        }
        history.begin(at, Some(new), None);
        history.finish(at, true);
    }

    /// Makes a change through a mount, which first has to hear of those from outside.
    async fn change(&self, mount: &ModelMount, at: Place, moves: bool) {
        let world = &self.world;
        for at in self.names.iter().map(|name| (at.0, *name)) {
            if !world.history.borrow().allowed(at, mount.number, moment()).is_settled() {
                world.refresh(mount, at).await;
            }
            if world.has_outdated_object(mount, at) {
                return;
            }
        }
        let changed = match rand::random_range(0..5) {
            _ if moves => self.rename_folder(mount).await,
            0 | 1 => self.replace(mount, at).await,
            _ => self.edit(mount, at).await,
        };
        changed.unwrap_or_else(|e| panic!("m{} cannot change {at:?}: {e}", mount.number));
        world.await_write_back(mount).await;
        for name in self.names {
            FOLDERS.into_iter().for_each(|folder| world.confirm_stored((folder, name)));
        }
    }

    async fn rename_folder(&self, mount: &ModelMount) -> Result<()> {
        let from = self.folder.get();
        let to = FOLDERS[usize::from(from == FOLDERS[0])];
        let moves =
            self.names.iter().map(|name| [((from, *name), None), ((to, name), Some(self.latest((from, name))))]);
        event!("m{} renames the folder {from}", mount.number);
        self.world.step(mount, &Vec::from_iter(moves.flatten()), mount.kernel.rename(("", from), ("", to))).await?;
        self.folder.set(to);
        Ok(())
    }

    /// Saves a file under another name, and renames it.
    async fn replace(&self, mount: &ModelMount, at: Place) -> Result<()> {
        let kernel = &mount.kernel;
        let new = self.new_file(self.next_version(&self.latest(at).data));
        let file = kernel.create((at.0, TEMPORARY), MODE).await?;
        kernel.pwrite(&file, 0, new.data.clone()).await?;
        kernel.close(file).await?;
        event!("m{} replaces {at:?}", mount.number);
        self.world.step(mount, &[(at, Some(new))], kernel.rename((at.0, TEMPORARY), at)).await
    }

    /// Appends to a file. It may first empty it, as `open("wb")` does, or shorten it.
    async fn edit(&self, mount: &ModelMount, at: Place) -> Result<()> {
        let kernel = &mount.kernel;
        let old = self.latest(at);
        let state = |data| [(at, Some(Contents { data, ..old.clone() }))];
        let file = kernel.open(at, one_of(&[libc::O_WRONLY, libc::O_RDWR])).await?;
        self.edits.update(|count| count + 1);
        let kept = old.data.slice(..one_of(&[0, 0, old.data.len() / 2, old.data.len()]));
        if kept != old.data {
            event!("m{} shortens {at:?}", mount.number);
            let shortened = state(kept.clone());
            let shorten = self.world.step(mount, &shortened, kernel.resize(&file, kept.len() as u64));
            join(shorten, self.load_beside(mount, at)).await.0?;
            pause(&[0, 0, 100]).await;
        }
        let more = self.new_bytes();
        // A buffered write is sent page by page, so each page's end is a size that the file has.
        let mut data = kept.to_vec();
        let mut states = Vec::new();
        for (count, byte) in (1..).zip(&more) {
            data.push(*byte);
            if count == more.len() || (data.len() as u64).is_multiple_of(PAGE) {
                states.extend(state(data.clone().into()));
            }
        }
        self.world.step(mount, &states, kernel.pwrite(&file, kept.len() as u64, more)).await?;
        pause(&[0, 0, 500]).await;
        kernel.close(file).await?;
        self.world.await_write_back(mount).await;
        self.edits.update(|count| count + 1);
        Ok(())
    }
}

/// The programs that read.
impl Play {
    async fn keep_loading(&self, mount: &ModelMount) {
        let pace = one_of(&[100, 1_000, 5_000]);
        while !self.world.is_over.get() {
            pause(&[10, pace]).await;
            let at = self.any_place();
            // The main test judges names and attributes. Here they only fill the caches.
            match rand::random_range(0..8) {
                0 => drop(mount.kernel.list(at.0).await),
                1 => drop(mount.kernel.stat(at).await),
                2 => mount.kernel.shrink(),
                _ => self.load(mount, at).await,
            }
        }
    }

    /// May begin a load on the mount that is changing the file, with no page in its cache.
    async fn load_beside(&self, mount: &ModelMount, at: Place) {
        if rand::random() {
            let file = mount.kernel.open(at, libc::O_RDONLY).await.expect("open");
            mount.kernel.reclaim_pages(&file);
            mount.kernel.close(file).await.expect("close");
            self.load(mount, at).await;
        }
    }

    async fn load(&self, mount: &ModelMount, at: Place) {
        let who = format!("m{} loads {at:?}", mount.number);
        let edits = self.edits.get();
        let mut load = Load::begin(&self.world.history, mount.number, at);
        event!("{who}");
        let outcome = match mount.kernel.open(at, libc::O_RDONLY).await {
            Ok(file) => {
                let outcome = read_all(mount, &file, &mut load).await;
                mount.kernel.close(file).await.expect("close");
                outcome
            }
            Err(e) => Err(e),
        };
        event!("{who}, and has got {load}: {outcome:?}");
        if let Err(e) = outcome {
            let is_loss = matches!(e.kind(), Kind::Stale | Kind::NotFound);
            assert!(is_loss && load.may_fail(), "{who} and fails without a reason, after {load}: {e}");
        }
        let was_edited = edits % 2 == 1 || edits != self.edits.get();
        if let Err(fault) = load.judge(was_edited) {
            panic!("{who} and gets {fault}: {load}, of {}", load.describe_versions());
        }
    }
}

/// Reads a file as `cat`, `numpy.fromfile` or a mapping does. The last two trust a size.
async fn read_all(mount: &ModelMount, file: &Descriptor, load: &mut Load<'_>) -> Result<()> {
    let kernel = &mount.kernel;
    let style = one_of(&["cat", "fromfile", "mapping"]);
    let size = match style {
        "fromfile" => Some(kernel.seek_end(file).await?),
        "mapping" => Some(kernel.fstat(file).await?.size),
        _ => None,
    };
    if let Some(size) = size {
        load.note_cached(Seen::Size(size));
    }
    let step = one_of(&[PAGE, 2 * PAGE, 16 * PAGE]);
    let mut offset = 0;
    while offset < size.unwrap_or(u64::MAX) {
        pause(&[0, 0, 0, 20, 1_000]).await;
        if rand::random_bool(0.1) {
            kernel.reclaim_pages(file);
        }
        let range = offset..size.unwrap_or(u64::MAX).min(offset + step);
        let begun = moment();
        let data = match style {
            "mapping" => kernel.read_mapping(file, range.clone()).await?,
            _ => kernel.pread(file, range.clone()).await?,
        };
        if data.contains(&UNAVOIDABLE_ZERO) {
            event!("m{} reads an unavoidable zero", mount.number);
            break;
        }
        let end = offset + data.len() as u64;
        load.note(begun, Seen::Bytes(offset, data));
        if end < range.end {
            match style {
                "mapping" => load.note_cached(Seen::End(end)),
                _ => load.note(begun, Seen::End(end)),
            }
            break;
        }
        offset = end;
    }
    Ok(())
}
