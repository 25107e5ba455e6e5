//! Asks workers for backing files, in which they keep whole files for the kernel (decision 0056).

use super::admin::manage_request;
use super::{FileRef, Peers, no_worker};
use crate::wire::unexpected;
use efc_common::block::BACKING_BYTES_MIN;
use efc_common::error::Context;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Backing, manage::Action};
use efc_proto::frame::Message;
use efc_proto::status::from_fail;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long an `open` may wait for this host's worker.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Sends `action` to this host's worker. Returns the state of the file's backing file there,
    /// and its descriptor if the action is [`Action::Open`] and it is ready.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if this host has no worker, and [`Kind::Timeout`] if that does
    /// not answer promptly.
    pub async fn local_backing(&self, file: &FileRef, action: Action) -> Result<(Backing, Option<OwnedFd>)> {
        let worker = self.inner.host_worker().ok_or_else(|| no_worker(None))?;
        let request = manage_request(file, action);
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let ask = async {
            let (_conn, mut replies) = self.inner.send(&worker, &request, deadline, 0, &mut false).await?;
            match replies.next().await?.message {
                Message::Managed(managed) => Ok((managed.backing(), replies.take_file())),
                Message::Fail(f) => Err(from_fail(&f)),
                other => Err(unexpected(&Some(other))),
            }
        };
        timeout(OPEN_TIMEOUT, ask).await.unwrap_or_else(|_| Err(Error::new(Kind::Timeout, "the worker is silent")))
    }

    /// Makes every worker assemble the backing file of `file`, if it is large enough for one. Each
    /// must already have all of its segments.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if a worker lacks a segment or the space, or any other failure of
    /// a worker.
    pub async fn assemble_everywhere(&self, file: &FileRef) -> Result<()> {
        let mut is_pending = file.size >= BACKING_BYTES_MIN;
        while std::mem::take(&mut is_pending) {
            for (worker, reply) in self.manage_each(file, Action::Assemble).await {
                let state = reply.context(format!("prepare for passthrough on worker {worker}"))?.backing();
                if state == Backing::Incomplete {
                    let text = format!("the file does not fit in the cache of worker {worker}; see `efc cache stat`");
                    return Err(Error::new(Kind::NoSpace, text));
                }
                is_pending |= state == Backing::Pending;
            }
        }
        Ok(())
    }
}
