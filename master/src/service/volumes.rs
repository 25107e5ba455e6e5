//! The RPC handlers for volumes, which are directories with a quota and I/O limits.

use super::{MasterService, now_ms, unexpected};
use crate::allowances::{AllowanceReply, AllowanceRequest};
use crate::state::volume::check_limit;
use crate::state::{Command, CommandOutcome, VolumeRecord, VolumeUsageReport};
use efc_common::access::Access;
use efc_common::amount::Amount;
use efc_common::{Error, Kind, Result};
use efc_proto::control;
use efc_proto::control::volume_allowance::Verdict;
use efc_proto::convert::{amount, amount_wire, io_limits_from_wire, io_limits_to_wire};
use std::time::Instant;

/// The maximum number of volumes in one usage report.
const USES_MAX: usize = 10_000;

fn volume_wire(v: &VolumeRecord) -> control::Volume {
    control::Volume {
        name: v.name.clone(),
        source_json: v.source_json.clone(),
        path: v.path.clone(),
        on_delete: v.on_delete.clone(),
        limit: amount_wire(v.limit),
        used: amount_wire(v.used),
        created_ms: v.created_ms,
        id: v.id,
        io_limits: io_limits_to_wire(v.io_limits),
    }
}

/// Returns whether the volume belongs to the origin with the id `source`.
fn is_of(v: &VolumeRecord, source: &[u8]) -> bool {
    v.location().is_some_and(|(id, _)| id.0 == source)
}

/// Returns whether a caller may see the volume or, if `write` is set, report usage on it. `access`
/// is `None` for unrestricted callers.
fn may_use(v: &VolumeRecord, access: Option<&Access>, write: bool) -> bool {
    access.is_none_or(|access| v.location().is_some_and(|(id, names)| access.overlaps(id, &names, write)))
}

impl MasterService {
    async fn propose_volume(&self, command: Command, author: &str) -> Result<control::Volume> {
        match self.telemetry.propose(command, author).await? {
            CommandOutcome::Volume(v) => Ok(volume_wire(&v)),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn add_volume(&self, author: &str, v: control::Volume) -> Result<control::Volume> {
        self.node.require_leader()?;
        let limit = amount(v.limit);
        let used = amount(v.used);
        let mut new = VolumeRecord::new(v.name, v.source_json, v.path, v.on_delete, limit, used, now_ms())?;
        new.io_limits = io_limits_from_wire(v.io_limits);
        self.propose_volume(Command::CreateVolume(new), author).await
    }

    pub(super) async fn alter_volume(&self, author: &str, r: control::ChangeVolumeRequest) -> Result<control::Volume> {
        self.node.require_leader()?;
        let limit = r.limit.map(|limit| amount(Some(limit)));
        limit.map_or(Ok(()), check_limit)?;
        let io_limits = r.io_limits.map(|new| io_limits_from_wire(Some(new)));
        self.propose_volume(Command::ChangeVolume { name: r.name, limit, io_limits }, author).await
    }

    pub(super) async fn forget_volume(&self, author: &str, name: String) -> Result<control::Volume> {
        self.node.require_leader()?;
        self.propose_volume(Command::DeleteVolume { name }, author).await
    }

    pub(super) async fn find_volume(&self, name: &str) -> Result<control::Volume> {
        let fresh = self.prepare_read().await?;
        match self.node.read(|s| s.volumes().find(|v| v.name == name).map(volume_wire)) {
            Some(v) => Ok(v),
            None if fresh => Err(Error::new(Kind::NotFound, format!("volume `{name}` does not exist"))),
            None => Err(self.node.not_leader()),
        }
    }

    pub(super) async fn all_volumes(&self) -> Result<control::ListVolumesReply> {
        self.prepare_read().await?;
        Ok(control::ListVolumesReply { volumes: self.node.read(|s| s.volumes().map(volume_wire).collect()) })
    }

    /// Records a mount's usage and grants it new allowances. An allowance is the share of a quota
    /// that the mount may use without asking again. The reply also lists the volumes if the mount's
    /// copy of that list is outdated.
    ///
    /// `access` is only set for tenants, which are clients restricted to named datasets.
    pub(super) async fn record_usage_and_grant(
        &self,
        mut r: control::UseVolumesRequest,
        access: Option<Access>,
    ) -> Result<control::UseVolumesReply> {
        self.node.require_leader()?;
        let access = access.as_ref();
        self.node.read(|s| r.uses.retain(|u| s.volume(u.volume).is_none_or(|v| may_use(v, access, true))));
        if r.uses.len() > USES_MAX {
            return Err(Error::new(Kind::Invalid, format!("a report cannot cover more than {USES_MAX} volumes")));
        }
        let report = |u: &control::VolumeUse| {
            let used = amount(u.used);
            let report = VolumeUsageReport { volume: u.volume, mount: r.mount, number: u.number, used };
            (used != Amount::default()).then_some(report)
        };
        let reports: Vec<VolumeUsageReport> = r.uses.iter().filter_map(report).collect();
        if !reports.is_empty() {
            self.node.propose(Command::CountVolumes(reports)).await?;
        }
        let now = Instant::now();
        let allowance = |volume: &VolumeRecord, u: &control::VolumeUse| {
            let request = AllowanceRequest { keeps: amount(u.keeps), needs: amount(u.needs), likes: amount(u.desired) };
            let answer = self.allowances.request(volume, r.mount, request, now);
            let (verdict, more) = match answer {
                AllowanceReply::Granted(more) => (Verdict::Enough, more),
                AllowanceReply::Full => (Verdict::Full, Amount::default()),
                AllowanceReply::Later => (Verdict::Later, Amount::default()),
            };
            let used = amount_wire(volume.used);
            let more = amount_wire(more);
            control::VolumeAllowance { volume: volume.id, used, more, verdict: verdict.into() }
        };
        Ok(self.node.read(|s| {
            let change = s.volume_changes();
            let known = r.known == change && change != 0;
            let of_source = s.volumes().filter(|v| !known && is_of(v, &r.source) && may_use(v, access, false));
            control::UseVolumesReply {
                change,
                volumes: of_source.map(volume_wire).collect(),
                allowances: r.uses.iter().filter_map(|u| Some(allowance(s.volume(u.volume)?, u))).collect(),
            }
        }))
    }
}
