//! The description of a snapshot, which leads to its index.

use super::damaged;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use efc_common::node::{Attr, Node, Time};
use efc_common::snapshot::check_name;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::control::Snapshot;
use efc_proto::index::Place;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(super) const FORMAT: u32 = 1;

/// Names one version of a source. Its stored form is JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(super) format: u32,
    /// The snapshot's name.
    pub name: String,
    /// The dataset that has the snapshot. Empty if it was made of a URL.
    pub dataset: String,
    /// The hash of the index, as 64 hexadecimal digits. Equal trees have equal digests.
    pub digest: String,
    /// The URL of the source.
    pub source: String,
    /// When the listing began, in Unix milliseconds.
    pub created_ms: u64,
    /// The number of entries that are not directories.
    pub files: u64,
    /// The number of directories below the top one.
    pub directories: u64,
    /// The sum of the files' sizes.
    pub bytes: u64,
    /// The names at the source that were left out. Only EFC 1.0 has made such snapshots.
    pub hidden: u64,
    /// The bytes that this snapshot has added to the stored index.
    pub added_bytes: u64,
    /// Whether the source keeps old versions, so that the snapshot outlives changes to it.
    pub is_versioned: bool,
    pub(super) top: TopPlace,
    /// Every pack in which the index has a page, by its id.
    pub(super) packs: BTreeMap<u64, Pack>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TopPlace(pub(super) u64, pub(super) u64, pub(super) u32);

impl From<TopPlace> for Place {
    fn from(TopPlace(pack, offset, length): TopPlace) -> Place {
        Place { pack, offset, length }
    }
}

/// A pack as its store described it, which saves readers a request. Both texts are Base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pack {
    locator: String,
    version: String,
    pub(super) size: u64,
}

impl Pack {
    pub(super) fn of(node: &Node) -> Pack {
        let [locator, version] = [&node.locator, &node.version].map(|bytes| BASE64_STANDARD.encode(bytes));
        Pack { locator, version, size: node.attr.size }
    }

    pub(super) fn node(&self) -> Node {
        let [locator, version] =
            [&self.locator, &self.version].map(|text| BASE64_STANDARD.decode(text).unwrap_or_default().into());
        Node { locator, version, attr: Attr::object(self.size, Time::default()) }
    }
}

impl Manifest {
    /// Returns the files that hold the index.
    pub fn pack_nodes(&self) -> Vec<Node> {
        self.packs.values().map(|pack| pack.node()).collect()
    }

    /// Decodes a manifest.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if it is malformed, and [`Kind::Unsupported`] if it is too new.
    pub fn decode(json: &[u8]) -> Result<Manifest> {
        let malformed = |e| damaged("its manifest is malformed").caused_by(e);
        let value: serde_json::Value = serde_json::from_slice(json).map_err(malformed)?;
        if value["format"].as_u64().is_some_and(|format| format > FORMAT.into()) {
            return Err(Error::new(Kind::Unsupported, "a newer version of EFC has made this snapshot; upgrade EFC"));
        }
        let manifest: Manifest = serde_json::from_value(value).map_err(malformed)?;
        check_name(&manifest.name).map_err(|_| damaged("its manifest has an invalid name"))?;
        manifest.hash().map(|_| manifest)
    }

    pub(super) fn encode(&self) -> Result<String> {
        serde_json::to_string(self).map_err(|e| Error::new(Kind::Io, "cannot encode a manifest").caused_by(e))
    }

    pub(super) fn hash(&self) -> Result<Vec<u8>> {
        let byte = |at: usize| u8::from_str_radix(self.digest.get(2 * at..2 * at + 2)?, 16).ok();
        let bytes = if self.digest.len() == 64 { (0..32).map(byte).collect::<Option<Vec<u8>>>() } else { None };
        bytes.ok_or_else(|| damaged("its manifest has an invalid digest"))
    }

    /// Returns the size of all packs that the snapshot needs. It may share them with others.
    pub fn index_bytes(&self) -> u64 {
        self.packs.values().fold(0, |sum, pack| pack.size.saturating_add(sum))
    }

    /// Returns the masters' record of the snapshot. `location` has its index, unless the source
    /// does.
    ///
    /// # Errors
    /// Fails if a value cannot be encoded.
    pub fn to_wire(&self, location: Option<&SourceSpec>) -> Result<Snapshot> {
        let index_json = location.map(serde_json::to_string).transpose();
        let index_json = index_json.map_err(|e| Error::new(Kind::Io, "cannot encode a source").caused_by(e))?;
        Ok(Snapshot {
            dataset: self.dataset.clone(),
            name: self.name.clone(),
            digest: self.digest.clone(),
            created_ms: self.created_ms,
            files: self.files,
            bytes: self.bytes,
            index_json: index_json.unwrap_or_default(),
            manifest_json: self.encode()?,
        })
    }

    /// Reverses [`Manifest::to_wire`].
    ///
    /// # Errors
    /// Fails if the record is malformed.
    pub fn from_wire(wire: &Snapshot) -> Result<(Manifest, Option<SourceSpec>)> {
        let location = Some(&wire.index_json).filter(|json| !json.is_empty());
        let location = location.map(|json| SourceSpec::from_record(json)).transpose()?;
        Ok((Manifest::decode(wire.manifest_json.as_bytes())?, location))
    }
}
