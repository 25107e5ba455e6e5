//! Tells tenants what has changed.
//!
//! A tenant must delay nobody, so it holds no leases. Writers instead report their paths to the
//! leader after each change, and tenants poll for those of their datasets. Other readers poll for
//! what tenants have changed. Nobody waits for any of this, and what is lost shows after the TTL.

use crate::ops::FsCore;
use bytes::Bytes;
use efc_client::master::MasterClient;
use efc_common::hint::HINT_KEYS_MAX;
use efc_common::source::SourceSpec;
use efc_proto::control::{ChangedPaths, WatchChangesRequest};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;
use tracing::debug;

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The most paths that wait for a report. Further ones are dropped.
const UNREPORTED_MAX: usize = 1 << 16;

/// The changed paths that the leader has not heard of, from the source's top.
#[derive(Clone, Default)]
pub(crate) struct Unreported(Arc<Mutex<HashSet<Bytes>>>);

/// A change that is running. Dropping this queues its path, because a failed one may have happened.
pub(crate) struct Change(Option<(Unreported, Bytes)>);

impl Drop for Change {
    fn drop(&mut self) {
        let Some((unreported, path)) = self.0.take() else { return };
        let mut paths = unreported.0.lock();
        if paths.len() < UNREPORTED_MAX {
            paths.insert(path);
        }
    }
}

impl FsCore {
    /// Begins a change to `name` in the directory `node`, or to `node` itself if `name` is empty.
    pub(crate) fn begin_news(&self, node: u64, name: &[u8]) -> Change {
        let Some(unreported) = &self.unreported else { return Change(None) };
        let Some(inode) = self.namespace.get(node).filter(|inode| !inode.is_nameless()) else { return Change(None) };
        let mut names = inode.names_from_root();
        names.extend((!name.is_empty()).then(|| Bytes::copy_from_slice(name)));
        Change(Some((unreported.clone(), names.join(&b'/').into())))
    }

    /// Reports the changes to the source `spec` until the file system stops.
    pub(crate) async fn tell_changes(core: Weak<FsCore>, master: MasterClient, spec: SourceSpec) {
        let origin = Bytes::copy_from_slice(&spec.id().0);
        let top = spec.top();
        let in_store = |path: &Bytes| {
            let parts = Vec::from_iter([top.as_bytes(), path].into_iter().filter(|part| !part.is_empty()));
            Bytes::from(parts.join(&b'/'))
        };
        loop {
            sleep(REPORT_INTERVAL).await;
            let Some(paths) = core.upgrade().map(|s| s.take_stored_changes()) else { return };
            for chunk in paths.chunks(HINT_KEYS_MAX) {
                let news = ChangedPaths { origin: origin.clone(), paths: chunk.iter().map(in_store).collect() };
                if let Err(e) = master.tell_changes(&news).await {
                    debug!(error = %e, "cannot report changes; tenants will see them after their TTL");
                    break;
                }
            }
        }
    }

    /// Takes the unreported paths whose changes the origin has.
    fn take_stored_changes(&self) -> Vec<Bytes> {
        let Some(unreported) = self.unreported.as_ref().filter(|paths| !paths.0.lock().is_empty()) else {
            return Vec::new();
        };
        let paths = std::mem::take(&mut *unreported.0.lock());
        let pending = HashSet::<Bytes>::from_iter(self.writes.changes.pending().into_iter().map(|file| file.path));
        let (unsent, stored): (Vec<_>, _) = paths.into_iter().partition(|path| pending.contains(path));
        unreported.0.lock().extend(unsent);
        stored
    }

    /// Applies the changes that others report for the source `spec`, until the file system stops.
    pub(crate) async fn watch_changes(core: Weak<FsCore>, master: MasterClient, spec: SourceSpec) {
        let origin = Bytes::copy_from_slice(&spec.id().0);
        let mut request = WatchChangesRequest { origin, top: spec.top().into(), after: 0 };
        loop {
            let reply = master.watch_changes(&request).await;
            let Some(recalls) = core.upgrade().map(|s| s.recalls.clone()) else { return };
            match reply {
                Ok(reply) => {
                    request.after = reply.next;
                    recalls.forget_paths(reply.paths.iter().map(|path| &path[..]).collect()).await;
                }
                Err(e) => {
                    debug!(error = %e, "cannot watch for changes; they will show after the TTL");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}
