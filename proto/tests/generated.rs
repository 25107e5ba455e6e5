//! Checks that the code in `src/generated` matches the .proto files. The generated code is
//! committed, because generating it during the build would add about a hundred crates.

#[path = "../generate/src/fingerprint.rs"]
mod fingerprint;

use std::path::Path;

#[test]
fn generated_code_is_up_to_date() {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR"));
    let generated = std::fs::read_to_string(proto.join("src/generated/fingerprint")).expect("read");
    let files = fingerprint::fingerprint(proto).expect("read");
    assert!(generated == files, "generated code is stale: run `cargo run --manifest-path proto/generate/Cargo.toml`");
}
