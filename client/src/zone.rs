//! Keeps a process's reads within its zone (decision 0062).
//!
//! Clouds bill each byte that crosses between zones, and nothing for reading a bucket. The workers
//! of each zone therefore form a cache of their own for file data. Listings still have one owner in
//! the whole ring, so that one message invalidates them for everybody.

use crate::ring::RingWatch;
use arc_swap::ArcSwapOption;
use efc_common::host;
use efc_common::ring::{Member, Ring};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often a process without a zone looks whether its host has got one.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// What one version of the ring means for this process.
pub struct Zone {
    /// Empty if it is unknown.
    pub name: String,
    /// The workers that cache this process's file data.
    pub ring: Arc<Ring>,
    whole: Arc<Ring>,
    has_several_zones: bool,
    found_at: Instant,
}

impl Zone {
    /// Returns whether `member` is known to be in another zone.
    pub fn excludes(&self, member: &Member) -> bool {
        !self.name.is_empty() && !member.zone.is_empty() && member.zone != self.name
    }

    /// Returns whether traffic with the worker `id` leaves the zone. Without a zone of our own, any
    /// traffic may.
    pub(crate) fn is_left_for(&self, id: &str) -> bool {
        if self.name.is_empty() {
            return self.has_several_zones;
        }
        self.whole.member(id).is_some_and(|member| self.excludes(member))
    }
}

/// Follows the workers of this process's zone.
pub(crate) struct ZoneWatch {
    ring: Arc<RingWatch>,
    configured: String,
    host: String,
    latest: ArcSwapOption<Zone>,
}

impl ZoneWatch {
    /// Unless a zone is `configured`, it is the one in [`host::zone_file`], or else that of a
    /// worker on `host`.
    pub(crate) fn new(ring: Arc<RingWatch>, configured: String, host: String) -> ZoneWatch {
        ZoneWatch { ring, configured, host, latest: ArcSwapOption::empty() }
    }

    pub(crate) fn current(&self) -> Arc<Zone> {
        let whole = self.ring.current();
        let former = self.latest.load_full();
        if let Some(zone) = &former
            && Arc::ptr_eq(&zone.whole, &whole)
            && (!zone.name.is_empty() || zone.found_at.elapsed() < LOOK_EVERY)
        {
            return zone.clone();
        }
        // A host stays in its zone when its worker leaves.
        let name = self.find_name(&whole).or(former.map(|zone| zone.name.clone())).unwrap_or_default();
        let ring = self.ring.zone_ring(&name);
        let has_several_zones = whole.zones().len() > 1;
        let zone = Arc::new(Zone { name, ring, whole, has_several_zones, found_at: Instant::now() });
        self.latest.store(Some(zone.clone()));
        zone
    }

    fn find_name(&self, whole: &Ring) -> Option<String> {
        if !self.configured.is_empty() {
            return Some(self.configured.clone());
        }
        let is_here = |member: &&Member| !self.host.is_empty() && member.host == self.host && !member.zone.is_empty();
        host::zone().or_else(|| Some(whole.members().iter().find(is_here)?.zone.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::{RingEpoch, WorkerId};

    /// Each name is a worker and its host, and begins with its zone.
    fn ring(epoch: u64, names: &[&str]) -> Ring {
        let member = |name: &&str| Member {
            id: WorkerId(name.to_string()),
            addr: String::new(),
            unix: String::new(),
            host: name.to_string(),
            zone: name[..1].into(),
            weight: 1,
        };
        Ring::new(RingEpoch(epoch), names.iter().map(member).collect())
    }

    fn workers(watch: &ZoneWatch) -> String {
        watch.current().ring.members().iter().map(|member| member.id.0.as_str()).collect()
    }

    #[test]
    fn a_host_keeps_its_zone_while_that_has_workers() {
        let whole = RingWatch::fixed(ring(1, &["a1", "a2", "b1"]));
        let watch = ZoneWatch::new(whole.clone(), String::new(), "a1".into());
        assert_eq!(workers(&watch), "a1a2");
        whole.swap(ring(2, &["a2", "b1"]));
        assert_eq!(workers(&watch), "a2");
        whole.swap(ring(3, &["b1"]));
        assert_eq!(workers(&watch), "b1");
        assert!(watch.current().is_left_for("b1"));
        whole.swap(ring(4, &["a2", "b1"]));
        assert_eq!(workers(&watch), "a2");
        assert!(!watch.current().is_left_for("a2"));
    }

    #[test]
    fn the_option_wins_and_a_host_without_a_zone_uses_all_workers() {
        let whole = RingWatch::fixed(ring(1, &["a1", "b1"]));
        assert_eq!(workers(&ZoneWatch::new(whole.clone(), "b".into(), "a1".into())), "b1");
        assert_eq!(workers(&ZoneWatch::new(whole, String::new(), "other".into())), "a1b1");
    }
}
