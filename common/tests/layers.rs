//! Checks that the crates depend on each other in one direction, as the README shows.

use std::collections::BTreeSet;
use std::path::Path;

/// The directories of the crates, from the bottom up.
const LAYERS: &[&[&str]] = &[
    &["common/crc"],
    &["common"],
    &["proto", "trust"],
    &["client", "backend"],
    &["catalog"],
    &["vfs", "sync"],
    &["source"],
    &["fuse-client", "gateway", "cache-worker", "master"],
    &["k8s"],
    &["cli"],
];

/// Returns the names in the `[dependencies]` table of the crate in `dir`.
fn dependencies(dir: &str) -> BTreeSet<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(dir).join("Cargo.toml");
    let text = std::fs::read_to_string(path).expect("read a manifest");
    let table = text.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    table
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split(['.', ' ']).next())
        .map(Into::into)
        .collect()
}

/// Returns the directory of the workspace's crate `name`, if it is one.
fn directory(name: &str) -> Option<&str> {
    Some(match name.strip_prefix("efc-")? {
        "crc" => "common/crc",
        "fuse" => "fuse-client",
        "worker" => "cache-worker",
        dir => dir,
    })
}

#[test]
fn each_crate_uses_only_the_layers_below_it() {
    for (level, layer) in LAYERS.iter().enumerate() {
        for dir in *layer {
            let used = dependencies(dir);
            assert!(!used.is_empty(), "found no dependencies of {dir}");
            for other in used.iter().filter_map(|name| directory(name)) {
                assert!(LAYERS[..level].concat().contains(&other), "{dir} must not use {other}");
            }
        }
    }
}

#[test]
fn only_mounts_use_the_file_system_and_it_knows_nothing_of_fuse() {
    for dir in ["master", "cache-worker"] {
        assert!(!dependencies(dir).contains("efc-vfs"), "{dir} must not use vfs");
    }
    assert!(!dependencies("vfs").contains("clap"));
    for dir in LAYERS.concat() {
        assert_eq!(dependencies(dir).contains("fuser"), dir == "fuse-client", "{dir}");
    }
}
