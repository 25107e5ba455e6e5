//! Runs the shared backend and tree suites against local directories and NFS, with and without
//! injected faults.
//!
//! To add a server, write a function that starts it, creates a [`suite::BackingStore`] for its
//! storage and calls [`run`].

use crate::suite::{self, DirStore};
use efc_backend::connect::connect_counted;
use efc_common::source::{SecretRef, SourceSpec};
use efc_testkit::{Ganesha, scratch};
use std::collections::BTreeMap;
use std::path::Path;

type Options<'a> = &'a [(&'a str, &'a str)];

/// Makes 5% of calls fail, 5% of streams end early and 5% of streams break.
const FAULTS: &str = "error=0.05,short=0.05,reset=0.05,seed=20";
/// Loses the reply to 20% of successful changes, in addition to other faults.
const LOST: &str = "error=0.05,reset=0.05,lost=0.2,seed=21";

fn source(url: &str, options: Options, more: Options) -> SourceSpec {
    let options: BTreeMap<String, String> =
        options.iter().chain(more).map(|(k, v)| (k.to_string(), v.to_string())).collect();
    SourceSpec::parse(url, options, SecretRef::Anonymous).expect("a source")
}

/// Runs the read suite against the source at `url`.
async fn run(url: &str, options: Options<'_>, store: &dyn suite::BackingStore, faults: bool) {
    let more: Options = if faults { &[("fault", FAULTS)] } else { &[] };
    let origin = connect_counted(&source(url, options, more), None).await.expect("connect");
    suite::run(origin.backend, store).await;
    let stats = origin.counters.stats();
    assert_eq!(faults, stats.retries > 20, "{stats:?}");
    assert!(stats.bytes > 100 << 20, "{stats:?}");
}

/// Runs the tree suite against the source at `url`, whose files are stored in `dir`.
async fn run_tree(url: &str, options: Options<'_>, dir: &Path, faults: bool) {
    let more: Options = if faults { &[("fault", LOST)] } else { &[] };
    let origin = connect_counted(&source(url, options, more), None).await.expect("connect");
    suite::tree::run(&origin, dir).await;
    let stats = origin.counters.stats();
    assert_eq!(faults, stats.retries > 100, "{stats:?}");
    assert!(stats.bytes_sent > 16 << 20 && stats.requests["create"] > 100, "{stats:?}");
}

async fn file_tree(faults: bool) {
    let dir = scratch("tree-file").expect("scratch");
    run_tree(&format!("file://{}", dir.path().display()), &[], dir.path(), faults).await;
}

async fn nfs_tree(version: &str, faults: bool) {
    let dir = scratch("tree-nfs").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    let port = server.mount_port().to_string();
    run_tree(&server.url(), &[("mount_port", &port), ("vers", version)], dir.path(), faults).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_passes_the_tree_suite() {
    file_tree(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_passes_the_tree_suite_with_lost_replies() {
    file_tree(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs_passes_the_tree_suite() {
    nfs_tree("3", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs_passes_the_tree_suite_with_lost_replies() {
    nfs_tree("3", true).await;
}

async fn file(faults: bool) {
    let dir = scratch("suite-file").expect("scratch");
    run(&format!("file://{}", dir.path().display()), &[], &DirStore(dir.path().into()), faults).await;
}

async fn nfs(version: &str, faults: bool) {
    let dir = scratch("suite-nfs").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    let port = server.mount_port().to_string();
    run(&server.url(), &[("mount_port", &port), ("vers", version)], &DirStore(dir.path().into()), faults).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_passes_the_read_suite() {
    file(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_passes_the_read_suite_with_faults() {
    file(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs_passes_the_read_suite() {
    nfs("3", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs_passes_the_read_suite_with_faults() {
    nfs("3", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_passes_the_tree_suite() {
    nfs_tree("4.2", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_passes_the_tree_suite_with_lost_replies() {
    nfs_tree("4.1", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_passes_the_read_suite() {
    nfs("4.2", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs4_passes_the_read_suite_with_faults() {
    nfs("4.1", true).await;
}
