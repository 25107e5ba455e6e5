//! The order of write-back, which keeps a reader from being misled after a host has died.
//!
//! Programs mark work as complete with an empty file or a rename, and remove such a *marker*
//! before they replace its data. Three rules protect them, and still let small files travel
//! concurrently:
//!
//! 1. Nothing reaches the origin before a file above 1 MiB that was closed ahead of it.
//! 2. A marker waits for everything ahead of it.
//! 3. Only another removal may overtake a removal.
//!
//! If a closed file then loses its name to another writer, a marker must not mark that writer's
//! content as complete. See [`may_mark_complete`].
//!
//! A bucket's log, a NAS's log and a worker that uploads replicas each keep their own queue.

/// Everything that follows a larger file waits for it.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// For how long after a conflict a new name may be its marker. Some programs never sync.
pub const MARKER_SECS: i64 = 60;

/// What matters about a change for its order. If the order of some closed files is unknown, it is
/// safe to sort them by this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// A closed file above 1 MiB.
    Large,
    /// Any other file with content, a directory or a change of attributes.
    Small,
    /// An empty file, a rename or a link.
    Marker,
    /// The removal of a name.
    Removal,
}

impl Class {
    /// All classes.
    pub const ALL: [Class; 4] = [Class::Large, Class::Small, Class::Marker, Class::Removal];

    /// Returns the class of a closed file of `size` bytes.
    pub fn of_file(size: u64) -> Class {
        match size {
            0 => Class::Marker,
            1..=SMALL_BYTES_MAX => Class::Small,
            _ => Class::Large,
        }
    }

    /// Returns whether a change of this class must not overtake an `earlier` one.
    pub fn waits_for(self, earlier: Class) -> bool {
        self == Class::Marker || earlier == Class::Large || earlier == Class::Removal && self != Class::Removal
    }
}

/// Returns whether a marker may mark a file as complete that has lost its name, unknown to its
/// program.
///
/// `marker` is the path of its directory, which ends in a slash, and when it was made. `lost` is
/// the file's path and the time of the conflict. Times are in seconds. An empty path of the file
/// stands for any.
pub fn may_mark_complete((dir, made): (&[u8], i64), (lost, at): (&[u8], i64)) -> bool {
    (lost.is_empty() || lost.starts_with(dir)) && made <= at.saturating_add(MARKER_SECS)
}

#[cfg(test)]
mod tests {
    use super::Class::{Large, Marker, Removal, Small};
    use super::*;

    #[test]
    fn each_class_waits_for_these() {
        let table: [(Class, &[Class]); 4] = [
            (Large, &[Large, Removal]),
            (Small, &[Large, Removal]),
            (Marker, &[Large, Small, Marker, Removal]),
            (Removal, &[Large]),
        ];
        for (later, expected) in table {
            assert_eq!(Vec::from_iter(Class::ALL.into_iter().filter(|c| later.waits_for(*c))), expected, "{later:?}");
        }
        assert_eq!([0, 1, 1 << 20, (1 << 20) + 1].map(Class::of_file), [Marker, Small, Small, Large]);
    }

    #[test]
    fn a_marker_covers_what_is_beside_or_below_it_for_a_minute() {
        let covers = |dir: &str, made| may_mark_complete((dir.as_bytes(), made), (b"run/7/weights", 100));
        assert_eq!(["", "run/", "run/7/", "run/8/"].map(|dir| covers(dir, 100)), [true, true, true, false]);
        assert_eq!([0, 160, 161].map(|made| covers("run/", made)), [true, true, false]);
    }
}
