//! Divides the remaining quota of each volume (a directory with limits) among the mounts that write
//! to the volume.
//!
//! Contacting the leader for every write would be too slow. Instead, a mount gets an *allowance* in
//! advance and reports its usage once per second. A volume's usage plus all allowances must not
//! exceed its limit.
//!
//! Near the limit, allowances shrink and mounts return the part that they do not need. A write
//! therefore fails only when the volume is really full, not when other mounts have reserved the
//! rest.
//!
//! Allowances exist only in the leader's memory. A new leader learns them from the mounts' next
//! reports. Until then, a volume can exceed its limit by the sum of the old allowances.

use crate::state::VolumeRecord;
use efc_common::amount::Amount;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// An allowance lapses after this long without a report. A mount with an allowance reports every
/// second, so a silent mount is either dead or has no need for an allowance.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Beyond its needs, a mount gets at most `1 / SHARE` of the free quota.
const SHARE: i64 = 8;

/// A mount's request for an allowance on one volume.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AllowanceRequest {
    /// The unused allowance that the mount keeps.
    pub(crate) keeps: Amount,
    /// The additional amount that blocked writes need.
    pub(crate) needs: Amount,
    /// An optional extra amount, so that the mount need not ask again soon.
    pub(crate) likes: Amount,
}

/// The reply to an [`AllowanceRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllowanceReply {
    /// The allowance grows by this amount.
    Granted(Amount),
    /// The volume is full.
    Full,
    /// Other mounts have reserved the remaining quota. They may return it, so the mount should
    /// retry.
    Later,
}

/// One mount's allowance on one volume.
struct Allowance {
    amount: Amount,
    reported_at: Instant,
}

/// All allowances, by volume id and then by mount id.
#[derive(Default)]
pub(crate) struct Allowances {
    all: Mutex<HashMap<u64, HashMap<u64, Allowance>>>,
}

impl Allowances {
    /// Decides a mount's request. `volume` must already include the usage that the mount has
    /// reported.
    pub(crate) fn request(
        &self,
        volume: &VolumeRecord,
        mount: u64,
        ask: AllowanceRequest,
        now: Instant,
    ) -> AllowanceReply {
        let mut all = self.all.lock();
        let allowances = all.entry(volume.id).or_default();
        allowances.retain(|_, allowance| now.saturating_duration_since(allowance.reported_at) < SILENCE_MAX);
        allowances.remove(&mount);
        // A mount that kept writing while the masters were unreachable may have overdrawn its
        // allowance. Count a negative allowance as zero, or it would add to the free quota.
        let others =
            allowances.values().fold(Amount::ZERO, |sum, allowance| sum + allowance.amount.zip(Amount::ZERO, i64::max));
        let free = volume.left() - ask.keeps;
        let answer = if (free - others).holds(ask.needs) {
            let ahead = (free - others - ask.needs).zip(ask.likes, |free, likes| likes.min(free / SHARE).max(0));
            AllowanceReply::Granted(ask.needs + ahead)
        } else if free.holds(ask.needs) {
            AllowanceReply::Later
        } else {
            AllowanceReply::Full
        };
        let more = if let AllowanceReply::Granted(more) = answer { more } else { Amount::ZERO };
        let amount = ask.keeps + more;
        if amount != Amount::ZERO {
            allowances.insert(mount, Allowance { amount, reported_at: now });
        }
        if allowances.is_empty() {
            all.remove(&volume.id);
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes(bytes: i64) -> Amount {
        Amount { bytes, files: 0 }
    }

    fn volume(limit: i64, used: i64) -> VolumeRecord {
        let source = r#"{"kind":"file","endpoint":"","bucket":"","path":"/d"}"#.to_string();
        VolumeRecord::new("v".into(), source, String::new(), "keep".into(), bytes(limit), bytes(used), 0)
            .expect("a volume")
    }

    #[test]
    fn a_mount_is_refused_only_when_the_volume_is_full() {
        let allowances = Allowances::default();
        let now = Instant::now();
        let ask = |used, mount, keeps, needs, likes| {
            let ask = AllowanceRequest { keeps: bytes(keeps), needs: bytes(needs), likes: bytes(likes) };
            allowances.request(&volume(1000, used), mount, ask, now)
        };
        assert_eq!(
            ask(0, 1, 0, 100, 500),
            AllowanceReply::Granted(bytes(212)),
            "the mount should get what it needs plus an eighth of the rest"
        );
        assert_eq!(ask(0, 2, 0, 789, 0), AllowanceReply::Later, "mount 1 may still return its allowance");
        assert_eq!(ask(0, 2, 0, 788, 0), AllowanceReply::Granted(bytes(788)));
        assert_eq!(ask(200, 1, 12, 1, 0), AllowanceReply::Later);
        // The second mount has used up its allowance.
        assert_eq!(ask(988, 2, 0, 0, 0), AllowanceReply::Granted(bytes(0)));
        assert_eq!(ask(988, 1, 12, 1, 0), AllowanceReply::Full);
        assert_eq!(ask(1000, 1, 0, 0, 500), AllowanceReply::Granted(bytes(0)));
        let dead = now + SILENCE_MAX;
        assert_eq!(
            allowances.request(
                &volume(1000, 0),
                3,
                AllowanceRequest { needs: bytes(1000), ..AllowanceRequest::default() },
                dead
            ),
            AllowanceReply::Granted(bytes(1000))
        );
        // A volume without a limit grants any request.
        assert!(matches!(
            allowances.request(
                &volume(0, 5),
                1,
                AllowanceRequest { needs: bytes(i64::MAX / 16), ..AllowanceRequest::default() },
                now
            ),
            AllowanceReply::Granted(_)
        ));
    }

    proptest! {
        #[test]
        fn the_limit_holds_whatever_mounts_do(steps in proptest::collection::vec((0u64..4, 0i64..60, 0i64..100, 0i64..100), 1..200)) {
            let allowances = Allowances::default();
            let now = Instant::now();
            let mut used = 0;
            let mut has = [0i64; 4];
            for (mount, uses, needs, likes) in steps {
                let uses = uses.min(has[mount as usize]);
                used += uses;
                let keeps = (has[mount as usize] - uses) / 2;
                let ask = AllowanceRequest { keeps: bytes(keeps), needs: bytes(needs), likes: bytes(likes) };
                let answer = allowances.request(&volume(1000, used), mount, ask, now);
                has[mount as usize] = keeps + if let AllowanceReply::Granted(more) = answer { more.bytes } else { 0 };
                prop_assert!(used + has.iter().sum::<i64>() <= 1000);
                prop_assert!(answer != AllowanceReply::Full || used + keeps + needs > 1000);
            }
        }
    }
}
