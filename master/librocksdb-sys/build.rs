//! Links RocksDB and its dependencies statically, so that `efc` runs on hosts where they are not
//! installed.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The libraries in link order. Each one comes before its dependencies.
const LIBRARIES: [&str; 6] = ["rocksdb", "snappy", "lz4", "bz2", "z", "stdc++"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let mut directories: Vec<PathBuf> = Vec::new();
    for library in LIBRARIES {
        let file = format!("lib{library}.a");
        let Some(path) = find(&file) else {
            panic!("{file} is missing: `./run setup` installs librocksdb-dev and g++, which provide it");
        };
        let directory = path.parent().expect("a file has a directory").to_path_buf();
        if !directories.contains(&directory) {
            println!("cargo:rustc-link-search=native={}", directory.display());
            directories.push(directory);
        }
        println!("cargo:rustc-link-lib=static:-bundle={library}");
    }
}

/// Asks the C++ compiler for the path of a library.
fn find(file: &str) -> Option<PathBuf> {
    let out = Command::new("g++").arg(format!("-print-file-name={file}")).output().ok()?;
    let path = String::from_utf8(out.stdout).ok()?;
    Path::new(path.trim()).canonicalize().ok()
}
