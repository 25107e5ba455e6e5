//! Judges what a program gets between opening a file and closing it.
//!
//! - All of it comes from one file, however often the name was given to another one.
//! - None of it is older than the mount's promises allow.
//! - The bytes are those of one version, and the sizes agree with them. A file may grow meanwhile.
//!
//! A local disk breaks the last rule if the file is changed in place during the load. So may a
//! mount, except that a read-only one never mixes the bytes.
//!
//! A known gap is excused too. Within the TTL after a change in place that has recalled no lease, a
//! read-write mount breaks that rule. So can a read-only one, if the change passes for an append.

use crate::chance::moment;
use crate::history::{Allowed, Contents, History};
use crate::kernel::Place;
use std::cell::RefCell;
use std::fmt;
use std::time::Duration;

/// What a system call has told the program.
pub(crate) enum Seen {
    Size(u64),
    /// The bytes from an offset on.
    Bytes(u64, Vec<u8>),
    /// A read has found nothing at this offset.
    End(u64),
}

impl Seen {
    /// Returns whether a file that went through these `versions` can explain it.
    fn fits(&self, versions: &[&Contents]) -> bool {
        match self {
            Seen::Size(size) => versions.iter().any(|version| version.data.len() as u64 == *size),
            Seen::End(end) => versions.iter().any(|version| version.data.len() as u64 <= *end),
            Seen::Bytes(start, bytes) => (*start as usize..)
                .zip(bytes)
                .all(|(offset, byte)| versions.iter().any(|version| version.data.get(offset) == Some(byte))),
        }
    }
}

/// One program's use of a file.
pub(crate) struct Load<'a> {
    history: &'a RefCell<History>,
    mount: usize,
    at: Place,
    opened: Duration,
    /// Each answer, with the versions that it may come from.
    answers: Vec<(Seen, Vec<Contents>)>,
}

fn versions_of(file: u64, versions: &[Contents]) -> Vec<&Contents> {
    versions.iter().filter(|version| version.file == file).collect()
}

fn runs(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.chunk_by(u8::eq).map(|run| format!("{} times {}", run.len(), run[0]))).join(", ")
}

impl<'a> Load<'a> {
    pub(crate) fn begin(history: &'a RefCell<History>, mount: usize, at: Place) -> Load<'a> {
        Load { history, mount, at, opened: moment(), answers: Vec::new() }
    }

    fn allowed(&self, since: Duration) -> Allowed {
        self.history.borrow().allowed(self.at, self.mount, since)
    }

    fn is_read_write(&self) -> bool {
        self.history.borrow().mounts[self.mount].config.read_write
    }

    /// Returns the versions that the program may have met so far.
    fn versions(&self) -> Vec<Contents> {
        self.allowed(self.opened).contents().cloned().collect()
    }

    pub(crate) fn describe_versions(&self) -> String {
        let describe = |version: &Contents| format!("file {} with [{}]", version.file, runs(&version.data));
        Vec::from_iter(self.versions().iter().map(describe)).join(", ")
    }

    /// Records an answer from the size in the kernel's inode. As with Linux's NFS client, that may
    /// date from the `open`.
    pub(crate) fn note_cached(&mut self, seen: Seen) {
        self.note(self.opened, seen);
    }

    /// Records the answer to a call that began at `begun`.
    pub(crate) fn note(&mut self, begun: Duration, seen: Seen) {
        // On a read-only mount, an open file may stay the version that it was.
        let since_open = self.allowed(self.opened);
        // So may one whose changes nobody has reported, as long as the kernel has its pages.
        let follows = self.is_read_write() && since_open.is_one_file() && !since_open.has_unnotified_change;
        // Like Linux's NFS client, a mount without a session misses what others have not flushed.
        let follows = follows && !self.history.borrow().mounts[self.mount].may_lack_session(begun);
        let allowed = self.allowed(if follows { begun } else { self.opened });
        self.answers.push((seen, allowed.contents().cloned().collect()));
    }

    /// Returns whether a change explains that the file was not found, or was lost.
    pub(crate) fn may_fail(&self) -> bool {
        let allowed = self.allowed(self.opened);
        allowed.may_be_absent || !allowed.is_settled()
    }

    /// Returns the answers that must fit one file. No notification can lower the kernel's size, so
    /// a read-write mount may tell that of a longer file which this one has just replaced. The
    /// program then meets the end early, as after a truncation.
    fn binding(&self) -> impl Iterator<Item = &Seen> {
        self.answers.iter().map(|(seen, _)| seen).filter(|seen| self.is_binding(seen))
    }

    fn is_binding(&self, seen: &Seen) -> bool {
        let Seen::Size(size) = seen else { return true };
        let is_earlier_end = |(other, _): &(Seen, _)| matches!(other, Seen::End(end) if end < size);
        !(self.is_read_write() && self.answers.iter().any(is_earlier_end))
    }

    /// Names the rule that the answers break. `was_edited` says that a change in place overlapped.
    pub(crate) fn judge(&self, was_edited: bool) -> Result<(), &'static str> {
        if self.answers.is_empty() {
            return Ok(());
        }
        if !self.answers.iter().all(|(seen, allowed)| !self.is_binding(seen) || seen.fits(&Vec::from_iter(allowed))) {
            return Err("what is outdated or made up");
        }
        // An early answer also counts for a later file that would have given the same one.
        let all = self.versions();
        let mut versions = all.clone();
        // If the new file grows past that size meanwhile, the program stops there instead.
        let may_be_cut = |seen: &Seen| was_edited && self.is_read_write() && matches!(seen, Seen::Size(_));
        versions.retain(|version| {
            self.binding().all(|seen| may_be_cut(seen) || seen.fits(&versions_of(version.file, &all)))
        });
        if versions.is_empty() {
            return Err("a mix of two files");
        }
        let is_unnotified = self.allowed(self.opened).has_unnotified_change;
        let has_grown =
            versions.array_windows().any(|[old, new]| old.file == new.file && old.data.len() < new.data.len());
        if self.is_read_write() && (was_edited || is_unnotified) || is_unnotified && has_grown {
            return Ok(());
        }
        let (bytes, sizes): (Vec<_>, Vec<_>) = self.binding().partition(|seen| matches!(seen, Seen::Bytes(..)));
        let whole = Vec::from_iter(versions.iter().filter(|version| bytes.iter().all(|seen| seen.fits(&[version]))));
        if whole.is_empty() {
            return Err("a mix of two versions");
        }
        let has_its_size = |version: &&Contents| {
            let mut stages = versions_of(version.file, &versions);
            stages.retain(|stage| version.data.starts_with(&stage.data) || stage.data.starts_with(&version.data));
            sizes.iter().all(|seen| seen.fits(&stages))
        };
        if was_edited || whole.iter().any(has_its_size) { Ok(()) } else { Err("the size of another version") }
    }
}

impl fmt::Display for Load<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[since {}", self.opened.as_millis())?;
        for (seen, _) in &self.answers {
            match seen {
                Seen::Size(size) => write!(f, ", size {size}")?,
                Seen::End(end) => write!(f, ", end at {end}")?,
                Seen::Bytes(_, bytes) => write!(f, ", [{}]", runs(bytes))?,
            }
        }
        write!(f, "]")
    }
}
