//! Caches the origin's `statfs` result.
//!
//! The supervisor (the process that restarts a failed mount process) calls `statfs` every second as
//! a health check. While that call is in flight, an unmount fails with EBUSY. The reply must
//! therefore not depend on a slow or dead origin.

use efc_backend::{DynBackend, FsStats};
use efc_common::Result;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A result younger than this is returned without contacting the origin.
const FRESH_AGE: Duration = Duration::from_secs(2);
/// A result younger than this is returned while it is refreshed in the background. An older result
/// is only returned if the refresh times out or is already in flight.
const STALE_AGE: Duration = Duration::from_secs(10);
/// How long to wait for the origin. This is short so that `df` does not hang.
const STATFS_TIMEOUT: Duration = Duration::from_secs(1);
/// The capacity reported for object stores, which have no limit (1 PiB).
const UNLIMITED_BYTES: u64 = 1 << 50;

pub(super) struct Capacity {
    backend: DynBackend,
    last: Arc<Mutex<Option<(Instant, FsStats)>>>,
    /// Locked while a request to the origin is in flight.
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

impl Capacity {
    pub(super) fn of(backend: DynBackend) -> Capacity {
        Capacity { backend, last: Arc::default(), refreshing: Arc::default() }
    }

    /// Returns recent statistics, or all zeros if the origin has not replied yet.
    pub(super) async fn get(&self) -> Result<FsStats> {
        if !self.backend.capabilities().statfs {
            let space = FsStats {
                total_bytes: UNLIMITED_BYTES,
                free_bytes: UNLIMITED_BYTES,
                available_bytes: UNLIMITED_BYTES,
                ..FsStats::default()
            };
            return Ok(space);
        }
        let known = *self.last.lock();
        if let Some((_, stats)) = known.filter(|(at, _)| at.elapsed() < FRESH_AGE) {
            return Ok(stats);
        }
        let Ok(guard) = self.refreshing.clone().try_lock_owned() else {
            if known.is_none() {
                // Wait for the request in flight and share its result.
                let _ = tokio::time::timeout(STATFS_TIMEOUT, self.refreshing.lock()).await;
            }
            return Ok(self.last.lock().unwrap_or((Instant::now(), FsStats::default())).1);
        };
        let backend = self.backend.clone();
        let last = self.last.clone();
        let refresh = tokio::spawn(async move {
            let result = backend.statfs().await;
            if let Ok(stats) = &result {
                *last.lock() = Some((Instant::now(), *stats));
            }
            drop(guard);
            result
        });
        if let Some((_, stats)) = known.filter(|(at, _)| at.elapsed() < STALE_AGE) {
            return Ok(stats);
        }
        match tokio::time::timeout(STATFS_TIMEOUT, refresh).await {
            Ok(Ok(result)) => result,
            // The origin has not replied in time.
            Ok(Err(_)) | Err(_) => Ok(known.map(|(_, stats)| stats).unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_backend::connect::connect_counted;
    use efc_common::source::{SecretRef, SourceSpec};
    use futures::FutureExt;

    #[tokio::test]
    async fn cached_result_is_returned_during_a_refresh() {
        let dir = tempfile::tempdir().expect("dir");
        let options = [("fault".to_string(), "latency=400ms".to_string())].into();
        let url = format!("file://{}", dir.path().display());
        let spec = SourceSpec::parse(&url, options, SecretRef::default()).expect("spec");
        let capacity = Capacity::of(connect_counted(&spec, None).await.expect("origin").backend);
        let (one, other) = tokio::join!(capacity.get(), capacity.get());
        let one = one.expect("space");
        let other = other.expect("space");
        assert!(one.total_bytes > 0);
        assert_eq!(one.total_bytes, other.total_bytes, "concurrent calls should share one result");
        tokio::time::sleep(FRESH_AGE).await;
        let begun = Instant::now();
        let at_once = capacity.get().now_or_never().expect("the call should not wait for the origin");
        assert_eq!(at_once.expect("space").total_bytes, one.total_bytes);
        drop(capacity.refreshing.lock().await);
        let (at, _) = capacity.last.lock().expect("cached result");
        assert!(at > begun, "the result should have been refreshed");
    }
}
