//! Tests `efc doctor --try-writes` on each store, and with keys that lack one permission.

use anyhow::{Context, Result, ensure};
use efc_e2e::{program, run};
use efc_testkit::emulators::{AZURE_KEY, Emulator};
use efc_testkit::{Minio, OssServer, S3Target, Weed, venv};
use serde_json::Value;
use std::process::Command;

const PERMISSIONS: [&str; 6] = [
    "s3:ListBucket",
    "s3:GetObject",
    "s3:PutObject",
    "s3:DeleteObject",
    "s3:AbortMultipartUpload",
    "s3:ListBucketMultipartUploads",
];

/// Prints temporary keys that have only the permissions in its arguments.
const ASSUME_ROLE: &str = "import boto3, json, sys
policy = {'Version': '2012-10-17', 'Statement': [{'Effect': 'Allow', 'Action': sys.argv[2:], 'Resource': 'arn:aws:s3:::*'}]}
sts = boto3.client('sts', endpoint_url=sys.argv[1])
keys = sts.assume_role(RoleArn='arn:aws:iam::1:role/doctor', RoleSessionName='doctor', Policy=json.dumps(policy))['Credentials']
print(keys['AccessKeyId'], keys['SecretAccessKey'], keys['SessionToken'])";

/// Returns whether the command has succeeded, and its checks.
fn examine(url: &str, options: &str, env: &[(&str, &str)]) -> Result<(bool, Vec<Value>)> {
    let mut doctor = Command::new(program("efc")?);
    let out =
        doctor.args(["doctor", url, "--try-writes", "--json", "-o", options]).envs(env.iter().copied()).output()?;
    let text = String::from_utf8_lossy(&out.stdout);
    for (name, secret) in env.iter().filter(|(name, _)| name.contains("SECRET") || name.ends_with("TOKEN")) {
        ensure!(!text.contains(secret), "the report has {name}");
    }
    let report: Value = serde_json::from_str(&text).context(String::from_utf8_lossy(&out.stderr).into_owned())?;
    Ok((out.status.success(), report["checks"].as_array().context("checks")?.clone()))
}

/// Returns the names of the features that the store lacks. All other checks must work.
fn lacking(url: &str, options: &str, env: &[(&str, &str)]) -> Result<Vec<Value>> {
    let (has_passed, mut checks) = examine(url, options, env)?;
    checks.retain(|check| check["verdict"] != "works");
    ensure!(has_passed && checks.iter().all(|check| check["verdict"] == "lacking"), "{checks:#?}");
    Ok(checks.iter().map(|check| check["name"].clone()).collect())
}

fn check_empty(store: &S3Target) -> Result<()> {
    for query in ["list-type=2", "uploads="] {
        let answer = store.request("GET", &format!("/bucket?{query}"), b"")?.ok()?.text();
        ensure!(!answer.contains("<Key>"), "{answer}");
    }
    Ok(())
}

#[test]
fn each_store_gets_its_report_and_keeps_nothing() -> Result<()> {
    let minio = Minio::start()?;
    let weed = Weed::start()?;
    weed.target().create_bucket("bucket")?;
    for (store, expected) in [(minio.target(), &["atomic renames"][..]), (weed.target(), &[])] {
        assert_eq!(lacking("s3://bucket/top", &format!("endpoint={}", store.endpoint), &store.env())?, expected);
        check_empty(&store)?;
    }

    let oss = OssServer::start()?;
    oss.create_bucket("bucket");
    let key = oss.target();
    let env = [("OSS_ACCESS_KEY_ID", &key.key_id[..]), ("OSS_ACCESS_KEY_SECRET", &key.secret)];
    let options = format!("endpoint={},region=cn-hangzhou", oss.endpoint());
    assert_eq!(lacking("oss://bucket", &options, &env)?, ["conditional replacement", "atomic renames"]);
    assert_eq!((oss.keys("bucket").len(), oss.open_uploads("bucket")), (0, 0));

    let azure = Emulator::azure()?;
    let env = [("AZURE_STORAGE_ACCOUNT", AZURE_KEY.0), ("AZURE_STORAGE_KEY", AZURE_KEY.1)];
    assert_eq!(
        lacking("az://bucket", &format!("endpoint={}", azure.endpoint), &env)?,
        ["copied parts", "atomic renames"]
    );
    Ok(())
}

#[test]
fn each_missing_permission_is_named() -> Result<()> {
    let minio = Minio::start()?;
    let store = minio.target();
    for missing in PERMISSIONS {
        let mut python = Command::new(venv::program("python")?);
        python.args(["-c", ASSUME_ROLE, &store.endpoint]).args(PERMISSIONS.iter().filter(|name| **name != missing));
        let keys = run(python.envs(store.env()).env("AWS_DEFAULT_REGION", "us-east-1")).stdout;
        let keys = String::from_utf8(keys)?;
        let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        let env = Vec::from_iter(names.into_iter().zip(keys.split_whitespace()));
        let (has_passed, checks) = examine("s3://bucket/top", &format!("endpoint={}", store.endpoint), &env)?;
        let mut named = Vec::from_iter(checks.iter().filter_map(|check| check["permission"].as_str()));
        named.dedup();
        ensure!(!has_passed && named == [missing], "without {missing}: {checks:#?}");
        ensure!(checks.iter().all(|check| check["verdict"] != "failed"), "without {missing}: {checks:#?}");
        check_empty(&store).context(missing)?;
    }
    Ok(())
}
