//! Tells whose changes must keep their order.
//!
//! The order of write-back protects a job from its own markers. If it held for a whole mount, one
//! user's refused file would hold back every other user's files, and one Pod would wait for another
//! Pod's uploads. So changes keep their order only within a *lane*, which is one user in one
//! volume.

use efc_common::fair::CallerId;

tokio::task_local! {
    static CURRENT: Lane;
}

/// One user in one volume. `None` stands for all, so the default keeps its order with every change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) struct Lane {
    /// A volume with a quota, or else a directory that is mounted on its own.
    pub(crate) volume: Option<CallerId>,
    /// The user's id on the host.
    pub(crate) user: Option<u32>,
}

fn may_be_equal<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.is_none() || other.is_none() || one == other
}

impl Lane {
    /// Returns the lane of the request that the running task serves.
    pub(crate) fn current() -> Lane {
        CURRENT.try_with(|lane| *lane).unwrap_or_default()
    }

    /// Runs `work` in this lane.
    pub(crate) fn run<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Returns whether the changes of two lanes must keep their order.
    pub(crate) fn overlaps(self, other: Lane) -> bool {
        may_be_equal(self.volume, other.volume) && may_be_equal(self.user, other.user)
    }

    /// Returns the narrowest lane that includes both.
    pub(crate) fn union(self, other: Lane) -> Lane {
        let volume = if self.volume == other.volume { self.volume } else { None };
        let user = if self.user == other.user { self.user } else { None };
        Lane { volume, user }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_two_users_keeps_its_order_with_both_but_not_with_other_volumes() {
        let lane = |volume: u64, user| Lane { volume: Some(CallerId::of(volume)), user: Some(user) };
        assert!(!lane(1, 1000).overlaps(lane(1, 1001)));
        assert!(!lane(1, 1000).overlaps(lane(2, 1000)));
        let shared = lane(1, 1000).union(lane(1, 1001));
        assert!(shared.overlaps(lane(1, 1000)) && shared.overlaps(lane(1, 1001)));
        assert!(!shared.overlaps(lane(2, 1000)));
        assert!(Lane::default().overlaps(lane(2, 1000)));
    }
}
