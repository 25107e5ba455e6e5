//! A session that is lost while a file is overwritten in place.

use super::{ModelMount, World};
use crate::chance::event;
use crate::history::Contents;
use crate::kernel::{Descriptor, Place};
use bytes::Bytes;
use efc_common::Result;

impl World {
    /// Sometimes overwrites two places of an open file, and then loses the masters for longer than
    /// a lease lasts. Meanwhile a NAS takes only the first of these writes.
    pub(super) async fn maybe_lose_session(&self, mount: &ModelMount, at: Place, file: &Descriptor) -> Result<()> {
        let is_due = mount.config.consistency.is_strict() && rand::random_bool(0.08);
        let Some(_only_one) = mount.mishap.try_lock().ok().filter(|_| is_due) else { return Ok(()) };
        let start = self.history.borrow().latest(at).expect("an open file").data.len();
        // The data in the middle stays, so that each state is unique.
        self.write_at(mount, (at, file), start, [b"<", &self.new_data()[..], b">"].concat().into()).await?;
        mount.kernel.fsync(file).await?;
        self.confirm_stored(at);
        let end = self.history.borrow().latest(at).expect("an open file").data.len();
        for offset in [start, end - 1] {
            self.write_at(mount, (at, file), offset, "#".into()).await?;
        }
        event!("m{} loses its session in the middle of a write", mount.number);
        self.store.lock().stalled.push(mount.number);
        self.cut_off(mount, 9_000..15_000).await;
        self.store.lock().stalled.retain(|number| *number != mount.number);
        Ok(())
    }

    async fn write_at(
        &self,
        mount: &ModelMount,
        (at, file): (Place, &Descriptor),
        offset: usize,
        data: Bytes,
    ) -> Result<()> {
        let old = self.history.borrow().latest(at).expect("an open file");
        let rest = old.data.get(offset + data.len()..).unwrap_or_default();
        let new = Contents { data: [&old.data[..offset], &data, rest].concat().into(), ..old };
        self.step(mount, &[(at, Some(new))], mount.kernel.write(file, offset as u64, data)).await
    }
}
