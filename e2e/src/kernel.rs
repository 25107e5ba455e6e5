//! Lets a test name the kernel feature that it needs.

use efc_fuse::kernel::KernelFeatures;
use std::fs::File;
use std::io::Write;

/// A feature that some supported kernels lack.
#[derive(Debug, Clone, Copy)]
pub enum Feature {
    /// The kernel reads a file from a local copy, without asking the mount.
    Passthrough,
    /// FUSE file systems can be mounted with an id mapping.
    IdmappedMounts,
    /// `sync` and `sync -f` wait for a FUSE file system.
    Syncfs,
}

/// Returns whether the calling test must be left out, because this kernel lacks `feature`.
///
/// It then says so, and adds that line to the file that `EFC_LEFT_OUT` names. `./run test` lists
/// those lines in its summary.
///
/// # Panics
/// Panics if the feature is missing although `EFC_TEST_EVERYTHING` is set, or if FUSE is missing.
pub fn lacks(feature: Feature) -> bool {
    let kernel = KernelFeatures::probe().expect("this test needs FUSE and root");
    let (is_present, need) = match feature {
        Feature::Passthrough => (kernel.passthrough, "FUSE passthrough (Linux 6.9)"),
        Feature::IdmappedMounts => (kernel.idmap, "idmapped FUSE mounts (Linux 6.12)"),
        Feature::Syncfs => (kernel.syncfs, "syncfs for FUSE (Linux 6.18)"),
    };
    if is_present {
        return false;
    }
    // Each test runs on a thread that has its name.
    let thread = std::thread::current();
    let line = format!("{} needs {need}\n", thread.name().unwrap_or("a test"));
    assert!(std::env::var_os("EFC_TEST_EVERYTHING").is_none(), "EFC_TEST_EVERYTHING is set, but {line}");
    // Unlike `eprint!`, this is not hidden when the test passes.
    write!(std::io::stderr(), "LEFT OUT: {line}").expect("write to stderr");
    if let Some(path) = std::env::var_os("EFC_LEFT_OUT") {
        let mut list = File::options().create(true).append(true).open(path).expect("open EFC_LEFT_OUT");
        list.write_all(line.as_bytes()).expect("write to EFC_LEFT_OUT");
    }
    true
}
