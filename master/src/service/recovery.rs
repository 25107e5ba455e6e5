//! The RPC handlers that take and restore backups. `state::backup` decides what a backup holds.

use super::MasterService;
use crate::state::Command;
use crate::state::backup::{Progress, from_part, to_parts};
use efc_common::Result;
use efc_proto::control::{BackupReply, RestoreReply, RestoreRequest};

impl MasterService {
    pub(super) async fn take_backup(&self) -> Result<BackupReply> {
        self.node.linearizable().await?;
        let (items, reply) = self.node.read(|s| {
            let datasets = s.datasets().len() as u64;
            let volumes = s.volumes().count() as u64;
            (s.backup(), BackupReply { cluster: s.cluster().into(), datasets, volumes, parts: Vec::new() })
        });
        Ok(BackupReply { parts: to_parts(&items)?, ..reply })
    }

    pub(super) async fn restore_part(&self, author: &str, r: RestoreRequest) -> Result<RestoreReply> {
        self.node.require_leader()?;
        let progress = Progress { backup: r.backup, attempt: r.attempt, is_finished: r.last };
        self.telemetry.propose(Command::Restore { progress, items: from_part(&r.part)? }, author).await?;
        Ok(RestoreReply {})
    }
}
