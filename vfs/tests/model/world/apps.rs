//! The applications, which check every answer against the history.

use super::{CALLS_PER_APP, ModelMount, World, any_mode, type_bits};
use crate::chance::{event, moment, one_of, pause};
use crate::history::{Allowed, Contents};
use crate::kernel::{Descriptor, Place};
use bytes::Bytes;
use efc_backend::tree::NewKind;
use efc_common::node::FileKind::{Directory, File, Symlink};
use efc_common::{Error, Kind, Result};
use std::fmt::Debug;
use std::time::Duration;
use tokio::time::sleep;

/// How long write-back may take to store a closed file.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(120);

impl World {
    pub(super) async fn play_app(&self, mount: &ModelMount) {
        let pace = one_of(&[100, 1_000, 3_000]);
        for _ in 0..CALLS_PER_APP {
            pause(&[0, 10, pace]).await;
            let at = self.any_place();
            match rand::random_range(0..if mount.config.read_write { 10 } else { 7 }) {
                0 | 5 if self.kinds.contains(&Symlink) => self.readlink(mount, at).await,
                0..3 => self.stat(mount, at).await,
                3..5 => self.list(mount, at.0).await,
                5..7 => self.read_twice(mount, at).await,
                _ => self.change(mount, at).await,
            }
        }
    }

    /// Checks the outcome of a call that began at `begun`. An error needs a change to explain it.
    fn check<T: Debug>(
        &self,
        (mount, call, at): (&ModelMount, &str, Place),
        begun: Duration,
        outcome: &Result<T>,
        is_allowed: impl Fn(&T, &Allowed) -> bool,
    ) {
        let wanted = if call == "readlink" { Symlink } else { File };
        let (history, call) = (self.history.borrow(), format!("m{} {call} {at:?}", mount.number));
        let allowed = history.allowed(at, mount.number, begun);
        event!("{call} since {}: {outcome:?}", begun.as_millis());
        let is_fine = match outcome {
            Ok(seen) => is_allowed(seen, &allowed),
            Err(e) if e.is(Kind::NotFound) => allowed.may_be_absent || allowed.may_be_replaced,
            Err(e) if e.is(Kind::Invalid) => {
                allowed.any(|c| c.kind != wanted) || wanted != File && allowed.may_be_replaced
            }
            Err(e) => e.is(Kind::Stale) && allowed.states.len() > 1,
        };
        let is_unknown = history.unknown.contains(&at);
        assert!(is_fine || is_unknown, "{call} from {begun:?} to {:?} got {outcome:?}, not {allowed:?}", moment());
    }

    async fn stat(&self, mount: &ModelMount, at: Place) {
        let begun = moment();
        let seen = mount.kernel.stat(at).await.and_then(|attr| match attr.nlink {
            0 => Err(Error::new(Kind::NotFound, "the file has just been removed")),
            _ => Ok((attr.size, attr.mode)),
        });
        self.check((mount, "stat", at), begun, &seen, |(size, mode), allowed| {
            let has_size = mode & libc::S_IFMT == libc::S_IFDIR || allowed.any(|c| c.data.len() as u64 == *size);
            has_size && allowed.any(|c| type_bits(c.kind) | c.mode == *mode)
        });
    }

    async fn readlink(&self, mount: &ModelMount, at: Place) {
        let begun = moment();
        let target = mount.kernel.readlink(at).await;
        self.check((mount, "readlink", at), begun, &target, |target, allowed| {
            allowed.any(|c| c.kind == Symlink && c.data == target)
        });
    }

    async fn list(&self, mount: &ModelMount, dir: &'static str) {
        let begun = moment();
        let names = mount.kernel.list(dir).await.expect("list");
        for at in self.places.keys().filter(|at| at.0 == dir) {
            let count = Ok(names.iter().filter(|name| *name == at.1).count());
            self.check((mount, "list", *at), begun, &count, |count, allowed| {
                *count == 0 && allowed.may_be_absent || *count == 1 && allowed.any(|_| true)
            });
        }
    }

    async fn read(&self, (mount, at): (&ModelMount, Place), file: &Descriptor, begun: Duration) -> Option<Bytes> {
        let data = mount.kernel.read(file).await;
        self.check((mount, "read", at), begun, &data, |data, allowed| {
            allowed.any(|c| c.kind == File && c.data == data)
        });
        data.ok()
    }

    /// Reads a file, and reads it again later through the same descriptor.
    async fn read_twice(&self, mount: &ModelMount, at: Place) {
        let opened = moment();
        let file = match mount.kernel.open(at, libc::O_RDONLY).await {
            Ok(file) => file,
            Err(e) => return self.check((mount, "open", at), opened, &Err::<(), _>(e), |(), _| true),
        };
        if let Some(first) = self.read((mount, at), &file, opened).await {
            pause(&[0, 100, 3_000]).await;
            let begun = moment();
            let second = mount.kernel.read(&file).await;
            // A descriptor follows changes in place. On a read-only mount, it follows only appends.
            let follows = self.history.borrow().allowed(at, mount.number, opened).is_one_file();
            let since = if follows && mount.config.read_write { begun } else { opened };
            let since = if second.is_ok() { since } else { opened };
            self.check((mount, "read again", at), since, &second, |second, allowed| match mount.config.read_write {
                true => {
                    let is_same_file = first.is_empty() || self.history.borrow().is_same_file(&first, second);
                    is_same_file && allowed.any(|c| c.data == second)
                }
                false => second.starts_with(&first) && allowed.any(|c| c.data == second),
            });
        }
        mount.kernel.close(file).await.expect("close");
    }

    /// Changes a path. The mount must know its latest state, so the change must succeed.
    async fn change(&self, mount: &ModelMount, at: Place) {
        let other = Some(self.any_place()).filter(|other| *other != at && rand::random_bool(0.3));
        let places = Vec::from_iter(self.places.keys().copied().filter(|p| *p == at || Some(*p) == other));
        let mut locks = Vec::new();
        for at in &places {
            locks.push(self.places[at].lock().await);
            if self.history.borrow().unknown.contains(at) {
                return;
            }
            if !self.history.borrow().allowed(*at, mount.number, moment()).is_settled() {
                self.refresh(mount, *at).await;
            }
        }
        if places.iter().any(|at| self.has_outdated_object(mount, *at)) {
            return;
        }
        let (begun, kernel, old) = (moment(), &mount.kernel, self.history.borrow().latest(at));
        let is_dir = |at: &Place| self.history.borrow().latest(*at).is_some_and(|c| c.kind == Directory);
        let other = other.filter(|to| !is_dir(&at) && !is_dir(to));
        let done = match (old, other, rand::random_range(0..5)) {
            (Some(old), Some(to), _) => self.step(mount, &[(at, None), (to, Some(old))], kernel.rename(at, to)).await,
            (Some(old), _, choice) if choice == 0 || old.kind != File => self.remove(mount, at, &old).await,
            (Some(old), _, 1) => {
                let mode = any_mode();
                self.step(mount, &[(at, Some(Contents { mode, ..old }))], kernel.chmod(at, mode)).await
            }
            (old, ..) => self.save(mount, at, old).await,
        };
        match done {
            Ok(()) => {
                self.await_write_back(mount).await;
                // A mount that loses its session gives up the removals that it has deferred.
                let may_give_up =
                    mount.config.writeback && self.history.borrow().mounts[mount.number].cut_off_until > begun;
                if may_give_up && other.is_none() && self.history.borrow().latest(at).is_none() && !self.is_stored(at) {
                    self.history.borrow_mut().unknown.insert(at);
                    return;
                }
                places.iter().for_each(|at| self.confirm_stored(*at));
            }
            Err(e) => self.excuse(mount, &places, begun, &e),
        }
    }

    pub(super) async fn await_write_back(&self, mount: &ModelMount) {
        let deadline = moment() + WRITE_BACK_TIMEOUT;
        while mount.config.writeback
            && efc_vfs::Vfs::backlog([&mount.kernel.serving().await.vfs]).files > 0
            && moment() < deadline
        {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Accepts a failed change if the mount may have lost its lease since `begun`.
    pub(super) fn excuse(&self, mount: &ModelMount, places: &[Place], begun: Duration, e: &Error) {
        event!("m{} fails to change {places:?}: {e}", mount.number);
        let mut history = self.history.borrow_mut();
        let may_lose_lease = history.mounts[mount.number].cut_off_until > begun;
        assert!(e.is(Kind::Timeout) && may_lose_lease, "m{} cannot change {places:?}: {e:?}", mount.number);
        history.unknown.extend(places);
    }

    /// Returns whether the mount may have an object open that was changed without notice. If
    /// another file has taken its key, even a change after a refresh is a conflict.
    pub(super) fn has_outdated_object(&self, mount: &ModelMount, at: Place) -> bool {
        let since = |at, opened| self.history.borrow().allowed(at, mount.number, opened);
        let is_outdated = |&(place, opened): &(Place, Duration)| {
            (place == at || !since(place, opened).is_one_file()) && since(at, opened).has_unnotified_change
        };
        !self.store.lock().is_nas && mount.kernel.handles.lock().values().any(is_outdated)
    }

    pub(super) fn confirm_stored(&self, at: Place) {
        assert!(self.is_stored(at), "the origin lacks the change to {at:?} at {:?}", moment());
        self.history.borrow_mut().finish(at, true);
    }

    /// Runs a system call that gives paths new states.
    pub(super) async fn step<T>(
        &self,
        mount: &ModelMount,
        states: &[(Place, Option<Contents>)],
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        event!("m{} begins {states:?}", mount.number);
        states.iter().for_each(|(at, state)| self.history.borrow_mut().begin(*at, state.clone(), Some(mount.number)));
        let value = call.await?;
        event!("m{} has made {states:?}", mount.number);
        let is_nas = self.store.lock().is_nas;
        let is_stored = is_nas && states.iter().all(|(at, _)| self.is_stored(*at));
        if is_nas && !is_stored {
            event!("m{} defers {}", mount.number, if mount.config.writeback { "with write-back" } else { "a write" });
        }
        states.iter().for_each(|(at, _)| self.history.borrow_mut().finish(*at, is_stored));
        Ok(value)
    }

    /// Removes an entry. Where names change their kinds, another entry may follow at once.
    async fn remove(&self, mount: &ModelMount, at: Place, old: &Contents) -> Result<()> {
        self.step(mount, &[(at, None)], mount.kernel.remove(at, old.kind == Directory)).await?;
        // A mount that loses its session gives up a deferred removal, and the name is taken again.
        let may_give_up = mount.config.writeback && self.history.borrow().mounts[mount.number].cut_off_until > moment();
        if self.kinds.len() > 1 && !may_give_up && rand::random() { self.save(mount, at, None).await } else { Ok(()) }
    }

    /// Creates an entry or opens a file. It works on a file for a while, and closes it.
    async fn save(&self, mount: &ModelMount, at: Place, old: Option<Contents>) -> Result<()> {
        let kernel = &mount.kernel;
        let file = match old {
            Some(_) => kernel.open(at, libc::O_RDWR).await?,
            None => {
                let new = self.new_entry(Bytes::new());
                let states = [(at, Some(new.clone()))];
                if new.kind != File {
                    let kind = if new.kind == Symlink { NewKind::Symlink(new.data) } else { NewKind::Directory };
                    return self.step(mount, &states, kernel.make(at, kind, new.mode)).await;
                }
                self.step(mount, &states, kernel.create(at, new.mode)).await?
            }
        };
        let worked = self.work_on(mount, at, &file).await;
        event!("m{} closes {at:?}", mount.number);
        kernel.close(file).await.and(worked)
    }

    async fn work_on(&self, mount: &ModelMount, at: Place, file: &Descriptor) -> Result<()> {
        let kernel = &mount.kernel;
        for _ in 0..rand::random_range(1..=4) {
            let old = self.history.borrow().latest(at).expect("an open file");
            match rand::random_range(0..7) {
                0..3 => {
                    let (offset, data) = (old.data.len() as u64, self.new_data());
                    let new = Contents { data: [&old.data[..], &data].concat().into(), ..old };
                    self.step(mount, &[(at, Some(new))], kernel.write(file, offset, data)).await?;
                }
                3 => {
                    self.step(mount, &[(at, Some(Contents { data: Bytes::new(), ..old }))], kernel.truncate(file))
                        .await?
                }
                4 => kernel.fsync(file).await.map(|()| self.confirm_stored(at))?,
                _ => drop(self.read((mount, at), file, moment()).await),
            }
            pause(&[0, 0, 100, 1_000]).await;
        }
        self.maybe_lose_session(mount, at, file).await
    }
}
