//! `efc ring show`: lists the members of the ring, or the owners of a path.
//!
//! The ring assigns each 4 MiB block of a file, and each directory listing of an object store, to
//! the workers that *own* it. The ring's epoch increases with every change.

use crate::context::Context;
use crate::data_path::{DataPath, StoreArgs};
use crate::dataset::{DatasetTree, cluster_of};
use crate::output::fields;
use crate::table::TextTable;
use clap::{Args, Subcommand};
use efc_client::cluster::ClusterView;
use efc_client::placement;
use efc_client::ring::RingWatch;
use efc_common::block::{BLOCK_BYTES, split_blocks};
use efc_common::id::ContentId;
use efc_common::node::FileKind;
use efc_common::ring::{Ring, RingKey};
use efc_common::{Error, Kind, Result};
use serde::Serialize;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// List the members of the ring, or the workers that own KEY.
    #[command(
        after_help = "Examples:\n  efc ring show\n  efc ring show dataset://images/train/a.tar\n  efc ring show \
dataset://images/train/a.tar@8388608\n\nIf a file name ends in @NUMBER, add an explicit offset. For example, \
name@7@0 is offset 0 of the file name@7."
    )]
    Show(ShowArgs),
}

#[derive(Debug, Args)]
#[command(mut_arg("options", |arg| arg.requires("key")), mut_arg("secret", |arg| arg.requires("key")))]
pub(crate) struct ShowArgs {
    /// A path in a mount, dataset://NAME/PATH or a URL. Append @OFFSET to show only the block that
    /// contains that byte.
    key: Option<OsString>,
    #[command(flatten)]
    store: StoreArgs,
}

/// The JSON output of `efc ring show`.
#[derive(Debug, Serialize)]
struct RingReport {
    /// Cluster id.
    cluster: String,
    /// Epoch of the ring.
    epoch: u64,
    /// Sorted by id.
    members: Vec<Member>,
}

/// A member of the ring.
#[derive(Debug, Clone, Serialize)]
struct Member {
    /// Worker id.
    id: String,
    /// Data plane `host:port`.
    addr: String,
    host: String,
    /// Availability zone, empty if none.
    zone: String,
    /// The worker's capacity in MiB.
    weight: u64,
    /// The expected fraction of its zone's blocks that the worker owns, from 0 to 1.
    share: f64,
}

/// The JSON output of `efc ring show KEY`.
#[derive(Debug, Serialize)]
struct KeyReport {
    path: String,
    /// `file` or `directory`.
    kind: &'static str,
    /// Epoch of the ring.
    epoch: u64,
    /// The hexadecimal content id of this version of the file. Null for a directory.
    content: Option<String>,
    /// The size of the file in bytes.
    size: u64,
    /// All blocks of the file, or only the block at the requested offset.
    blocks: Vec<Block>,
    /// The workers that cache a directory's listing, in order of preference. Empty if each client
    /// lists the directory at the origin.
    listing_owners: Vec<Owner>,
}

/// A block of 4 MiB.
#[derive(Debug, Serialize)]
struct Block {
    /// The byte offset in the file.
    offset: u64,
    /// The length in bytes.
    length: u64,
    /// The workers that clients request the block from, by zone and in order of preference.
    owners: Vec<Owner>,
}

/// A worker that owns a block or a listing.
#[derive(Debug, Serialize)]
struct Owner {
    /// Worker id.
    id: String,
    /// Data plane `host:port`.
    addr: String,
    /// The zone whose mounts ask it, empty if none.
    zone: String,
}

pub(crate) async fn run(context: &Context, command: RingCommand) -> Result<()> {
    let RingCommand::Show(args) = command;
    match args.key {
        None => context.print(&members(&context.cluster().await?), members_table),
        Some(text) => {
            let (path, offset) = parse_key(&text)?;
            context.print(&key((context, &args.store), &path, offset).await?, key_table)
        }
    }
}

fn members(cluster: &ClusterView) -> RingReport {
    let ring = &cluster.ring;
    let total = |zone: &str| ring.in_zone(zone).members().iter().map(|m| m.weight).sum::<u64>();
    let member = |m: &efc_common::ring::Member| Member {
        id: m.id.0.clone(),
        addr: m.addr.clone(),
        host: m.host.clone(),
        zone: m.zone.clone(),
        weight: m.weight,
        share: m.weight as f64 / total(&m.zone) as f64,
    };
    let members = ring.members().iter().map(member).collect();
    RingReport { cluster: cluster.me.cluster.clone(), epoch: ring.epoch().0, members }
}

/// Splits `@OFFSET` off a key.
fn parse_key(text: &OsStr) -> Result<(DataPath, Option<u64>)> {
    let bytes = text.as_bytes();
    let cut = bytes.iter().rposition(|b| *b == b'@').map(|i| (&bytes[..i], &bytes[i + 1..]));
    let offset = cut.and_then(|(_, digits)| std::str::from_utf8(digits).ok()?.parse::<u64>().ok());
    match (cut, offset) {
        (Some((path, _)), Some(offset)) => Ok((DataPath::parse(OsStr::from_bytes(path))?, Some(offset))),
        _ => Ok((DataPath::parse(text)?, None)),
    }
}

async fn key(args: (&Context, &StoreArgs), path: &DataPath, offset: Option<u64>) -> Result<KeyReport> {
    let cluster = cluster_of(args.0, std::slice::from_ref(path)).await?;
    let ring = &cluster.ring;
    let (mut tree, parts) = DatasetTree::open(args, &cluster, &RingWatch::fixed(ring.clone()), path).await?;
    let (origin, node) = tree.resolve(&parts).await?;
    let mut key = KeyReport {
        path: path.to_string(),
        kind: "file",
        epoch: ring.epoch().0,
        content: None,
        size: node.attr.size,
        blocks: Vec::new(),
        listing_owners: Vec::new(),
    };
    match node.attr.kind {
        FileKind::Directory => {
            key.kind = "directory";
            key.size = 0;
            if origin.backend.capabilities().shared_listing {
                key.listing_owners = owners(ring, RingKey::directory(origin.id, &node.locator));
            }
            return Ok(key);
        }
        FileKind::File => {}
        _ => {
            return Err(Error::new(
                Kind::Invalid,
                format!("{path} is neither a file nor a directory, so it is never cached"),
            ));
        }
    }
    let content = ContentId::new(origin.id, &node.locator, &node.version, node.attr.size);
    let range = match offset {
        Some(at) if at >= key.size => {
            return Err(Error::new(
                Kind::Invalid,
                format!("{path} has {} bytes; offset {at} is beyond its end", key.size),
            ));
        }
        Some(at) => {
            let start = at / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
            start..key.size.min(start + BLOCK_BYTES as u64)
        }
        None => 0..key.size,
    };
    let zones = Vec::from_iter(ring.zones().into_iter().map(|zone| ring.in_zone(zone)));
    let block = |r: std::ops::Range<u64>| {
        let key = RingKey::block(content, r.start);
        let owners = zones.iter().flat_map(|zone| owners(zone, key)).collect();
        Block { offset: r.start, length: r.end - r.start, owners }
    };
    key.content = Some(content.to_string());
    key.blocks = split_blocks(range).map(block).collect();
    Ok(key)
}

fn owners(ring: &Ring, key: RingKey) -> Vec<Owner> {
    placement::owners(ring, key)
        .into_iter()
        .map(|m| Owner { id: m.id.0.clone(), addr: m.addr.clone(), zone: m.zone.clone() })
        .collect()
}

fn members_table(r: &RingReport) -> String {
    let mut t = TextTable::new(&["ID", "ADDRESS", "HOST", "ZONE", "WEIGHT", "SHARE"]);
    let text = |s: &String| if s.is_empty() { "-".into() } else { s.clone() };
    for m in &r.members {
        t.row([
            m.id.clone(),
            m.addr.clone(),
            text(&m.host),
            text(&m.zone),
            m.weight.to_string(),
            format!("{:.1}%", 100.0 * m.share),
        ]);
    }
    format!("epoch {} of cluster {}\n{t}", r.epoch, r.cluster)
}

fn key_table(k: &KeyReport) -> String {
    let show_one = |o: &Owner| match o.zone.as_str() {
        "" => format!("{} ({})", o.id, o.addr),
        zone => format!("{} ({} in {zone})", o.id, o.addr),
    };
    let show = |o: &[Owner]| o.iter().map(show_one).collect::<Vec<_>>().join(", ");
    if k.kind == "directory" {
        let owners = if k.listing_owners.is_empty() { "each client directly".into() } else { show(&k.listing_owners) };
        return fields(&[("path", k.path.clone()), ("epoch", k.epoch.to_string()), ("listed by", owners)]);
    }
    let head = fields(&[
        ("path", k.path.clone()),
        ("content", k.content.clone().unwrap_or_default()),
        ("size", k.size.to_string()),
        ("epoch", k.epoch.to_string()),
    ]);
    let mut t = TextTable::new(&["OFFSET", "LENGTH", "OWNERS"]);
    for b in &k.blocks {
        t.row([b.offset.to_string(), b.length.to_string(), show(&b.owners)]);
    }
    format!("{head}\n{t}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_may_have_an_offset() {
        let parse = |t: &str| parse_key(OsStr::new(t)).map(|(p, o)| (p.to_string(), o)).expect("key");
        assert_eq!(parse("dataset://x/a"), ("dataset://x/a".into(), None));
        assert_eq!(parse("dataset://x/a@4194304"), ("dataset://x/a".into(), Some(4194304)));
        assert_eq!(parse("dataset://x/a@b"), ("dataset://x/a@b".into(), None));
        assert_eq!(parse("dataset://x/a@7@0"), ("dataset://x/a@7".into(), Some(0)));
        assert!(parse_key(OsStr::new("/proc@1")).is_err_and(|e| e.is(Kind::Invalid)));
    }
}
