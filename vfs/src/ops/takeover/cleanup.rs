//! Makes requests wait while the caches of an inherited or lost session are invalidated.
//!
//! Readers bypass the leases meanwhile, because the invalidation may wait for pages that they have
//! locked. They then miss what other mounts have not flushed.

use crate::ops::leases::freshness::{LeaseContext, RequestGuards};
use efc_common::Result;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a request checks whether the cleanup has ended.
const CLEANUP_POLL: Duration = Duration::from_millis(20);

impl LeaseContext {
    /// Calls `acquire` until it returns guards of the next session. The caller must hold nothing in
    /// the kernel that an invalidation waits for.
    pub(crate) async fn after_cleanup<Acquire: Future<Output = Result<RequestGuards>>>(
        &self,
        acquire: impl Fn() -> Acquire,
    ) -> Result<RequestGuards> {
        let begun = Instant::now();
        loop {
            let guards = acquire().await?;
            if !guards.bypassing || self.leases.valid_until() > Instant::now() || begun.elapsed() >= self.timeout {
                return Ok(guards);
            }
            drop(guards);
            sleep(CLEANUP_POLL).await;
        }
    }
}
