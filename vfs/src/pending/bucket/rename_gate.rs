//! Keeps operations out of directories that are being renamed.
//!
//! Renaming a directory on an object store moves its keys one by one, so a concurrent operation
//! could leave a file behind under the old prefix. Each operation therefore registers its keys with
//! the [`RenameGate`]. A rename closes the gate for its directory and waits for the registered
//! operations. Later operations wait for the rename and then continue with the new keys.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
struct GateState {
    /// The keys that each operation uses.
    used: HashMap<u64, Vec<Bytes>>,
    next: u64,
    moves: Vec<Arc<Move>>,
}

#[derive(Debug)]
struct Move {
    source: Bytes,
    target: Bytes,
    /// Whether the rename succeeded, or `None` while it is running.
    ended: watch::Sender<Option<bool>>,
}

impl Move {
    /// Waits for the rename to finish and returns the resulting location of `key`.
    async fn wait_and_translate(&self, key: &Bytes) -> Bytes {
        // The sender lives as long as `self`.
        let moved = self.ended.subscribe().wait_for(Option::is_some).await.is_ok_and(|ended| *ended == Some(true));
        match key.strip_prefix(&self.source[..]) {
            Some(rest) if moved => [&self.target, rest].concat().into(),
            _ => key.clone(),
        }
    }
}

/// Tracks the keys in use and the directory renames in progress for one source.
#[derive(Debug, Default)]
pub(super) struct RenameGate {
    inner: Mutex<GateState>,
    /// Notified whenever an operation releases its keys.
    left: Notify,
}

/// While this guard lives, the directories that contain an operation's keys cannot be renamed.
#[derive(Debug)]
pub(super) struct KeyGuard<'a> {
    gate: &'a RenameGate,
    id: u64,
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.gate.inner.lock().used.remove(&self.id);
        self.gate.left.notify_waiters();
    }
}

/// While this guard lives, operations on a directory and everything below it are blocked.
#[derive(Debug)]
pub(super) struct RenameGuard<'a> {
    gate: &'a RenameGate,
    rename: Arc<Move>,
    /// Set this if the rename succeeded, so that waiting operations use the new keys.
    pub(super) is_moved: bool,
}

impl Drop for RenameGuard<'_> {
    fn drop(&mut self) {
        self.gate.inner.lock().moves.retain(|m| !Arc::ptr_eq(m, &self.rename));
        self.rename.ended.send_replace(Some(self.is_moved));
    }
}

impl RenameGate {
    /// Waits until none of `keys` is being renamed, and registers them. Returns the keys as they
    /// are after those renames.
    pub(super) async fn enter<const N: usize>(&self, mut keys: [Bytes; N]) -> ([Bytes; N], KeyGuard<'_>) {
        loop {
            let moving = {
                let mut inner = self.inner.lock();
                let is_moving = |m: &&Arc<Move>| keys.iter().any(|key| key.starts_with(&m.source));
                match inner.moves.iter().find(is_moving).cloned() {
                    Some(moving) => moving,
                    None => {
                        let id = inner.next;
                        inner.next += 1;
                        inner.used.insert(id, keys.to_vec());
                        return (keys, KeyGuard { gate: self, id });
                    }
                }
            };
            for key in &mut keys {
                *key = moving.wait_and_translate(key).await;
            }
        }
    }

    /// Waits for any rename that affects `key` and returns the resulting key, without keeping it
    /// registered.
    pub(super) async fn resolve(&self, key: &Bytes) -> Bytes {
        let ([key], _) = self.enter([key.clone()]).await;
        key
    }

    /// Prepares to rename `source` to `target`. Blocks new operations below `source`, and waits for
    /// running ones to finish.
    pub(super) async fn close(&self, source: &Bytes, target: &Bytes) -> RenameGuard<'_> {
        let source = source.clone();
        let target = target.clone();
        let rename = Arc::new(Move { source, target, ended: watch::Sender::new(None) });
        self.inner.lock().moves.push(rename.clone());
        let closed = RenameGuard { gate: self, rename, is_moved: false };
        loop {
            let left = self.left.notified();
            let is_inside = |keys: &Vec<Bytes>| keys.iter().any(|key| key.starts_with(&closed.rename.source));
            if !self.inner.lock().used.values().any(is_inside) {
                return closed;
            }
            left.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn key(k: &'static str) -> Bytes {
        Bytes::from_static(k.as_bytes())
    }

    #[tokio::test]
    async fn rename_waits_for_running_operations_and_redirects_later_ones() {
        let gate = RenameGate::default();
        let source = key("d/");
        let target = key("e/");
        for is_moved in [true, false] {
            let (_, inside) = gate.enter([key("d/"), key("other/")]).await;
            let mut closing = Box::pin(gate.close(&source, &target));
            assert!((&mut closing).now_or_never().is_none(), "the rename must wait for the running operation");
            let mut entering = Box::pin(gate.enter([key("d/sub/"), key("d2/")]));
            assert!((&mut entering).now_or_never().is_none(), "a new operation must wait for the rename");
            assert!(gate.enter([key("d2/")]).now_or_never().is_some());
            drop(inside);
            let mut closed = closing.await;
            assert!((&mut entering).now_or_never().is_none());
            closed.is_moved = is_moved;
            drop(closed);
            let now = if is_moved { key("e/sub/") } else { key("d/sub/") };
            assert_eq!(entering.await.0, [now, key("d2/")]);
        }
        assert!(gate.inner.lock().used.is_empty());
    }
}
