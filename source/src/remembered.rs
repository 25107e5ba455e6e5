//! Keeps what the masters told a mount, so that a successor can take over while they are down.
//!
//! A mount needs the definition of its dataset, its snapshot and the ring of workers. The
//! supervisor holds the latest copy of each. A successor starts from that copy and catches up with
//! the masters in the background. It also needs the key that owns the mount's sessions.

use crate::SuccessorStore;
use efc_client::ring::RingWatch;
use efc_common::id::RingEpoch;
use efc_common::ring::{Member, Ring};
use efc_common::{Error, Kind, Result};
use efc_proto::control::{Dataset, Snapshot};
use parking_lot::Mutex;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default, Serialize, Deserialize)]
struct Answers {
    /// The masters that gave the answers. An upgrade can move a mount to other masters.
    masters: Vec<String>,
    /// The encoded [`Dataset`], if the mount serves one.
    dataset: Option<Vec<u8>>,
    /// The cluster's id, and the epoch and members of its ring.
    ring: Option<(String, u64, Vec<Member>)>,
    /// The encoded [`Snapshot`] that the mount shows. It stays with any masters, and without them.
    snapshot: Option<Vec<u8>>,
    /// The mount's key, which also stays with any masters. See [`efc_proto::owner`].
    owner_key: Option<u128>,
    /// How the mount uses each NFS source, by its URL. See `export.rs`.
    #[serde(default)]
    exports: BTreeMap<String, String>,
}

/// The masters' latest answers to this mount. The default value knows and keeps nothing.
#[derive(Default)]
pub struct Remembered {
    supervisor: Option<Arc<dyn SuccessorStore>>,
    answers: Mutex<Answers>,
}

impl Remembered {
    /// Returns what the predecessor, if there was one, learnt from the same `masters`.
    pub fn inherit(supervisor: Option<Arc<dyn SuccessorStore>>, masters: &[String]) -> Remembered {
        let kept = supervisor.as_ref().and_then(|link| link.masters_answers());
        let mut answers = kept.and_then(|json| serde_json::from_slice::<Answers>(&json).ok()).unwrap_or_default();
        if answers.masters != masters {
            answers = Answers { masters: masters.to_vec(), dataset: None, ring: None, ..answers };
        }
        Remembered { supervisor, answers: Mutex::new(answers) }
    }

    /// Returns the mount's owner key. The supervisor has it before any master does.
    pub(crate) fn owner_key(&self) -> u128 {
        let mut answers = self.answers.lock();
        if let Some(key) = answers.owner_key {
            return key;
        }
        let key = *answers.owner_key.insert(rand::random());
        if let Err(e) = self.save(&answers) {
            tracing::warn!(error = %e, "cannot save the owner key; after a crash, this mount loses its locks");
        }
        key
    }

    pub(crate) fn dataset(&self) -> Option<Dataset> {
        Dataset::decode(&self.answers.lock().dataset.as_ref()?[..]).ok()
    }

    /// Notes the dataset. It reaches the supervisor together with the first ring.
    pub(crate) fn set_dataset(&self, dataset: &Dataset) {
        self.answers.lock().dataset = Some(dataset.encode_to_vec());
    }

    /// Gives the supervisor a later revision of the dataset. The kernel has cached names under the
    /// mount's consistency, so that stays.
    pub(crate) fn keep_revision(&self, dataset: &Dataset) -> Result<()> {
        let Some(old) = self.dataset().filter(|old| old.revision < dataset.revision) else { return Ok(()) };
        self.set_dataset(&Dataset { consistency: old.consistency, ..dataset.clone() });
        self.save(&self.answers.lock())
    }

    pub(crate) fn snapshot(&self) -> Option<Snapshot> {
        Snapshot::decode(&self.answers.lock().snapshot.as_ref()?[..]).ok()
    }

    /// Gives the supervisor the snapshot that every successor must show.
    pub(crate) fn keep_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        let mut answers = self.answers.lock();
        answers.snapshot = Some(snapshot.encode_to_vec());
        self.save(&answers)
    }

    pub(crate) fn export(&self, url: &str) -> Option<String> {
        self.answers.lock().exports.get(url).cloned()
    }

    /// Gives the supervisor the export that every successor must use.
    pub(crate) fn keep_export(&self, url: String, export: String) -> Result<()> {
        let mut answers = self.answers.lock();
        answers.exports.insert(url, export);
        self.save(&answers)
    }

    fn save(&self, answers: &Answers) -> Result<()> {
        let json =
            serde_json::to_string(answers).map_err(|e| Error::new(Kind::Io, "cannot encode them").caused_by(e))?;
        self.supervisor.as_ref().map_or(Ok(()), |supervisor| supervisor.keep_masters_answers(&json))
    }

    /// Returns the ring and the id of its cluster.
    pub(crate) fn ring(&self) -> Option<(Ring, String)> {
        let (cluster, epoch, members) = self.answers.lock().ring.clone()?;
        Some((Ring::new(RingEpoch(epoch), members), cluster))
    }

    /// Gives the supervisor the current ring now, and returns a task that does so for every change.
    pub(crate) fn follow(self: Arc<Self>, watch: Arc<RingWatch>) -> impl Future<Output = ()> {
        let mut known = self.keep(&watch);
        async move {
            loop {
                watch.changed_since(known).await;
                known = self.keep(&watch);
            }
        }
    }

    fn keep(&self, watch: &RingWatch) -> RingEpoch {
        let mut answers = self.answers.lock();
        let ring = watch.current();
        let cluster = watch.cluster().unwrap_or_default();
        let latest = Some((cluster.to_string(), ring.epoch().0, ring.members().to_vec()));
        // All sources of a mount follow the same ring.
        if !answers.masters.is_empty() && answers.ring != latest {
            answers.ring = latest;
            if let Err(e) = self.save(&answers) {
                tracing::warn!(error = %e, "cannot save the ring; after a crash, this mount may need the masters");
            }
        }
        ring.epoch()
    }
}
