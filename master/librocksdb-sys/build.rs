//! Links RocksDB and its dependencies statically, so that `efc` runs on hosts where they are not
//! installed.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The libraries in link order. Each one comes before its dependencies.
const LIBRARIES: [&str; 6] = ["rocksdb", "snappy", "lz4", "bz2", "z", "stdc++"];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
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

/// Looks for a library in `ROCKSDB_LIB_DIR`, and then asks the C++ compiler. A build for another
/// architecture sets that variable, and names the target's compiler as its linker.
fn find(file: &str) -> Option<PathBuf> {
    let given = std::env::var_os("ROCKSDB_LIB_DIR").map(|directory| Path::new(&directory).join(file));
    if let Some(path) = given.filter(|path| path.exists()) {
        return Some(path);
    }
    let compiler = std::env::var_os("RUSTC_LINKER").unwrap_or("g++".into());
    let out = Command::new(compiler).arg(format!("-print-file-name={file}")).output().ok()?;
    let path = String::from_utf8(out.stdout).ok()?;
    Path::new(path.trim()).canonicalize().ok()
}
