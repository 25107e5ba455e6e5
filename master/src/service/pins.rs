//! The calls that say what the cluster should load: pins and warm-ups.

use super::MasterService;
use efc_common::Result;
use efc_proto::control::{Pin, Pins};
use efc_proto::telemetry::{Job, Target};
use efc_trust::{Peer, Role};

impl MasterService {
    pub(super) async fn pin(&self, peer: &Peer, target: Target) -> Result<Pin> {
        self.telemetry.add_pin(target, &peer.to_string(), peer.is_one_of(&[Role::Admin])).await
    }

    pub(super) async fn unpin(&self, author: &str, target: Target) -> Result<Pins> {
        Ok(Pins { pins: self.telemetry.remove_pins(&target, author).await? })
    }

    pub(super) async fn warm_up(&self, peer: &Peer, asked: Job) -> Result<Job> {
        self.node.require_leader()?;
        let target = asked.target();
        self.telemetry.place_of(&target)?;
        let may_use_worker = peer.is_one_of(&[Role::Admin]);
        let job = Job { replicas: asked.replicas, author: peer.to_string(), may_use_worker, ..Job::of(target) };
        self.telemetry.start_for_user(job).await
    }
}
