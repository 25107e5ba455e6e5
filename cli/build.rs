//! Links the unwinder statically, so that the program depends only on the C library.

use std::path::PathBuf;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let directory = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    // The standard library links against `gcc_s`. This linker script has that library's name and
    // comes first in the search path, so the linker uses the static libraries instead.
    std::fs::write(directory.join("libgcc_s.so"), "GROUP(-lgcc_eh -lgcc)\n").expect("OUT_DIR can be written");
    println!("cargo:rustc-link-search=native={}", directory.display());
}
