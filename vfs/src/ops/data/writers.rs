//! Tracks who writes through an open object, and so whose `close` ends its save. This module does
//! no I/O.
//!
//! The kernel reports the close of every descriptor. A forked data loader or a subprocess inherits
//! descriptors, and closes them or dies at any time. Only the *writers* count, which are the
//! process that has opened the file and those that have changed it.

use efc_common::Kind;
use tokio::time::Instant;

/// The most threads that a handle remembers.
const WRITERS_MAX: usize = 256;

/// What is known about the sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sender {
    /// This is 0 if the mount cannot see the thread.
    pub(crate) thread: u32,
    pub(crate) process: Option<u32>,
    /// The kernel's id of its table of descriptors, which needs no view of the process.
    pub(crate) table: Option<u64>,
}

impl Sender {
    /// Returns whether both are the same process, or `None` if that is unknown.
    fn is(self, other: Sender) -> Option<bool> {
        let by_process = self.process.zip(other.process).map(|(one, other)| one == other);
        let by_table = self.table.zip(other.table).map(|(one, other)| one == other);
        let by_thread = (self.thread != 0 && self.thread == other.thread).then_some(true);
        by_process.or(by_table).or(by_thread)
    }
}

#[derive(Debug)]
struct WritingThread {
    sender: Sender,
    is_open: bool,
}

/// What has been done through one handle. A takeover forgets all but its opener.
#[derive(Debug, Default)]
pub(crate) struct HandleUse {
    /// When the file was opened, unless an earlier mount process did that.
    pub(super) opened: Option<Instant>,
    /// The opener's process, or its thread if that is invisible. It is 0 once it has closed the
    /// file, or if nothing is known about it.
    opener: u32,
    writers: Vec<WritingThread>,
    /// When a write first found the file as it is at the store.
    pub(super) dirty_since: Option<Instant>,
    pub(super) phase: HandlePhase,
}

/// How far a handle has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum HandlePhase {
    /// Nothing shows yet that its `open` has returned.
    #[default]
    Opening,
    /// A program has it, and has not written through it.
    Open,
    Writing,
    /// Its writers have closed it. Other processes may still have descriptors.
    Closed,
    /// A write has failed with this error, and the save with it.
    Refused(Kind),
}

impl HandleUse {
    pub(crate) fn opened_by(opener: u32) -> HandleUse {
        HandleUse { opened: Some(Instant::now()), opener, ..HandleUse::default() }
    }

    pub(crate) fn inherited(opener: u32) -> HandleUse {
        HandleUse { opener, dirty_since: Some(Instant::now()), phase: HandlePhase::Open, ..HandleUse::default() }
    }

    /// Makes a thread a writer. `process` is asked only for a new one.
    pub(super) fn add_writer(&mut self, thread: u32, table: Option<u64>, process: impl FnOnce() -> Option<u32>) {
        let is_it = |sender: Sender| sender.thread == thread && (table.is_none() || sender.table == table);
        if let Some(known) = self.writers.iter_mut().find(|writer| is_it(writer.sender)) {
            known.is_open = true;
            return;
        }
        // A truncation has no table. Its entry could otherwise pass for any invisible process.
        self.writers
            .retain(|writer| writer.is_open && (writer.sender.thread != thread || writer.sender.table.is_some()));
        if self.writers.len() < WRITERS_MAX {
            self.writers.push(WritingThread { sender: Sender { thread, process: process(), table }, is_open: true });
        }
    }

    fn is_opener(&self, sender: Sender) -> Option<bool> {
        let by_process = sender.process.map(|process| process == self.opener);
        by_process.or((sender.thread != 0 && sender.thread == self.opener).then_some(true))
    }

    fn open_writers(&self) -> impl Iterator<Item = Sender> {
        self.writers.iter().filter(|writer| writer.is_open).map(|writer| writer.sender)
    }

    /// Returns whether `closer` is a writer that still has the file. In doubt it is, because a
    /// local disk would have the data after any close.
    pub(super) fn is_writer(&self, closer: Sender) -> bool {
        let may_be_opener = self.is_opener(closer).unwrap_or(self.writers.is_empty());
        may_be_opener || self.open_writers().any(|writer| writer.is(closer) != Some(false))
    }

    /// Returns whether a process other than that of `sender` is known to be writing.
    pub(super) fn has_writer_besides(&self, sender: Sender) -> bool {
        self.open_writers().any(|writer| writer.is(sender) == Some(false))
    }

    /// Returns the visible processes of the writers that still have the file.
    pub(super) fn open_processes(&self) -> Vec<u32> {
        self.open_writers().filter_map(|writer| writer.process).collect()
    }

    /// Records that `closer` has no descriptor left, and returns whether no writer has one.
    pub(super) fn close(&mut self, closer: Sender) -> bool {
        if self.is_opener(closer) != Some(false) {
            self.opener = 0;
        }
        for writer in &mut self.writers {
            writer.is_open &= writer.sender.is(closer) == Some(false);
        }
        self.opener == 0 && self.open_writers().next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: u32 = 10;
    const CHILD: u32 = 20;

    fn visible(process: u32) -> Sender {
        Sender { thread: process + 1, process: Some(process), table: Some(process.into()) }
    }

    fn invisible(process: u32) -> Sender {
        Sender { thread: 0, process: None, table: Some(process.into()) }
    }

    fn written_by(opener: u32, writer: Sender) -> HandleUse {
        let mut used = HandleUse::opened_by(opener);
        used.add_writer(writer.thread, None, || writer.process);
        used.add_writer(writer.thread, writer.table, || writer.process);
        used
    }

    #[test]
    fn a_child_that_has_not_written_is_no_writer_even_if_it_is_invisible() {
        for (opener, sender) in [(JOB, visible as fn(u32) -> Sender), (0, invisible)] {
            let mut used = written_by(opener, sender(JOB));
            assert!(!used.is_writer(sender(CHILD)));
            assert!(used.is_writer(sender(JOB)) && used.close(sender(JOB)));
            assert!(!used.is_writer(sender(CHILD)) && !used.is_writer(sender(JOB)));
        }
    }

    #[test]
    fn the_opener_and_a_writing_child_end_the_save_in_either_order() {
        for [first, last] in [[JOB, CHILD], [CHILD, JOB]] {
            let mut used = written_by(JOB, visible(CHILD));
            assert!(used.is_writer(visible(first)) && !used.close(visible(first)));
            assert!(used.is_writer(visible(last)) && used.close(visible(last)));
        }
    }
}
