//! The calls about the snapshots of datasets.

use super::MasterService;
use super::convert::check_text;
use crate::state::{Command, SnapshotRecord};
use efc_common::snapshot::{check_name, select};
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{ListSnapshotsReply, Snapshot};
use tonic::Request;

/// A record must fit into one log entry.
const RECORD_BYTES_MAX: usize = 1 << 20;

fn wire(record: &SnapshotRecord) -> Snapshot {
    let SnapshotRecord { dataset, name, digest, created_ms, files, bytes, index_json, manifest_json } = record.clone();
    Snapshot { dataset, name, digest, created_ms, files, bytes, index_json, manifest_json }
}

impl MasterService {
    pub(super) async fn add_snapshot(&self, author: &str, snapshot: Snapshot) -> Result<Snapshot> {
        self.node.require_leader()?;
        let Snapshot { dataset, name, digest, created_ms, files, bytes, index_json, manifest_json } = snapshot;
        check_name(&name).and(check_text("digest", &digest))?;
        if index_json.len() + manifest_json.len() > RECORD_BYTES_MAX {
            return Err(Error::new(Kind::Invalid, "the snapshot's manifest is too large"));
        }
        if !index_json.is_empty() {
            SourceSpec::from_record(&index_json)?.check_canonical()?;
        }
        let record = SnapshotRecord { dataset, name, digest, created_ms, files, bytes, index_json, manifest_json };
        self.telemetry.propose(Command::CreateSnapshot(record.into()), author).await.map(|_| Snapshot::default())
    }

    pub(super) async fn find_snapshots(&self, r: Request<Snapshot>) -> Result<ListSnapshotsReply> {
        let Snapshot { dataset, name, .. } = r.get_ref();
        let is_fresh = self.prepare_read().await?;
        let snapshots = self.node.read(|s| match (s.snapshots_of(dataset), name.as_str()) {
            (all, "") => Vec::from_iter(all.iter().map(|one| Snapshot { manifest_json: String::new(), ..wire(one) })),
            (all, wanted) => Vec::from_iter(select(all, wanted, |s| (&s.name, &s.digest, s.created_ms)).map(wire)),
        });
        if snapshots.is_empty() && !is_fresh {
            Err(self.node.not_leader())
        } else {
            Ok(ListSnapshotsReply { snapshots })
        }
    }
}
