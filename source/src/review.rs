//! Finds the mistakes of a new mount that its options alone do not show (decision 0058).
//!
//! What cannot work is an error. What only has no effect, or may be meant, is a *doubt*, which the
//! user gets as a warning. A process that takes a mount over only doubts its options, because a
//! refusal would end the mount.

use crate::ConnectedSource;
use crate::options::MountOptions;
use crate::resolve::MountLayout;
use efc_backend::connect::Connected;
use efc_common::host::{check_memory, doubt_disk};
use efc_common::node::Node;
use efc_common::policy::Consistency;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use std::time::Duration;
use tokio::time::timeout;

/// How long the search for an object may delay a mount.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the sizes in `options`, in the process that is going to use them.
///
/// # Errors
/// Returns [`Kind::Invalid`] with the name of the option.
pub fn check_sizes(options: &MountOptions) -> Result<()> {
    if options.given.contains("cache_size") && options.cache_dir.is_none() {
        let text = "option `cache_size` is the size of cache_dir, the disk of the embedded worker, and this mount has \
                    none; add cache_dir=DIR, or remove the option";
        return Err(Error::new(Kind::Invalid, text));
    }
    if options.given.contains("cache_memory") && options.masters.is_empty() {
        check_memory("option `cache_memory`", options.cache_memory_bytes)?;
    }
    check_memory("option `memory`", options.memory_bytes)
}

/// Logs and returns the doubts about the options of a mount.
pub fn doubt_options(options: &MountOptions, layout: &MountLayout, consistency: Consistency) -> Vec<String> {
    let any = |test: &dyn Fn(&SourceSpec) -> bool| layout.sources().any(|source| test(&source.spec));
    let writes = options.read_write;
    let expires = consistency != Consistency::Immutable;
    let stages = writes && any(&|source| !source.kind.is_local());
    let uses_secret = any(&|source| source.kind.takes_keys() && source.secret == options.secret);
    let rules = [
        ("cache_memory", options.masters.is_empty(), "the cluster's workers have their own --cache-memory"),
        ("staging staging_size", stages, "it is for read-write mounts of buckets and NFS exports"),
        ("write_replicas", writes, "the mount is read-only"),
        ("sync", !writes || any(&|source| !source.kind.is_object_store()), "a bucket gets a file at close or fsync"),
        ("acregmin", any(&|source| source.kind.is_nas()), "it is for NFS exports"),
        ("acregmin acregmax", expires, "the mount is immutable"),
        ("consistency", options.snapshot.is_none(), "a snapshot never changes"),
        ("read_timeout", any(&|source| !source.is_hard()), "an NFS mount waits for ever, unless it is soft"),
        ("secret passwd_file", uses_secret, "the source takes no credentials, or has those of its dataset"),
    ];
    let mut doubts = Vec::new();
    for (names, _, why) in rules.into_iter().filter(|(_, has_effect, _)| !has_effect) {
        let given = names.split(' ').filter(|name| options.given.contains(name));
        doubts.extend(given.map(|name| format!("option `{name}` has no effect: {why}")));
    }
    if let Some(dir) = &options.cache_dir {
        doubts.extend(doubt_disk("option `cache_size`", dir, options.cache_size_bytes));
    }
    if stages && options.given.contains("staging_size") {
        doubts.extend(doubt_disk("option `staging_size`", &options.staging_dir(), options.staging_bytes));
    }
    for doubt in &doubts {
        tracing::warn!("{doubt}");
    }
    doubts
}

/// Returns a doubt if `source` is a prefix without objects. A bucket cannot tell a misspelt prefix
/// from one that a job is about to fill.
pub async fn doubt_prefix(source: &SourceSpec, origin: &Connected, root: &Node) -> Option<String> {
    if source.path.is_empty() {
        return None;
    }
    let objects = origin.objects.as_ref()?;
    let page = timeout(LIST_TIMEOUT, objects.keys_below(&root.locator, None)).await.ok()?.ok()?;
    let is_empty = page.entries.is_empty() && page.hidden.is_empty() && page.next.is_none();
    is_empty.then(|| format!("{} has no objects; check the prefix, unless it is new", source.url()))
}

/// Logs and returns the doubt of [`doubt_prefix`] for a mount.
///
/// # Errors
/// Returns [`Kind::NotFound`] instead if the mount `is_frozen`, and so would stay empty for ever.
pub async fn review_prefix(source: &ConnectedSource, is_frozen: bool) -> Result<Option<String>> {
    let Some(root) = &source.root else { return Ok(None) };
    let spec = &source.mounted.spec;
    if is_frozen {
        return require_objects(spec, &source.origin, root).await.map(|()| None);
    }
    Ok(doubt_prefix(spec, &source.origin, root).await.inspect(|doubt| tracing::warn!("{doubt}")))
}

/// Refuses to freeze a prefix without objects.
pub(crate) async fn require_objects(source: &SourceSpec, origin: &Connected, root: &Node) -> Result<()> {
    let Some(_) = doubt_prefix(source, origin, root).await else { return Ok(()) };
    let text = format!("{} has no objects, so an immutable mount would stay empty; check the prefix", source.url());
    Err(Error::new(Kind::NotFound, text))
}
