//! The calls about datasets and their secrets.

use super::convert::{dataset, dataset_wire};
use super::pool::share_wire;
use super::{MasterService, unexpected};
use crate::state::{self, Command, CommandOutcome, State};
use efc_client::master::ORDER_POLL;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{Dataset, DatasetRef, DatasetRevision, DatasetSecret, GetSecretsReply, ListDatasetsReply};
use efc_trust::at_rest::Secret;
use std::collections::HashSet;

impl MasterService {
    pub(super) async fn propose_dataset(&self, author: &str, command: Command) -> Result<Dataset> {
        match self.telemetry.propose(command, author).await? {
            CommandOutcome::Dataset(d) => Ok(dataset_wire(&d)),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn find_dataset(
        &self,
        DatasetRef { name, id, with_mirror_status }: DatasetRef,
    ) -> Result<Dataset> {
        let fresh = self.prepare_read().await?;
        let find = |s: &State| match id == 0 {
            true => s.datasets().get(&name).cloned(),
            false => s.datasets().values().find(|d| d.id == id).cloned(),
        };
        match self.node.read(find) {
            Some(d) if with_mirror_status => {
                let mirror_status = tokio::task::block_in_place(|| self.telemetry.mirror_status(&d))?;
                Ok(Dataset { mirror_status, ..dataset_wire(&d) })
            }
            Some(d) => Ok(dataset_wire(&d)),
            None if fresh => Err(Error::new(Kind::NotFound, format!("dataset `{name}` does not exist"))),
            None => Err(self.node.not_leader()),
        }
    }

    pub(super) async fn list(&self) -> Result<ListDatasetsReply> {
        self.prepare_read().await?;
        Ok(self.node.read(|s| ListDatasetsReply {
            datasets: s.datasets().values().map(dataset_wire).collect(),
            shares: s.shares().map(share_wire).collect(),
            pin_tags: s.path_pins().map(|pin| pin.tag.into()).collect(),
        }))
    }

    /// Returns the encryption secrets of all datasets. Missing secrets are created on demand, so a
    /// cluster without encryption stores none.
    pub(super) async fn secrets(&self) -> Result<GetSecretsReply> {
        self.node.linearizable().await?;
        let missing = self.node.read(State::without_secret);
        if !missing.is_empty() {
            // Workers look up a secret by its own id, so no two secrets may have the same id.
            let mut ids: HashSet<u32> = self.node.read(|s| s.secrets().values().map(Secret::id).collect());
            let mut fresh = std::iter::repeat_with(Secret::random).filter(|secret| ids.insert(secret.id()));
            let made = missing.into_iter().zip(&mut fresh).collect();
            self.node.propose(Command::MakeSecrets(made)).await?;
        }
        let wire = |(dataset, secret): (&u64, &Secret)| DatasetSecret {
            dataset: *dataset,
            secret: secret.bytes().to_vec().into(),
        };
        Ok(self.node.read(|s| GetSecretsReply {
            secrets: s.secrets().iter().map(wire).collect(),
            datasets: s.dataset_changes(),
        }))
    }

    pub(super) async fn edit_dataset(&self, author: &str, wire: Dataset) -> Result<Dataset> {
        self.node.require_leader()?;
        let changed = state::Dataset { id: wire.id, revision: wire.revision, ..dataset(wire, 0)? };
        self.telemetry.change_dataset(changed, author).await.map(|stored| dataset_wire(&stored))
    }

    /// Returns the dataset once it has a later revision than `known`, or after a while.
    pub(super) async fn await_revision(&self, known: DatasetRevision) -> Result<Dataset> {
        let find = |s: &State| s.datasets().get(&known.name).filter(|d| d.id == known.id).cloned();
        let mut changes = self.node.dataset_changes();
        let has_changed = |_: &u64| self.node.read(find).is_some_and(|d| d.revision > known.revision);
        tokio::select! {
            _ = changes.wait_for(has_changed) => {}
            () = tokio::time::sleep(ORDER_POLL) => {}
            () = self.stop.stopped() => return Err(Error::new(Kind::Unavailable, "this master is stopping")),
        }
        // A master that is cut off sends its callers to another.
        if self.node.view().leader.is_none() {
            return Err(self.node.not_leader());
        }
        let missing = || Error::new(Kind::NotFound, format!("dataset `{}` does not exist", known.name));
        self.node.read(find).as_ref().map(dataset_wire).ok_or_else(missing)
    }
}
