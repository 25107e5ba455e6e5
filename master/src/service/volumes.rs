//! Volumes: their calls, and their wire form.

use super::{Door, now_ms, unexpected};
use crate::rooms::{Answer, Ask};
use crate::state::volume::check_limit;
use crate::state::{Command, Outcome, Report, Volume};
use efc_common::access::Access;
use efc_common::amount::Amount;
use efc_common::{Error, Kind, Result};
use efc_proto::control;
use efc_proto::control::volume_room::Verdict;
use efc_proto::convert::{amount, amount_wire, pace, pace_wire};
use std::time::Instant;

/// Volumes that one report may be about.
const USES_MAX: usize = 10_000;

fn volume_wire(v: &Volume) -> control::Volume {
    control::Volume {
        name: v.name.clone(),
        source_json: v.source_json.clone(),
        path: v.path.clone(),
        on_delete: v.on_delete.clone(),
        limit: amount_wire(v.limit),
        used: amount_wire(v.used),
        created_ms: v.created_ms,
        id: v.id,
        pace: pace_wire(v.pace),
    }
}

/// Is the volume's directory in the source of this id?
fn is_of(v: &Volume, source: &[u8]) -> bool {
    v.place().is_some_and(|(id, _)| id.0 == source)
}

/// May somebody with this access see a volume, or count what it has written there?
fn may_use(v: &Volume, access: Option<&Access>, write: bool) -> bool {
    access.is_none_or(|access| v.place().is_some_and(|(id, names)| access.overlaps(id, &names, write)))
}

impl Door {
    async fn propose_volume(&self, command: Command, author: &str) -> Result<control::Volume> {
        match self.telemetry.propose(command, author).await? {
            Outcome::Volume(v) => Ok(volume_wire(&v)),
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn make_volume(&self, author: &str, v: control::Volume) -> Result<control::Volume> {
        self.node.lead()?;
        let amounts = (amount(v.limit), amount(v.used));
        let mut new = Volume::new(v.name, (v.source_json, v.path), v.on_delete, amounts, now_ms())?;
        new.pace = pace(v.pace);
        self.propose_volume(Command::CreateVolume(new), author).await
    }

    pub(super) async fn alter_volume(&self, author: &str, r: control::ChangeVolumeRequest) -> Result<control::Volume> {
        self.node.lead()?;
        let limit = r.limit.map(|limit| amount(Some(limit)));
        limit.map_or(Ok(()), check_limit)?;
        let pace = r.pace.map(|new| pace(Some(new)));
        self.propose_volume(Command::ChangeVolume { name: r.name, limit, pace }, author).await
    }

    pub(super) async fn forget_volume(&self, author: &str, name: String) -> Result<control::Volume> {
        self.node.lead()?;
        self.propose_volume(Command::DeleteVolume { name }, author).await
    }

    pub(super) async fn find_volume(&self, name: &str) -> Result<control::Volume> {
        let fresh = self.may_show().await?;
        match self.node.read(|s| s.volumes().find(|v| v.name == name).map(volume_wire)) {
            Some(v) => Ok(v),
            None if fresh => Err(Error::new(Kind::NotFound, format!("volume `{name}` does not exist"))),
            None => Err(self.node.not_leader()),
        }
    }

    pub(super) async fn all_volumes(&self) -> Result<control::ListVolumesReply> {
        self.may_show().await?;
        Ok(control::ListVolumesReply { volumes: self.node.read(|s| s.volumes().map(volume_wire).collect()) })
    }

    /// Counts what a mount has used, then tells it how much more it may use. `access`: that of a
    /// tenant.
    pub(super) async fn count_and_make_room(
        &self,
        mut r: control::UseVolumesRequest,
        access: Option<Access>,
    ) -> Result<control::UseVolumesReply> {
        self.node.lead()?;
        let access = access.as_ref();
        self.node.read(|s| r.uses.retain(|u| s.volume(u.volume).is_none_or(|v| may_use(v, access, true))));
        if r.uses.len() > USES_MAX {
            return Err(Error::new(Kind::Invalid, format!("a report about more than {USES_MAX} volumes")));
        }
        let report = |u: &control::VolumeUse| {
            let used = amount(u.used);
            let report = Report { volume: u.volume, mount: r.mount, number: u.number, used };
            (used != Amount::default()).then_some(report)
        };
        let reports: Vec<Report> = r.uses.iter().filter_map(report).collect();
        if !reports.is_empty() {
            self.node.propose(Command::CountVolumes(reports)).await?;
        }
        let now = Instant::now();
        let room = |volume: &Volume, u: &control::VolumeUse| {
            let ask = Ask { keeps: amount(u.keeps), needs: amount(u.needs), likes: amount(u.likes) };
            let answer = self.rooms.ask(volume, r.mount, ask, now);
            let (verdict, more) = match answer {
                Answer::Room(more) => (Verdict::Enough, more),
                Answer::Full => (Verdict::Full, Amount::default()),
                Answer::Later => (Verdict::Later, Amount::default()),
            };
            let (used, more) = (amount_wire(volume.used), amount_wire(more));
            control::VolumeRoom { volume: volume.id, used, more, verdict: verdict.into() }
        };
        Ok(self.node.read(|s| {
            let change = s.volume_changes();
            let known = r.known == change && change != 0;
            let of_source = s.volumes().filter(|v| !known && is_of(v, &r.source) && may_use(v, access, false));
            control::UseVolumesReply {
                change,
                volumes: of_source.map(volume_wire).collect(),
                rooms: r.uses.iter().filter_map(|u| Some(room(s.volume(u.volume)?, u))).collect(),
            }
        }))
    }
}
