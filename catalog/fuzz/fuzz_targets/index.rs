//! Fuzzes the readers of a snapshot's pages and manifests with arbitrary bytes.
#![no_main]

use efc_catalog::snapshot::{Manifest, inspect_page};
use efc_common::source::{SecretRef, SourceSpec};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    for url in ["s3://bucket", "s3://bucket/prefix", "file:///", "nfs://host/export"] {
        let source = SourceSpec::parse(url, Default::default(), SecretRef::Env).expect("source");
        _ = inspect_page(&source, bytes);
    }
    _ = Manifest::decode(bytes);
});
