//! Writers that change the same file at the same time, each in a byte of its own.
//!
//! On a NAS, and among strict mounts, all of them succeed. Otherwise a writer may lose. It is then
//! told so, and its byte is in a conflict file.

use super::{ModelMount, World, key_of};
use crate::chance::{event, moment, pause};
use crate::kernel::Place;
use efc_common::{Kind, Result};
use futures::future::join_all;

const CONTESTED: Place = ("r", "a");
const WRITERS: usize = 3;

impl World {
    pub(super) async fn play_rivals(&self) {
        self.add_directory(CONTESTED.0, (CONTESTED.1, vec![b'.'; WRITERS].into())).await;
        let (writers, begun) = ([(); WRITERS].map(|()| self.any_writer()), moment());
        let ends = join_all(writers.iter().enumerate().map(|(at, mount)| self.write_byte(mount, at))).await;
        let is_cut = |mount: &&ModelMount| self.history.borrow().mounts[mount.number].cut_off_until > begun;
        let is_leased = writers.iter().all(|mount| mount.config.consistency.is_strict() && !is_cut(mount));
        let may_lose = !is_leased && !self.store.lock().is_nas;
        let files = self.stored_files(&[CONTESTED.0]);
        for (at, (mount, (is_written, end))) in writers.iter().zip(&ends).enumerate() {
            event!("m{} has written byte {at}: {end:?}", mount.number);
            let holders = Vec::from_iter(files.iter().filter(|(_, data)| data[at] == b'#').map(|(key, _)| key));
            // The writers of one mount share the file, so one error tells them all.
            let is_told =
                writers.iter().zip(&ends).any(|(other, (_, end))| other.number == mount.number && end.is_err());
            match end {
                Err(e) if e.is(Kind::Timeout) => return self.excuse(mount, &[CONTESTED], begun, e),
                Err(e) => assert!(may_lose, "m{} loses a conflict: {e}", mount.number),
                Ok(()) => assert!(is_told || holders.contains(&&key_of(CONTESTED)), "byte {at} is lost: {files:?}"),
            }
            assert!(!is_written || !holders.is_empty(), "no file has byte {at}: {files:?}");
        }
    }

    /// Returns whether `write` has succeeded, and the first error up to the directory's `fsync`.
    async fn write_byte(&self, mount: &ModelMount, at: usize) -> (bool, Result<()>) {
        pause(&[0, 30, 300]).await;
        let kernel = &mount.kernel;
        let file = match kernel.open(CONTESTED, libc::O_RDWR).await {
            Ok(file) => file,
            Err(e) => return (false, Err(e)),
        };
        let written = kernel.write(&file, at as u64, "#".into()).await;
        pause(&[0, 300, 1_000, 3_000]).await;
        let (closed, synced) = (kernel.close(file).await, kernel.fsync_dir(CONTESTED.0).await);
        // That can fail before the conflict file is stored, which the next call reports again.
        self.await_write_back(mount).await;
        (written.is_ok(), written.and(closed).and(synced).and(kernel.fsync_dir(CONTESTED.0).await))
    }
}
