//! Runs two conformance suites on real mounts: fsx, and the complete Rust port of pjdfstest.
//!
//! The files in `conformance/` list the expected pjdfstest failures and their reasons. The actual
//! failures must match exactly, so a listed test that passes is an error too. The results must
//! also match `docs/reference/conformance.md`, as must a probe of each kind of source.

use efc_e2e::{Mount, s3_with_bucket, sized, tool, within};
use efc_testkit::{Emulator, Ganesha, OssServer, assert_documented, scratch};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(600);

/// A read-write mount and its origin.
struct ConformanceFixture {
    mount: Mount,
    _server: Box<dyn std::any::Any>,
    _dir: tempfile::TempDir,
}

fn rig(origin: &str) -> ConformanceFixture {
    if origin == "s3" {
        return rig_s3();
    }
    let dir = scratch("conformance").expect("scratch");
    // pjdfstest switches to other users, who need access to the directory.
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("chmod");
    let (origin, more) = origin.split_once(',').unwrap_or((origin, "rw"));
    let server = Ganesha::of_kind(origin, dir.path());
    let (url, port) = match &server {
        Some(s) => (s.url(), format!("mount_port={}", s.mount_port())),
        None => (format!("file://{}", dir.path().display()), "umask=000".into()),
    };
    let mount = Mount::start(&url, &["rw", "cache_memory=64MiB", &port, more], &[]).expect("mount");
    ConformanceFixture { mount, _server: Box::new(server), _dir: dir }
}

fn rig_s3() -> ConformanceFixture {
    let server = s3_with_bucket();
    let endpoint = format!("endpoint={}", server.endpoint());
    let options = ["rw", "cache_memory=64MiB", "umask=000", &endpoint];
    let mount = Mount::start("s3://b/top", &options, &server.target().env()).expect("mount");
    ConformanceFixture { mount, _server: Box::new(server), _dir: scratch("conformance").expect("scratch") }
}

/// Runs pjdfstest on `path`. Returns the names of the failed tests and the number that passed.
fn pjdfstest(path: &Path, config: &Path) -> (Vec<String>, usize) {
    let out = Command::new(tool("pjdfstest")).arg("-c").arg(config).arg("-p").arg(path).output().expect("pjdfstest");
    let text = String::from_utf8_lossy(&out.stdout);
    let last = |what: &str| {
        text.lines()
            .filter(|l| l.trim_end().ends_with(what))
            .filter_map(|l| l.split_whitespace().next())
            .map(str::to_string)
            .collect::<Vec<_>>()
    };
    let (failed, passed) = (last(" FAILED"), last(" ok").len());
    let errors = String::from_utf8_lossy(&out.stderr);
    assert!(passed + failed.len() > 370, "pjdfstest ended early ({}): {text}\n{errors}", out.status);
    (failed, passed)
}

/// Parses a list of expected failures. Each unindented line is a reason, followed by the indented
/// names of the tests that fail for that reason.
fn parse_expected_failures(text: &str) -> Vec<(&str, Vec<&str>)> {
    let mut reasons: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in text.lines().filter(|l| !l.starts_with('#')) {
        match (line.strip_prefix("  "), reasons.last_mut()) {
            (Some(name), Some((_, names))) => names.push(name),
            _ => reasons.push((line, Vec::new())),
        }
    }
    reasons
}

fn suite(origin: &str, list: &str) {
    let (r, origin) = (rig(origin), origin.trim_end_matches(",writeback"));
    let config = r.mount.path.with_extension("pjdfstest.toml");
    // POSIX does not require a rename to update the file's ctime, and object stores do not track it
    // across a rename.
    let renames = if origin == "s3" { "" } else { "rename_ctime = {}\n" };
    std::fs::write(&config, format!("[features]\nposix_fallocate = {{}}\nutime_now = {{}}\nutimensat = {{}}\n{renames}[settings]\nnaptime = 0.01\nallow_remount = false\nexpected_failures = []\n[dummy_auth]\nentries = [[\"nobody\", \"nogroup\"], [\"daemon\", \"daemon\"]]\n")).expect("config");
    let path = r.mount.path.clone();
    let (mut failed, passed) = within(TIMEOUT, move || pjdfstest(&path, &config));
    failed.sort();
    let reasons = parse_expected_failures(list);
    let mut expected: Vec<&str> = reasons.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    expected.sort();
    println!("{origin}: {passed} passed, {} failed:\n{}", failed.len(), failed.join("\n"));
    assert_eq!(failed, expected, "{origin}: the failures differ from the expected list");
    let why = reasons.iter().map(|(reason, names)| format!("- {}, because {reason}.\n", names.len()));
    let verdict = format!("Passed: {passed}. Failed: {}.", failed.len());
    assert_documented("conformance", origin, &format!("{verdict}\n\n{}", String::from_iter(why)));
    r.mount.finish(&[]).expect("log");
}

fn fsx(origin: &str, seed: u32) {
    let r = rig(origin);
    let path = r.mount.path.join("fsx");
    let config = r.mount.path.with_extension("fsx.toml");
    let weights = if origin.starts_with("nfs4") { "[weights]\nposix_fallocate = 1.0\npunch_hole = 1.0\n" } else { "" };
    std::fs::write(&config, weights).expect("config");
    // The long run does a million operations. They are split into runs of 10,000, because fsx leaks
    // the mappings that it reads through.
    let (runs, operations) = sized((100, "10000"), (1, "3000"));
    for seed in seed..seed + runs {
        let (path, config) = (path.clone(), config.clone());
        let out = within(TIMEOUT, move || {
            Command::new(tool("fsx"))
                .args(["-N", operations, "-S", &seed.to_string()])
                .arg("-f")
                .arg(&config)
                .arg(&path)
                .output()
                .expect("fsx")
        });
        let text = [out.stdout, out.stderr].concat();
        assert!(out.status.success(), "seed {seed}: {}", String::from_utf8_lossy(&text));
    }
    r.mount.finish(&[]).expect("log");
}

/// Mounts a source of this kind that has the file `first`. Returns its servers too.
fn mount_of(kind: &str) -> anyhow::Result<(Mount, Box<dyn std::any::Any>)> {
    let start = |url: &str, access, endpoint: &str, env: &[(&str, &str)]| {
        Mount::start(url, &[access, "cache_memory=64MiB", &format!("endpoint={endpoint}")], env)
    };
    let (mount, servers): (_, Box<dyn std::any::Any>) = match kind {
        "gs" => {
            let store = Emulator::google()?;
            store.put(b"first", b"text")?;
            return Ok((start("gs://bucket", "ro,secret=anonymous", &store.endpoint, &[])?, Box::new(store)));
        }
        "hf" => {
            let (servers, hub) = crate::stores::serve_hub(Box::leak(Box::default()))?;
            return Ok((
                start("hf://org/model@refs%2Fpr%2F1", "ro", &hub, &[("HF_TOKEN", "hf_test")])?,
                Box::new(servers),
            ));
        }
        "az" => {
            let (store, sas) = (Emulator::azure()?, efc_testkit::emulators::azure_sas());
            (start("az://bucket", "rw", &store.endpoint, &[("AZURE_STORAGE_SAS_TOKEN", &sas)])?, Box::new(store))
        }
        "oss" => {
            let store = OssServer::start()?;
            store.create_bucket("b");
            let target = store.target();
            let keys = [("OSS_ACCESS_KEY_ID", &*target.key_id), ("OSS_ACCESS_KEY_SECRET", &*target.secret)];
            (start("oss://b", "rw,sig=v1,path_style=true", &store.endpoint(), &keys)?, Box::new(store))
        }
        _ => {
            let ConformanceFixture { mount, _server, _dir } = rig(kind);
            (mount, Box::new((_server, _dir)))
        }
    };
    let first = mount.path.join("first");
    within(TIMEOUT, move || std::fs::write(first, "text"))?;
    Ok((mount, servers))
}

#[test]
fn the_table_of_operations_is_true_for_every_kind_of_source() -> anyhow::Result<()> {
    const KINDS: [&str; 8] = ["file", "nfs", "nfs4", "s3", "oss", "az", "gs", "hf"];
    let mut rows = vec!["| Operation |".to_string(), "|---|".into()];
    for kind in KINDS {
        let (mount, _servers) = mount_of(kind).map_err(|e| e.context(kind))?;
        let mut probe = Command::new(efc_testkit::venv::program("python")?);
        probe.args(["-c", include_str!("conformance/operations.py")]).arg(&mount.path);
        let out = within(TIMEOUT, move || probe.output())?;
        assert!(out.status.success(), "{kind}: {}", String::from_utf8_lossy(&out.stderr));
        rows[0] += &format!(" `{kind}` |");
        rows[1] += "---|";
        for (row, line) in (2..).zip(String::from_utf8(out.stdout)?.lines()) {
            let (operation, outcome) = line.split_once('\t').expect("two fields");
            rows.resize(rows.len().max(row + 1), format!("| {operation} |"));
            rows[row] += &format!(" {outcome} |");
        }
        mount.unmount()?;
    }
    assert_documented("conformance", "operations", &rows.join("\n"));
    Ok(())
}

#[test]
fn pjdfstest_over_file() {
    suite("file", include_str!("conformance/file.txt"));
}

#[test]
fn pjdfstest_over_nfs() {
    suite("nfs", include_str!("conformance/nfs.txt"));
}

#[test]
fn pjdfstest_over_nfs4() {
    suite("nfs4", include_str!("conformance/nfs4.txt"));
}

#[test]
fn pjdfstest_over_nfs_with_writeback() {
    suite("nfs,writeback", include_str!("conformance/nfs.txt"));
}

#[test]
fn fsx_over_nfs4_with_writeback() {
    fsx("nfs4,writeback", 11);
}

#[test]
fn fsx_over_nfs4() {
    fsx("nfs4", 10);
}

#[test]
fn pjdfstest_over_s3() {
    suite("s3", include_str!("conformance/s3.txt"));
}

#[test]
fn fsx_over_s3() {
    fsx("s3", 9);
}

#[test]
fn fsx_over_file() {
    fsx("file", 7);
}

#[test]
fn fsx_over_nfs() {
    fsx("nfs", 8);
}
