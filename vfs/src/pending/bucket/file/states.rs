//! The states of a file's content and name. `docs/design/writes.md` draws the transitions.

use super::Base;

/// How a file differs from its object at the store.
#[derive(Debug)]
pub(in crate::pending::bucket) enum Changes {
    /// It has none, and its object must be fetched before the next use.
    Unloaded,
    /// It has none.
    Clean,
    /// Only its metadata has changed.
    Attributes,
    /// Its content is its base with the staged writes on top. A new file has no base.
    Staged {
        /// Whether it has only grown since it was clean or empty.
        has_only_grown: bool,
    },
    /// Like `Staged`, but the base is another file's object. See `copies`.
    Copy {
        /// Whether it has been written since it was copied.
        is_written: bool,
    },
    /// It is a gateway's upload that consists of these objects, each with its size.
    Joined(Vec<(Base, u64)>),
}

impl Changes {
    /// Returns whether the store lacks the file's content.
    pub(in crate::pending::bucket) fn has_content(&self) -> bool {
        matches!(self, Changes::Staged { .. } | Changes::Copy { .. } | Changes::Joined(_))
    }

    /// Returns whether the store lacks the file's content or its metadata.
    pub(in crate::pending::bucket) fn has_any(&self) -> bool {
        !matches!(self, Changes::Unloaded | Changes::Clean)
    }

    /// Returns whether the base is another file's object.
    pub(in crate::pending::bucket) fn has_foreign_base(&self) -> bool {
        matches!(self, Changes::Copy { .. })
    }

    /// Records a change to the metadata.
    pub(in crate::pending::bucket) fn set_attributes(&mut self) {
        if !self.has_any() {
            *self = Changes::Attributes;
        }
    }

    /// Records a change to the content, which `keeps_bytes` if it only adds to the end.
    pub(in crate::pending::bucket) fn write(&mut self, keeps_bytes: bool) {
        *self = match self {
            Changes::Copy { .. } => Changes::Copy { is_written: true },
            Changes::Staged { has_only_grown } => Changes::Staged { has_only_grown: *has_only_grown && keeps_bytes },
            _ => Changes::Staged { has_only_grown: keeps_bytes },
        };
    }

    /// Records that an object of the file itself has become the base.
    pub(in crate::pending::bucket) fn take_own_base(&mut self) {
        if self.has_foreign_base() {
            *self = Changes::Staged { has_only_grown: false };
        }
    }
}

/// Whether a file still has its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::pending::bucket) enum Presence {
    /// It has.
    Present,
    /// Another mount was about to remove or replace it. That may have failed.
    PerhapsRemoved,
    /// It lives on only for its descriptors.
    Removed,
}
