//! Pins and unpins the entries of a slab (one cache tier).
//!
//! An entry belongs to one pin at a time, which is the first that has asked for it. When that pin
//! lets go, the next round of any other pin that covers the entry takes it.

use super::super::table::cost;
use super::{RECLAIM_MAX, Slab};
use efc_common::id::SegmentKey;
use efc_common::policy::PinMark;
use std::sync::atomic::Ordering::Relaxed;

impl Slab {
    /// Pins an entry, or unpins it for `None`. Returns whether it is present.
    pub(in super::super) fn pin(&self, key: &SegmentKey, pin: Option<PinMark>) -> bool {
        let mut guard = self.state.lock();
        let s = &mut *guard;
        let Some(entry) = s.find(key).cloned() else { return false };
        let before = entry.pin();
        match (before, pin) {
            (None, None) => return true,
            // A read confirms nothing, so it must not undo what the current round has marked.
            (Some(held), Some(asked)) if held.tag == asked.tag && asked.round == 0 => return true,
            (Some(held), Some(asked)) if held.tag != asked.tag && held.tag != 0 => return true,
            _ => {}
        }
        s.count_pin(&entry, false);
        entry.set_pin(pin);
        s.count_pin(&entry, true);
        if before.is_none() {
            s.policy.remove(entry.slot, cost(entry.len));
            entry.copy.store(0, Relaxed);
        } else if pin.is_none() {
            s.policy.insert(entry.slot, entry.candidate());
            s.expect_expiry(entry.expiry_ms());
        }
        drop(guard);
        let tag = pin.map(|mark| mark.tag);
        // Our reference keeps the slot from being reused while its record is rewritten.
        if let Some(index) = self.index.as_ref().filter(|_| tag != before.map(|mark| mark.tag))
            && let Err(e) = index.set_pinned(entry.slot, tag.is_some(), tag.unwrap_or(0))
        {
            self.io_error(&e);
        }
        true
    }

    /// Unpins the entries whose marks are `released`, and returns their number.
    pub(in super::super) fn release(&self, released: &dyn Fn(PinMark) -> bool) -> u64 {
        let mut count = 0;
        for from in (0..).step_by(RECLAIM_MAX) {
            let s = self.state.lock();
            let Some(rest) = s.slots.get(from..) else { break };
            let entries = rest.iter().take(RECLAIM_MAX).flatten();
            let keys = Vec::from_iter(entries.filter(|e| e.pin().is_some_and(released)).map(|e| e.key));
            drop(s);
            count += keys.iter().filter(|key| self.pin(key, None)).count() as u64;
        }
        count
    }

    /// Returns the tags of the pins that hold any entry.
    pub(in super::super) fn pin_tags(&self) -> Vec<u16> {
        self.state.lock().pin_tags.keys().copied().collect()
    }

    /// Returns whether `bytes` fit beside the entries that are pinned.
    pub(in super::super) fn has_room_to_pin(&self, bytes: u64) -> bool {
        let s = self.state.lock();
        !self.ejected() && s.pinned + bytes <= self.resident_limit(&s)
    }
}
