//! The state of a *save*, in which a writer fills a file from nothing. This module does no I/O.
//!
//! A store replaces an object atomically. That keeps a checkpoint whole only if nothing is
//! committed before its writer has finished. A large save is therefore a *draft*, which recalls,
//! takeovers and background commits leave alone. A log is no save, and is stored as a local disk
//! would keep it. `docs/design/writes.md` draws the transitions.

use crate::content_kind::ContentKind;
use crate::pending::Failure;

/// The size from which a save is a draft. Other mounts see each write to a smaller one.
pub(super) const DRAFT_BYTES_MIN: u64 = 1 << 20;

/// How far a writer has come with replacing a file's whole content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Save {
    /// Nobody is doing that, or the file is a log. Any flush may publish it.
    None,
    /// A writer has begun the file empty, and nothing of it has been published.
    Begun {
        /// The size of the object that it will replace.
        former_bytes: Option<u64>,
        /// Whether the content is known to be no log.
        is_binary: bool,
    },
    /// The save has ended, and is due to be published.
    Finished,
    /// The save will never be published. The file counts as removed.
    Failed,
}

impl Save {
    pub(super) fn begin(former_bytes: Option<u64>) -> Save {
        Save::Begun { former_bytes, is_binary: false }
    }

    pub(super) fn is_begun(self) -> bool {
        matches!(self, Save::Begun { .. })
    }

    /// Returns whether the file may still turn out to be a log.
    pub(super) fn is_undecided(self) -> bool {
        matches!(self, Save::Begun { is_binary: false, .. })
    }

    /// Returns the size of the object that an unfinished save will replace, or 0.
    pub(super) fn former_bytes(self) -> u64 {
        if let Save::Begun { former_bytes: Some(bytes), .. } = self { bytes } else { 0 }
    }

    /// Returns whether only the end of the save may publish a file of this `size`.
    ///
    /// That also holds for the first bytes of a file that replaces a large one. A reader could
    /// otherwise destroy a checkpoint in the moment after its truncation.
    pub(super) fn is_draft(self, size: u64) -> bool {
        self.is_begun() && size.max(self.former_bytes()) >= DRAFT_BYTES_MIN
    }

    /// Returns the state once the file is known to be of this `kind`.
    pub(super) fn knowing(self, kind: ContentKind) -> Save {
        match (self, kind) {
            (Save::Begun { is_binary: false, .. }, ContentKind::Log) => Save::None,
            (Save::Begun { former_bytes, .. }, ContentKind::Binary) => Save::Begun { former_bytes, is_binary: true },
            _ => self,
        }
    }

    /// Returns the state after `data` is written at `offset` to a file of this `size`.
    pub(super) fn written(self, size: u64, offset: u64, data: &[u8]) -> Save {
        match self.is_undecided() {
            // A logger whose file `logrotate` has emptied goes on at its former offset.
            true if offset > size && ContentKind::is_log(data) => Save::None,
            true if offset > size => self.knowing(ContentKind::Binary),
            true => self.knowing(ContentKind::of(offset, data)),
            false => self,
        }
    }

    /// Returns the state after the writer's last close or an `fsync`.
    pub(super) fn finished(self) -> Save {
        match self {
            Save::Begun { is_binary: true, .. } => Save::Finished,
            Save::Begun { .. } => Save::None,
            other => other,
        }
    }

    /// Returns whether a file of this `size` must not take its name after this `failure`.
    pub(super) fn is_spoiled_by(self, failure: Failure, size: u64) -> bool {
        let has_former = self.former_bytes() > 0;
        match failure {
            Failure::Write { end } => self.is_draft(size.max(end)),
            // A small file under a new name harms nothing, and may be a log in an unknown format.
            Failure::Killed => has_former || self.is_draft(size),
            Failure::Abandoned => has_former && size == 0,
            Failure::SessionEnded | Failure::Stopped => self.is_draft(size),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: u64 = DRAFT_BYTES_MIN;
    const FAILURES: [Failure; 5] =
        [Failure::Write { end: LARGE }, Failure::Killed, Failure::Abandoned, Failure::SessionEnded, Failure::Stopped];

    #[test]
    fn a_log_is_no_draft_at_any_size_and_nothing_spoils_it() {
        let log = Save::begin(Some(LARGE)).written(0, 0, b"step").written(4, 4, b"\n").written(5, 5, b"\0");
        assert_eq!(Save::begin(Some(LARGE)).written(0, LARGE, b"after a rotation\n"), log);
        for size in [0, 6, 100 * LARGE] {
            assert!(!log.is_draft(size));
            assert!(FAILURES.iter().all(|failure| !log.is_spoiled_by(*failure, size)));
        }
    }

    #[test]
    fn later_text_does_not_turn_a_checkpoint_into_a_log() {
        for first in [Save::begin(None).written(0, 0, b"PK\x03"), Save::begin(None).written(0, 3, b"\0\n")] {
            let save = first.written(5, 0, b"text\n");
            assert!(save.is_draft(LARGE) && save.is_spoiled_by(Failure::Killed, LARGE));
            assert_eq!(save.finished(), Save::Finished);
        }
    }

    #[test]
    fn a_killed_save_replaces_nothing_and_a_finished_one_outlasts_every_failure() {
        let small = |former| Save::begin(former).written(0, 0, b"\0");
        assert!(small(Some(1)).is_spoiled_by(Failure::Killed, 1));
        assert!(!small(None).is_spoiled_by(Failure::Killed, 1));
        assert!(FAILURES.iter().all(|failure| !small(Some(LARGE)).finished().is_spoiled_by(*failure, LARGE)));
    }
}
