//! Checks whether a recorded history of operations is linearizable.
//!
//! For each object, the checker searches for a total order of all operations in which every result
//! is correct. The order must respect real time, so an operation that returned before another one
//! started comes first.
//!
//! The search follows Wing and Gong ("Testing and verifying concurrent objects", 1993). Threads are
//! sequential, so a search node consists of one index per thread and the object's state. The
//! history is checked in rounds, and nothing runs between them. The possible final states of one
//! round are the initial states of the next.

use std::collections::HashSet;
use std::hash::Hash;

/// A completed operation with its result, and the times at which it started and returned.
#[derive(Debug, Clone)]
pub(crate) struct TimedOp<O> {
    pub(crate) begun: u64,
    pub(crate) ended: u64,
    pub(crate) what: O,
}

/// The sequential specification of an object.
pub(crate) trait Model: Clone + Eq + Hash + std::fmt::Debug {
    type Operation: Clone + std::fmt::Debug;

    /// Returns the state after `op`, or `None` if the result of `op` is impossible in this state.
    fn apply(&self, op: &Self::Operation) -> Option<Self>;
}

/// Returns all possible final states of a round, given its possible initial states.
///
/// If no valid order exists, the error shows how far the search got and which operations were
/// pending.
pub(crate) fn round<M: Model>(
    begin: &HashSet<M>,
    threads: &[Vec<TimedOp<M::Operation>>],
) -> Result<HashSet<M>, String> {
    let mut ends = HashSet::new();
    let mut furthest = (Vec::new(), None);
    let mut seen: HashSet<(Vec<usize>, M)> = HashSet::new();
    let mut open: Vec<(Vec<usize>, M)> = begin.iter().map(|m| (vec![0; threads.len()], m.clone())).collect();
    while let Some((at, state)) = open.pop() {
        if !seen.insert((at.clone(), state.clone())) {
            continue;
        }
        if at.iter().sum::<usize>() > furthest.0.iter().sum() || furthest.1.is_none() {
            furthest = (at.clone(), Some(state.clone()));
        }
        let pending = |t: usize| threads[t].get(at[t]);
        // The next operation must have started before any other pending operation returned.
        let Some(first_end) = (0..threads.len()).filter_map(|t| pending(t).map(|o| o.ended)).min() else {
            ends.insert(state);
            continue;
        };
        for t in 0..threads.len() {
            let Some(next) = pending(t).filter(|o| o.begun <= first_end) else { continue };
            if let Some(after) = state.apply(&next.what) {
                let mut at = at.clone();
                at[t] += 1;
                open.push((at, after));
            }
        }
    }
    let (at, Some(state)) = furthest else { return Ok(ends) };
    if ends.is_empty() {
        let shown = |t: usize| {
            let near = threads[t].iter().enumerate().skip(at[t].saturating_sub(6)).take(9);
            let line = |(i, o): (usize, &TimedOp<M::Operation>)| {
                let mark = if i < at[t] { "ordered" } else { "pending" };
                format!("  thread {t} {mark} {:>12}..{:>12} {:?}", o.begun, o.ended, o.what)
            };
            near.map(line).collect::<Vec<_>>().join("\n")
        };
        let lanes: Vec<String> = (0..threads.len()).map(shown).collect();
        return Err(format!("no valid order continues from the state {state:?}\n{}", lanes.join("\n")));
    }
    Ok(ends)
}

/// A file that is always overwritten completely.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct Register(pub(crate) u64);

#[derive(Debug, Clone)]
pub(crate) enum RegisterOp {
    Write(u64),
    Read(u64),
    /// A read that saw parts of several writes. Reads are not atomic with respect to writes, so
    /// this is allowed if one of those writes was in flight.
    Torn(Vec<u64>),
}

impl Model for Register {
    type Operation = RegisterOp;
    fn apply(&self, op: &RegisterOp) -> Option<Self> {
        match op {
            RegisterOp::Write(v) => Some(Register(*v)),
            RegisterOp::Read(v) => (*v == self.0).then(|| self.clone()),
            RegisterOp::Torn(_) => Some(self.clone()),
        }
    }
}

/// Describes every torn read that was not concurrent with any of the writes that it saw.
pub(crate) fn torn(threads: &[Vec<TimedOp<RegisterOp>>]) -> Vec<String> {
    let all = || threads.iter().flatten();
    let writing = |torn: &TimedOp<RegisterOp>, parts: &[u64]| {
        let overlaps = |w: &&TimedOp<RegisterOp>| w.begun < torn.ended && torn.begun < w.ended;
        all().filter(overlaps).any(|w| matches!(w.what, RegisterOp::Write(v) if parts.contains(&v)))
    };
    let wrong = |op: &TimedOp<RegisterOp>| match &op.what {
        RegisterOp::Torn(parts) if !writing(op, parts) => Some(format!("torn, and nobody was writing: {op:?}")),
        _ => None,
    };
    all().filter_map(wrong).collect()
}

/// An append-only file, modelled as a record count and an order-dependent digest.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct Log {
    pub(crate) count: u64,
    pub(crate) digest: u64,
}

impl Log {
    pub(crate) fn with(&self, record: u64) -> Log {
        let mixed = (self.digest ^ record).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
        Log { count: self.count + 1, digest: mixed }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum LogOp {
    Append(u64),
    Read(Log),
    /// The number of records, derived from the size that `stat` returned.
    Count(u64),
}

impl Model for Log {
    type Operation = LogOp;
    fn apply(&self, op: &LogOp) -> Option<Self> {
        match op {
            LogOp::Append(record) => Some(self.with(*record)),
            LogOp::Read(seen) => (seen == self).then(|| self.clone()),
            LogOp::Count(n) => (*n == self.count).then(|| self.clone()),
        }
    }
}

/// A bit set of the names that exist in two directories.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct NameSet(pub(crate) u32);

#[derive(Debug, Clone)]
pub(crate) enum NameOp {
    /// Creates a name with `O_CREAT | O_EXCL`. The flag is true if that succeeded.
    Create(u32, bool),
    /// Removes a name. The flag is true if the name existed.
    Unlink(u32, bool),
    /// Renames the first name to the second. The flag is true if the first name existed.
    Rename(u32, u32, bool),
    Stat(u32, bool),
    /// Lists a directory. The fields are the mask of its possible names and the names that were
    /// seen.
    List(u32, u32),
}

impl Model for NameSet {
    type Operation = NameOp;
    fn apply(&self, op: &NameOp) -> Option<Self> {
        let has = |n: u32| self.0 >> n & 1 == 1;
        match *op {
            NameOp::Create(n, made) => (made != has(n)).then_some(NameSet(self.0 | 1 << n)),
            NameOp::Unlink(n, was) => (was == has(n)).then_some(NameSet(self.0 & !(1 << n))),
            NameOp::Rename(from, to, was) if was == has(from) => {
                Some(if was && from != to { NameSet(self.0 & !(1 << from) | 1 << to) } else { self.clone() })
            }
            NameOp::Rename(..) => None,
            NameOp::Stat(n, was) => (was == has(n)).then(|| self.clone()),
            NameOp::List(mask, seen) => (self.0 & mask == seen).then(|| self.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op<O>(begun: u64, ended: u64, what: O) -> TimedOp<O> {
        TimedOp { begun, ended, what }
    }

    fn ends(threads: &[Vec<TimedOp<RegisterOp>>]) -> usize {
        round(&HashSet::from([Register(0)]), threads).map_or(0, |ends| ends.len())
    }

    #[test]
    fn a_read_that_began_after_a_write_had_returned_sees_it() {
        use RegisterOp::{Read, Torn, Write};
        assert_eq!(ends(&[vec![op(0, 10, Write(1))], vec![op(11, 12, Read(1))]]), 1);
        assert_eq!(ends(&[vec![op(0, 10, Write(1))], vec![op(11, 12, Read(0))]]), 0);
        assert_eq!(ends(&[vec![op(0, 10, Write(1))], vec![op(9, 12, Read(0))]]), 1, "the read is concurrent");
        // Once one reader has seen a value, no later reader may see an older one.
        let back = [vec![op(0, 100, Write(1))], vec![op(1, 2, Read(1))], vec![op(3, 4, Read(0))]];
        assert_eq!(ends(&back), 0);
        let parts = vec![op(20, 30, Torn(vec![1, 2]))];
        assert!(torn(&[vec![op(0, 25, Write(2))], parts.clone()]).is_empty());
        assert_eq!(torn(&[vec![op(0, 10, Write(2))], parts]).len(), 1);
        let two = [vec![op(0, 100, Write(1))], vec![op(0, 100, Write(2))]];
        assert_eq!(ends(&two), 2);
    }

    #[test]
    fn the_name_and_log_models_match_file_system_semantics() {
        let names = NameSet::default().apply(&NameOp::Create(3, true)).unwrap();
        assert!(names.apply(&NameOp::Create(3, true)).is_none() && names.apply(&NameOp::Create(3, false)).is_some());
        let moved = names.apply(&NameOp::Rename(3, 0, true)).unwrap();
        assert_eq!(moved, NameSet(1));
        assert!(moved.apply(&NameOp::List(0b1111, 0b1)).is_some() && moved.apply(&NameOp::Stat(3, true)).is_none());
        let log = Log::default().with(5).with(6);
        assert!(log.apply(&LogOp::Read(Log::default().with(6).with(5))).is_none());
        assert!(log.apply(&LogOp::Count(2)).is_some());
    }
}
