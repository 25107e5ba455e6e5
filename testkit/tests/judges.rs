//! Validates our test object store by running the official OSS and AWS SDKs against it.
//!
//! The scripts are in `testkit/judge/`. They need the Python environment that `./run setup`
//! creates.

use anyhow::Result;
use efc_testkit::process::run_to_end;
use efc_testkit::{Identity, OssOptions, OssServer, venv};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn judge(script: &str, options: OssOptions) -> Result<OssServer> {
    let sts = Identity { token: Some("ststoken/+=".into()), ..Identity::new("STS.efckey", "stssecret") };
    let mut identities = options.identities.clone();
    identities.push(sts);
    let server = OssServer::start_with(OssOptions { identities, ..options })?;
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("judge").join(script);
    let mut command = Command::new(venv::program("python")?);
    command.arg("-B").arg(path).arg(server.addr().port().to_string());
    // Keep loopback requests away from any proxy that the machine has configured.
    command.env("NO_PROXY", "*").env("no_proxy", "*");
    run_to_end("judge", command, Duration::from_secs(60))?;
    Ok(server)
}

#[test]
fn the_oss2_sdk_works_with_our_oss_server() {
    let stats = judge("oss2_judge.py", OssOptions::default()).unwrap().stats();
    for kind in ["v1_header", "v1_query", "v4_header", "v4_query", "anonymous"] {
        assert!(stats.signatures.contains_key(kind), "{kind} was not used: {stats:?}");
    }
    assert_eq!(stats.of("unknown"), 0, "{stats:?}");
}

#[test]
fn the_oss_v2_sdk_works_with_our_oss_server() {
    let stats = judge("oss_v2_judge.py", OssOptions::default()).unwrap().stats();
    for kind in ["v1_header", "v1_query", "v4_header", "v4_query"] {
        assert!(stats.signatures.contains_key(kind), "{kind} was not used: {stats:?}");
    }
    assert_eq!(stats.of("unknown"), 0, "{stats:?}");
}

#[test]
fn boto3_works_with_our_s3_server() {
    let stats = judge("boto3_judge.py", OssOptions::s3()).unwrap().stats();
    assert!(stats.of("part") >= 2 && stats.of("copy") >= 1, "{stats:?}");
    assert_eq!(stats.of("unknown"), 0, "{stats:?}");
}
