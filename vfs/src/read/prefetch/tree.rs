//! Predicts which files of a tree will be read next. This module does no I/O.
//!
//! Each directory has a [`DirPredictor`] for its own files, and counts the reads below it. Its
//! files and its subtree are two sets, each with its own credit. The reads in the busiest
//! subdirectory do not count for the subtree, because they say nothing about the others.
//!
//! A read sweeps its own directory first, and then ever more distant ones in the subtree that has
//! the most credit.
//!
//! A sweep takes only the *kinds* of file that have been read. A job that reads each sample's label
//! therefore does not fetch the images beside it or below it.

use super::Aim;
use super::directory::{DirPredictor, PREFETCHES_PER_READ, Pattern};
use super::shards::Shards;
use crate::inodes::listing::Listing;
use crate::share::{Pause, RATIO_MAX, Tally, credit, share_of_files};
use bytes::Bytes;
use efc_common::block::PREFETCH_FILE_BYTES_MAX;
use efc_common::checksum::crc32c;
use efc_common::node::{Entry, FileKind};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A program that misses fewer files than this loses too little time to be worth a sweep.
const MISSES_MIN: usize = 8;
/// The number of directories that the sweep of one read may look at.
const VISITS_PER_READ: usize = 64;
/// Ancestors beyond this many are ignored, and so are deeper directories in a sweep.
const DEPTH_MAX: usize = 32;
/// Reads in fewer subdirectories than this say nothing about the others.
const ENTERED_MIN: usize = 3;
/// The number of names from which the kinds of file in a directory are estimated.
const NAMES_SAMPLED: usize = 256;
/// A mount reports its reads of a set to the cluster in steps of at least this many. It reports
/// none for a set that is smaller than `SHARED_FILES_MIN`, where the parent's evidence is as good.
const REPORT_FILES: u64 = 2;
const SHARED_FILES_MIN: usize = 64;
/// Reads say nothing about those that follow a pause of this length.
const IDLE: Duration = Duration::from_secs(600);
/// A new epoch has begun once this many files, and 1/N of all that were read, have waited again.
const REPEATS: (usize, usize) = (64, 64);
/// A request to another host costs about as much as copying this many bytes in a batch. Each file
/// of a batch adds a little to its size.
const REQUEST_BYTES: u64 = 256 << 10;
const ITEM_BYTES: u64 = 8 << 10;
/// How much further one read takes a sweep that is certain to pay.
const EPOCH_PACE: usize = 8;
/// The memory limit. A directory needs one byte for each file.
const BYTES_MAX: usize = 16 << 20;

/// Returns the latest listing of the directory with a locator.
pub(super) type Listings<'a> = &'a dyn Fn(&Bytes) -> Option<Arc<Listing>>;

/// A file that will probably be read.
pub(super) struct Candidate<'a> {
    pub(super) dir: &'a Bytes,
    pub(super) entry: Entry,
    pub(super) index: usize,
    pub(super) pattern: Pattern,
    /// The number of files that the prefetches will cover.
    pub(super) of_files: usize,
    /// The unread bytes that have already been prefetched for the same reason.
    pub(super) ahead_bytes: u64,
    pub(super) demand: Demand,
}

/// How many of the files in a sweep this mount will read itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    /// Too few to pay for copying all of them.
    Seldom,
    /// Enough that copies of all cost less than the requests of two epochs.
    Often,
    /// Nearly all, because it is their only reader.
    All,
}

/// Which files of a directory form a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Own,
    Subtree,
}

/// What a read has led to, apart from prefetches.
#[derive(Default)]
pub(super) struct Outcome {
    /// The sets whose reads the cluster should learn of, each with the number of new ones.
    pub(super) reports: Vec<(Bytes, Extent, u64)>,
    /// The largest share that has been read of the sets that have the file. It is `None` if the
    /// reads are in order.
    pub(super) share: Option<f64>,
}

/// Returns the number of bytes that it will fetch for a file, or `None` to stop prefetching for
/// now.
pub(super) type Take<'a> = &'a mut dyn FnMut(Candidate) -> Option<u64>;

/// A set of kinds of file. A kind is a depth and an extension. Kinds can share a bit, so a job that
/// reads many of them sweeps everything.
type Kinds = u128;

fn kind_of(depth: usize, name: &[u8]) -> Kinds {
    let extension = name.iter().rposition(|byte| *byte == b'.').map_or(&[][..], |dot| &name[dot..]);
    1 << ((crc32c(extension) as usize % 127 + depth) % 127)
}

/// What is known about a directory and the tree below it.
#[derive(Default)]
struct Scope {
    locator: Bytes,
    parent: Option<usize>,
    depth: usize,
    /// The kinds that have been read in the whole subtree, and those that its sweep takes.
    read_kinds: Kinds,
    swept_kinds: Kinds,
    dir_predictor: DirPredictor,
    shards: Shards,
    subdirs: usize,
    /// An estimate of how many of the directory's own files have certain kinds, and those kinds.
    wanted: (usize, Kinds),
    /// One for each [`Extent`].
    tallies: [Tally; 2],
    /// The number of subdirectories that have a scope, and the sum of their `files()`.
    known: (usize, usize),
    /// The number of subdirectories with reads.
    entered: usize,
    /// The reads in the whole subtree, and those in its busiest subdirectory.
    reads: usize,
    busiest: usize,
    read_bytes: u64,
    /// The unread prefetches in the whole subtree.
    ahead_bytes: u64,
    /// The subdirectory at which the sweep started, and how many it has finished.
    sweep: Option<(usize, usize)>,
}

impl Scope {
    /// Estimates the number of files in the subtree whose kinds are being read.
    fn files(&self) -> usize {
        let below = self.known.1.saturating_mul(self.subdirs).checked_div(self.known.0).unwrap_or(0);
        self.wanted.0.saturating_add(below).min(u32::MAX as usize)
    }

    /// Adds `kinds` to those that count.
    fn want(&mut self, listing: &Listing, kinds: Kinds) {
        if kinds & !self.wanted.1 == 0 {
            return;
        }
        let kinds = kinds | self.wanted.1;
        let count = listing.count();
        // Names often alternate, such as `1.jpg`, `1.txt`, `2.jpg`. A fixed stride could then see
        // only one kind of file, so sample at pseudo-random positions.
        let spread = |n: usize| if count > NAMES_SAMPLED { crc32c(&n.to_le_bytes()) as usize % count } else { n };
        let sample = (0..count.min(NAMES_SAMPLED)).map(|n| listing.get(spread(n)));
        let found = sample.filter(|e| e.node.attr.kind == FileKind::File && kinds & kind_of(self.depth, &e.name) != 0);
        self.wanted = (found.count() * count / count.clamp(1, NAMES_SAMPLED), kinds);
    }

    /// Returns this mount's reads that are evidence for a set, their bytes, and the set's size.
    fn evidence(&self, extent: Extent) -> (u64, u64, usize) {
        match extent {
            Extent::Own => (self.dir_predictor.reads as u64, self.dir_predictor.read_bytes, self.wanted.0),
            Extent::Subtree if self.entered < ENTERED_MIN => (0, 0, 0),
            Extent::Subtree => {
                let reads = (self.reads - self.busiest) as u64;
                (reads, self.read_bytes / self.reads as u64 * reads, self.files())
            }
        }
    }

    fn share(&self, extent: Extent) -> f64 {
        let (reads, _, files) = self.evidence(extent);
        if reads == 0 { 0.0 } else { share_of_files(reads + self.tallies[extent as usize].others, files) }
    }

    fn credit(&self, extent: Extent, aim: Aim) -> Credit {
        let (reads, read_bytes, _) = self.evidence(extent);
        let file_bytes = read_bytes / reads.max(1) + ITEM_BYTES;
        // The cheaper a wrong guess, the less evidence it needs.
        let eagerness = match aim {
            Aim::Origin => 1.0,
            // No other mount and no later job gains from attributes that go unused.
            Aim::Lookup => 0.35,
            Aim::Worker => (REQUEST_BYTES as f64 / 2.0 / file_bytes as f64).clamp(1.0, 4.0),
        };
        let share = self.share(extent) * eagerness;
        let is_epoch = share * RATIO_MAX as f64 >= 1.0;
        let readers = self.tallies[extent as usize].readers();
        let demand = match readers * file_bytes as f64 <= 2.0 * REQUEST_BYTES as f64 {
            // Loading a file counts as its use, which would hide the waste of a sample's fetches.
            true if readers < 1.5 && (is_epoch || aim == Aim::Worker) => Demand::All,
            true => Demand::Often,
            false => Demand::Seldom,
        };
        // By now the credits of all readers together cover the set.
        let takes_all = is_epoch && demand != Demand::Seldom;
        Credit {
            bytes: if takes_all { u64::MAX } else { credit(read_bytes, share) },
            read_bytes,
            demand,
            pace: if takes_all { EPOCH_PACE } else { 1 },
        }
    }

    fn take_report(&mut self, extent: Extent) -> Option<(Bytes, Extent, u64)> {
        let (reads, _, files) = self.evidence(extent);
        let news = (files >= SHARED_FILES_MIN).then(|| self.tallies[extent as usize].take_report(reads, REPORT_FILES));
        Some((self.locator.clone(), extent, news??))
    }

    /// Continues the sweep of the directory's own files, and returns whether it is complete. With
    /// new `kinds`, the sweep of the whole subtree starts again.
    fn sweep_files(
        &mut self,
        listing: &Listing,
        kinds: Kinds,
        steps: &mut usize,
        take: impl FnMut(usize, u64) -> Option<u64>,
    ) -> bool {
        self.want(listing, kinds);
        if kinds & !self.swept_kinds != 0 {
            self.swept_kinds |= kinds;
            self.sweep = self.sweep.map(|(start, _)| (start, 0));
            self.dir_predictor.restart_sweep();
        }
        self.dir_predictor.sweep(
            steps,
            |index| self.swept_kinds & kind_of(self.depth, &listing.get(index).name) != 0,
            take,
        )
    }
}

/// The bytes that a sweep may have prefetched and unread, and those that have earned them.
#[derive(Clone, Copy)]
struct Credit {
    bytes: u64,
    read_bytes: u64,
    demand: Demand,
    /// Multiplies the limits of one read's sweep.
    pace: usize,
}

impl Credit {
    /// Passes a file to `take` if the credit covers it. A giant among the files is left out, so
    /// that it does not hold up the others.
    fn spend(self, file: Candidate, take: Take) -> Option<u64> {
        let size = file.entry.node.attr.size;
        match file.ahead_bytes.saturating_add(size) <= self.bytes {
            true => take(Candidate { demand: self.demand, ..file }),
            false => (size > PREFETCH_FILE_BYTES_MAX.max(self.read_bytes.saturating_mul(RATIO_MAX))).then_some(0),
        }
    }
}

/// The limits of the sweep for one read.
struct Sweep<'a, 'b> {
    steps: usize,
    visits: usize,
    /// The subtree that pays, and its credit.
    top: usize,
    credit: Credit,
    listings: Listings<'a>,
    take: Take<'b>,
}

/// The reads and prefetches of one source.
#[derive(Default)]
pub(super) struct Predictor {
    aim: Aim,
    scopes: Vec<Scope>,
    by_locator: HashMap<Bytes, usize>,
    bytes: usize,
    /// The reads that have waited, or would have without a prefetch.
    misses: usize,
    /// Of those since the predictor last started over, the first reads of files and the others.
    firsts: usize,
    repeats: usize,
    last_read: Option<Instant>,
    pub(super) pause: Pause,
}

impl Predictor {
    pub(super) fn new(aim: Aim) -> Predictor {
        Predictor { aim, ..Predictor::default() }
    }

    /// Returns the scope of the first directory in `path`, which goes on with its ancestors.
    pub(super) fn enter(&mut self, mut path: impl Iterator<Item = Bytes>, listings: Listings) -> Option<usize> {
        let was_idle = self.last_read.replace(Instant::now()).is_some_and(|at| at.elapsed() > IDLE);
        let is_new_epoch = self.repeats > REPEATS.0.max(self.firsts / REPEATS.1);
        if self.bytes > BYTES_MAX || was_idle || is_new_epoch {
            self.forget();
        }
        let mut parent = None;
        let mut missing = Vec::new();
        while let Some(dir) = path.next()
            && missing.len() < DEPTH_MAX
        {
            parent = self.by_locator.get(&dir).copied();
            let Some(listing) = parent.is_none().then(|| listings(&dir)).flatten() else { break };
            missing.push((dir, listing));
        }
        missing.into_iter().rev().fold(parent, |parent, (dir, listing)| Some(self.scope(&dir, parent, &listing)))
    }

    /// Forgets all reads and prefetches.
    fn forget(&mut self) {
        *self = Predictor { misses: self.misses, ..Predictor::new(self.aim) };
    }

    /// Returns whether a read in the directory `dir` has missed the cache.
    pub(super) fn knows(&self, dir: &Bytes) -> bool {
        self.by_locator.contains_key(dir)
    }

    /// Returns whether it knows the directory `dir`, and has not seen a read of its file `index`.
    pub(super) fn awaits(&self, dir: &Bytes, index: usize) -> bool {
        self.by_locator.get(dir).is_some_and(|id| self.scopes[*id].dir_predictor.awaits(index))
    }

    pub(super) fn shards(&mut self, scope: usize) -> &mut Shards {
        &mut self.scopes[scope].shards
    }

    /// Returns the scope of `dir`. Its predictions start over if `listing` has another length.
    fn scope(&mut self, dir: &Bytes, parent: Option<usize>, listing: &Listing) -> usize {
        let id = self.by_locator.get(dir).copied().unwrap_or_else(|| {
            let locator = Bytes::copy_from_slice(dir);
            self.bytes += size_of::<Scope>() + 64 + locator.len();
            self.by_locator.insert(locator.clone(), self.scopes.len());
            let depth = parent.map_or(0, |parent| self.scopes[parent].depth + 1);
            self.scopes.push(Scope { locator, parent, depth, ..Scope::default() });
            parent.inspect(|parent| self.change(*parent, |scope| scope.known.0 += 1));
            self.scopes.len() - 1
        });
        let files = listing.count();
        let subdirs = listing.subdirs().len();
        if self.scopes[id].dir_predictor.files() != files {
            self.bytes = self.bytes + files - self.scopes[id].dir_predictor.files();
            self.change(id, |scope| {
                scope.dir_predictor = DirPredictor::new(files);
                scope.subdirs = subdirs;
                scope.sweep = None;
                let (_, kinds) = std::mem::take(&mut scope.wanted);
                scope.want(listing, kinds);
            });
        }
        id
    }

    /// Applies `edit` to a scope, and updates the sums of its ancestors.
    fn change<T>(&mut self, id: usize, edit: impl FnOnce(&mut Scope) -> T) -> T {
        let scope = &mut self.scopes[id];
        let mut old_files = scope.files();
        let old_ahead = scope.dir_predictor.ahead_bytes;
        let result = edit(scope);
        let new_ahead = scope.dir_predictor.ahead_bytes;
        let mut at = id;
        loop {
            let scope = &mut self.scopes[at];
            scope.ahead_bytes = (scope.ahead_bytes + new_ahead).saturating_sub(old_ahead);
            let new_files = scope.files();
            let Some(parent) = scope.parent else { return result };
            let above = &mut self.scopes[parent];
            let old_files = std::mem::replace(&mut old_files, above.files());
            above.known.1 = (above.known.1 + new_files).saturating_sub(old_files);
            at = parent;
        }
    }

    /// Calls `edit` on the predictor of `dir`, if it has the file `index`.
    pub(super) fn with_dir_predictor(&mut self, dir: &Bytes, index: usize, edit: impl FnOnce(&mut DirPredictor)) {
        if let Some(id) = self.by_locator.get(dir).filter(|id| index < self.scopes[**id].dir_predictor.files()) {
            self.change(*id, |scope| edit(&mut scope.dir_predictor));
        }
    }

    /// Takes the cluster's answer to a report.
    pub(super) fn answered(&mut self, dir: &Bytes, extent: Extent, total: u64) {
        self.by_locator.get(dir).inspect(|id| self.scopes[**id].tallies[extent as usize].answered(total));
    }

    /// Records a read of the file `index` of `listing`, and passes new prefetches to `take`. `id`
    /// is the listing's scope.
    pub(super) fn read(
        &mut self,
        id: usize,
        listing: &Listing,
        index: usize,
        listings: Listings,
        take: Take,
    ) -> Outcome {
        let dir = self.scopes[id].locator.clone();
        self.misses += 1;
        let is_waiting = self.misses >= MISSES_MIN;
        self.scope(&dir, None, listing);
        let Entry { name, node } = listing.get(index);
        let kind = kind_of(self.scopes[id].depth, &name);
        self.change(id, |scope| scope.want(listing, kind));
        if self.change(id, |scope| scope.dir_predictor.read(index, node.attr.size)) {
            self.count_read(id, kind, node.attr.size);
            self.firsts += 1;
        } else {
            self.repeats += 1;
        }
        let is_paused = self.pause.lasts();
        let pattern = self.scopes[id].dir_predictor.pattern(is_waiting);
        if let Some(pattern) = pattern.filter(|pattern| *pattern == Pattern::Ordered || !is_paused) {
            let of_files = listing.count();
            let credit = self.scopes[id].credit(Extent::Own, self.aim);
            let growth = if self.aim == Aim::Worker { 4 } else { 2 };
            let file = |index, ahead_bytes| Candidate {
                dir: &dir,
                entry: listing.get(index),
                index,
                pattern,
                of_files,
                ahead_bytes,
                demand: Demand::Seldom,
            };
            self.change(id, |scope| match pattern {
                Pattern::Shuffled => {
                    let spend = |index, ahead| credit.spend(file(index, ahead), take);
                    scope.sweep_files(listing, scope.read_kinds, &mut (PREFETCHES_PER_READ * credit.pace), spend);
                }
                _ => scope.dir_predictor.window(growth, |index, ahead| take(file(index, ahead))),
            });
        }
        let path = Vec::from_iter(std::iter::successors(Some(id), |at| self.scopes[*at].parent));
        let credits = path.iter().map(|at| self.scopes[*at].credit(Extent::Subtree, self.aim)).enumerate();
        if let Some((top, credit)) = credits.max_by_key(|(_, credit)| credit.bytes)
            && credit.bytes > 0
            && is_waiting
            && !is_paused
        {
            let steps = PREFETCHES_PER_READ * credit.pace;
            let mut sweep = Sweep { steps, visits: VISITS_PER_READ, top: path[top], credit, listings, take };
            for (level, at) in path[..=top].iter().enumerate() {
                self.sweep(*at, level.checked_sub(1).map(|below| path[below]), &mut sweep, 0);
            }
        }
        let sets = Vec::from_iter(path.iter().map(|at| (*at, Extent::Subtree)).chain([(id, Extent::Own)]));
        let share = sets.iter().map(|(at, extent)| self.scopes[*at].share(*extent)).fold(0.0, f64::max);
        let reports = sets.iter().filter_map(|(at, extent)| self.scopes[*at].take_report(*extent)).collect();
        Outcome { reports, share: (pattern == Some(Pattern::Shuffled)).then_some(share) }
    }

    fn count_read(&mut self, id: usize, kind: Kinds, bytes: u64) {
        let mut next = Some(id);
        let mut below = 0;
        while let Some(scope) = next.map(|at| &mut self.scopes[at]) {
            scope.reads += 1;
            scope.read_bytes = scope.read_bytes.saturating_add(bytes);
            scope.read_kinds |= kind;
            scope.entered += usize::from(below == 1);
            scope.busiest = scope.busiest.max(below);
            next = scope.parent;
            below = scope.reads;
        }
    }

    /// Continues the sweep of a subtree, and returns whether it is complete. A new sweep starts at
    /// the subdirectory `from`.
    fn sweep(&mut self, id: usize, from: Option<usize>, sweep: &mut Sweep, depth: usize) -> bool {
        let dir = self.scopes[id].locator.clone();
        let Some(listing) = (sweep.listings)(&dir) else { return false };
        if sweep.steps == 0 {
            return false;
        }
        self.scope(&dir, None, &listing);
        let top = &self.scopes[sweep.top];
        let elsewhere = top.ahead_bytes.saturating_sub(self.scopes[id].dir_predictor.ahead_bytes);
        let of_files = top.files();
        let kinds = top.read_kinds;
        let take = |index, here| {
            let entry = listing.get(index);
            let pattern = Pattern::Shuffled;
            let ahead_bytes = elsewhere + here;
            let file = Candidate { dir: &dir, entry, index, pattern, of_files, ahead_bytes, demand: Demand::Seldom };
            sweep.credit.spend(file, sweep.take)
        };
        if !self.change(id, |scope| scope.sweep_files(&listing, kinds, &mut sweep.steps, take)) {
            return false;
        }
        let subdirs = listing.subdirs();
        let subdir = |n: usize| listing.get(subdirs[n % subdirs.len()] as usize).node.locator;
        let first = || from.and_then(|from| (0..subdirs.len()).find(|n| subdir(*n) == self.scopes[from].locator));
        let (start, mut done) = self.scopes[id].sweep.unwrap_or_else(|| (first().unwrap_or(0), 0));
        // A subdirectory whose listing is missing stays unfinished, but does not block the others.
        let unfinished = done..subdirs.len();
        for n in unfinished {
            if sweep.steps == 0 || sweep.visits == 0 || depth == DEPTH_MAX {
                break;
            }
            sweep.visits -= 1;
            let locator = subdir(start + n);
            let child = (sweep.listings)(&locator).map(|listing| self.scope(&locator, Some(id), &listing));
            let is_done = child.is_some_and(|child| self.sweep(child, None, sweep, depth + 1));
            done += usize::from(is_done && n == done);
        }
        self.scopes[id].sweep = Some((start, done));
        done >= subdirs.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validity::Stamp;
    use rand::rngs::StdRng;
    use rand::{SeedableRng, seq::SliceRandom};
    use std::collections::{BTreeMap, BTreeSet, HashSet};

    fn paths(shape: &[usize]) -> Vec<String> {
        let grow = |paths: Vec<String>, count: &usize| {
            paths.iter().flat_map(|path| (0..*count).map(move |n| format!("{path}/{n:04}"))).collect()
        };
        shape.iter().fold(vec![String::new()], grow)
    }

    fn shuffled<T>(mut all: Vec<T>) -> Vec<T> {
        all.shuffle(&mut StdRng::seed_from_u64(1));
        all
    }

    fn ancestors(path: &str) -> impl Iterator<Item = &str> {
        path.rmatch_indices('/').map(|(at, _)| &path[..at])
    }

    fn run(files: &[String], reads: &[String], ahead_max: u64) -> (usize, usize) {
        run_for(Aim::Origin, files, reads, ahead_max)
    }

    /// Returns the number of unpredicted reads and the number of wasted prefetches.
    fn run_for(aim: Aim, files: &[String], reads: &[String], ahead_max: u64) -> (usize, usize) {
        let mut names = BTreeMap::<&str, BTreeSet<&str>>::new();
        for file in files {
            ancestors(file).fold(&file[..], |child, dir| (names.entry(dir).or_default().insert(child), dir).1);
        }
        let entry = |path: &&str| {
            let mut node = crate::inodes::tests::file("", "1");
            node.locator = path.to_string().into();
            node.attr.size = 1;
            node.attr.kind = if names.contains_key(path) { FileKind::Directory } else { FileKind::File };
            Entry { name: node.locator.clone(), node }
        };
        let listing =
            |paths: &BTreeSet<&str>| Listing::new(paths.iter().map(entry).collect(), 0, Stamp::now(Default::default()));
        let all: HashMap<Bytes, _> =
            names.iter().map(|(dir, paths)| (dir.to_string().into(), Arc::new(listing(paths)))).collect();
        let listings = |dir: &Bytes| all.get(dir).cloned();
        let mut predictor = Predictor::new(aim);
        let mut prefetched = HashSet::new();
        let mut missed = 0;
        for path in reads {
            missed += usize::from(!prefetched.remove(path.as_bytes()));
            let id = predictor.enter(ancestors(path).map(|dir| dir.to_string().into()), &listings).expect("a scope");
            let listing = &all[&predictor.scopes[id].locator];
            let mut take = |file: Candidate| match file.entry.node.attr.kind {
                FileKind::Directory => Some(0),
                _ => (file.ahead_bytes < ahead_max).then(|| assert!(prefetched.insert(file.entry.name))).map(|()| 1),
            };
            predictor.read(id, listing, listing.index_of(path.as_bytes()).expect("a file"), &listings, &mut take);
        }
        (missed, prefetched.len())
    }

    const SHAPES: [&[usize]; 4] = [&[120, 40], &[20, 1300], &[10, 10, 10, 10], &[4000, 2]];

    #[test]
    fn an_epoch_over_a_tree_is_predicted_in_any_order() {
        for files in SHAPES.map(paths) {
            for reads in [files.clone(), shuffled(files.clone())] {
                let (missed, wasted) = run(&files, &reads, u64::MAX);
                assert!(missed < files.len() / 12 && wasted == 0, "{missed} of {} missed", files.len());
            }
        }
    }

    #[test]
    fn a_sample_of_files_or_of_directories_wastes_little() {
        for shape in SHAPES {
            let files = paths(shape);
            let by_dir = shuffled(files.chunks(shape[shape.len() - 1]).collect()).concat();
            for reads in [shuffled(files.clone()), by_dir] {
                let reads = &reads[..files.len() / 100];
                let wasted = run(&files, reads, u64::MAX).1;
                // A sample can end in the middle of a directory that it was reading whole.
                let allowed = reads.len() / 4 + shape[shape.len() - 1].min(super::super::directory::WINDOW_MAX);
                assert!(wasted <= allowed, "{shape:?}: {wasted} wasted for {} reads", reads.len());
            }
        }
    }

    #[test]
    fn attributes_are_fetched_for_an_epoch_but_not_for_a_tenth_of_it() {
        for files in SHAPES.map(paths) {
            let reads = shuffled(files.clone());
            let tenth = &reads[..files.len() / 10];
            let wasted = run_for(Aim::Lookup, &files, tenth, u64::MAX).1;
            assert!(wasted <= 2 * tenth.len(), "{wasted} wasted for {} reads", tenth.len());
            let missed = run_for(Aim::Lookup, &files, &reads, u64::MAX).0;
            assert!(missed < files.len() / 5, "{missed} of {} missed", files.len());
        }
    }

    #[test]
    fn a_sweep_takes_only_the_kinds_of_file_that_are_read() {
        let labels = Vec::from_iter(paths(&[300]).iter().map(|dir| format!("{dir}/label.json")));
        for place in ["{n}.png", "frames/{n}.json"] {
            let others = |dir: String| (0..8).map(move |n| format!("{dir}/{}", place.replace("{n}", &n.to_string())));
            let others = shuffled(paths(&[300]).into_iter().flat_map(others).collect());
            let files = [&labels[..], &others].concat();
            let (missed, wasted) = run(&files, &labels, u64::MAX);
            assert!(missed < labels.len() / 3 && wasted == 0, "{place}: {missed} missed, {wasted} wasted");
            let (missed, wasted) = run(&files, &files, u64::MAX);
            assert!(missed < files.len() / 8 && wasted == 0, "{place}: {missed} missed when all kinds were read");
        }
    }

    #[test]
    fn a_dataset_does_not_pull_in_its_neighbours() {
        let files = paths(&[5, 50, 40]);
        let mut reads = shuffled(files[..2000].to_vec());
        reads.splice(..0, [2000, 4000, 6000].map(|n| files[n].clone()));
        assert_eq!(run(&files, &reads, u64::MAX).1, 0);
    }

    #[test]
    fn a_host_copies_an_epoch_only_if_few_share_it_and_its_files_are_small() {
        let demand = |file_bytes: u64, readers: u64| {
            let mut scope = Scope { wanted: (1000, 1), ..Scope::default() };
            scope.dir_predictor.reads = 200;
            scope.dir_predictor.read_bytes = 200 * file_bytes;
            let tally = &mut scope.tallies[Extent::Own as usize];
            for reads in [100, 200] {
                tally.take_report(reads, 1);
                tally.answered(reads * readers);
            }
            scope.credit(Extent::Own, Aim::Origin).demand
        };
        assert_eq!([1, 32, 33].map(|readers| demand(8 << 10, readers)), [Demand::All, Demand::Often, Demand::Seldom]);
        assert_eq!([4, 5].map(|readers| demand(112 << 10, readers)), [Demand::Often, Demand::Seldom]);
        assert_eq!(demand(1 << 20, 1), Demand::Seldom);
    }

    #[test]
    fn a_subtree_shares_one_limit() {
        let files = paths(&[1000, 2]);
        assert_eq!(run(&files, &shuffled(files.clone())[..200], 10).1, 10);
    }
}
