//! Generates the Rust code in `proto/src/generated` from the .proto files. It parses them with
//! protox, so `protoc` is not required.

mod fingerprint;

use fingerprint::{FILES, fingerprint};
use std::path::Path;

const PRINTED_AS_JSON: [&str; 13] = [
    "Backlog",
    "CallSample",
    "Diagnosis",
    "Event",
    "Explanation",
    "JobProgress",
    "MirrorRun",
    "MirrorStatus",
    "Opener",
    "Placement",
    "ReadSample",
    "Stages",
    "Target",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let parsed = protox::compile(FILES.map(|name| format!("efc/{name}.proto")), [&proto])?;
    let out = proto.join("src/generated");
    let mut config = tonic_prost_build::configure().bytes(".").boxed(".efc.data.Data.held");
    for message in PRINTED_AS_JSON {
        let derive = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
        config = config.message_attribute(format!(".efc.telemetry.{message}"), derive);
    }
    config.out_dir(&out).compile_fds(parsed)?;
    std::fs::write(out.join("fingerprint"), fingerprint(&proto)?)?;
    Ok(())
}
