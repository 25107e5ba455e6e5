//! Decides which first reads of prefetched data count as reads from the origin.
//!
//! If none did, a cold epoch would show a hit rate near 100%. Several hosts may have such a file,
//! and none knows who reads it first. Each mount therefore counts as many bytes as its own
//! prefetches have fetched.

use parking_lot::Mutex;

/// The bytes that this client's prefetches have fetched, and that no read has counted yet.
#[derive(Default)]
pub(super) struct OwedBytes(Mutex<Balance>);

#[derive(Default)]
struct Balance {
    owed: u64,
    /// What the batches in flight may add.
    expected: u64,
    /// What workers have counted, perhaps of those batches. A read can overtake the reply to its
    /// batch, and must not use up what is owed for other files meanwhile.
    early: u64,
}

impl Balance {
    fn settle_early_reads(&mut self) {
        let due = self.early.saturating_sub(self.expected);
        self.early -= due;
        self.owed = self.owed.saturating_sub(due);
    }
}

/// A batch of prefetches that is in flight.
pub(super) struct ExpectedBatch<'a> {
    account: &'a OwedBytes,
    bytes: u64,
}

impl ExpectedBatch<'_> {
    /// Records that the batch has fetched `bytes` from the origin.
    pub(super) fn fetched(&self, bytes: u64) {
        self.account.0.lock().owed += bytes;
    }
}

impl Drop for ExpectedBatch<'_> {
    fn drop(&mut self) {
        let mut balance = self.account.0.lock();
        balance.expected -= self.bytes;
        balance.settle_early_reads();
    }
}

impl OwedBytes {
    /// Announces a batch that may fetch up to `bytes`.
    pub(super) fn expect(&self, bytes: u64) -> ExpectedBatch<'_> {
        self.0.lock().expected += bytes;
        ExpectedBatch { account: self, bytes }
    }

    /// Records a read that a worker has counted as one from the origin.
    pub(super) fn counted_by_worker(&self, bytes: u64) {
        let mut balance = self.0.lock();
        balance.early += bytes;
        balance.settle_early_reads();
    }

    /// Records a first read that needed no request, and returns whether it counts.
    pub(super) fn count_direct_read(&self, bytes: u64) -> bool {
        let mut balance = self.0.lock();
        let is_owed = balance.owed > 0;
        balance.owed = balance.owed.saturating_sub(bytes);
        is_owed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_overtakes_its_batch_leaves_other_files_their_count() {
        let account = OwedBytes::default();
        account.expect(8).fetched(8);
        let slow = account.expect(1000);
        account.counted_by_worker(1000);
        assert!(account.count_direct_read(8));
        slow.fetched(1000);
        drop(slow);
        assert!(!account.count_direct_read(8), "every fetched byte has been counted");
    }

    #[test]
    fn a_batch_that_fetches_nothing_adds_nothing() {
        let account = OwedBytes::default();
        account.expect(8).fetched(8);
        let failed = account.expect(1000);
        account.counted_by_worker(8);
        drop(failed);
        assert!(!account.count_direct_read(8));
    }
}
