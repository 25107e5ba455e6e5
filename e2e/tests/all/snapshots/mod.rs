//! Tests snapshots, and live mounts of huge directories (decision 0043). `./run bench snapshots`
//! repeats the counts with millions of files.

mod checksums;
mod scale;
pub(crate) mod view;

use anyhow::{Context, Result, ensure};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, program, refresh, run, run_in, wait_for, within};
use efc_testkit::{Action, Fault, Minio, S3Target, scratch};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `efc snapshot ARGS --json`, and returns its lines or its error.
fn snapshot(args: &[&str], env: &[(&str, &str)]) -> Result<Vec<Value>> {
    let out =
        Command::new(program("efc")?).arg("snapshot").args(args).args(["--json"]).envs(env.iter().copied()).output()?;
    ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Ok(serde_json::Deserializer::from_slice(&out.stdout).into_iter().collect::<Result<_, _>>()?)
}

fn workers(count: usize) -> Vec<WorkerSpec> {
    vec![WorkerSpec { memory: "128MiB".into(), ..WorkerSpec::default() }; count]
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T>, words: &str) {
    let text = result.err().map(|e| format!("{e:#}")).unwrap_or_default();
    assert!(text.contains(words), "expected `{words}` in `{text}`");
}

fn read(path: impl AsRef<Path>) -> std::io::Result<String> {
    let path = path.as_ref().to_path_buf();
    within(TIMEOUT, move || fs::read_to_string(path))
}

/// Fills `top` with a little of everything. `files` of it are in one directory.
pub(crate) fn fill(top: &Path, files: usize) -> Result<()> {
    for dir in ["a/b/c", "a-x", "empty", "many", "private"] {
        fs::create_dir_all(top.join(dir))?;
    }
    for name in ["!first", "-dash", ".-between", ".hidden", "a.txt", "a/b/c/deep", "a-x/\u{4e2d} +%", "private/secret"]
    {
        fs::write(top.join(name), name)?;
    }
    fs::write(top.join("zero"), "")?;
    fs::write(top.join("block"), [7; 4096])?;
    fs::write(top.join("large"), Vec::from_iter((0..(5u32 << 20) + 1).map(|n| (n % 251) as u8)))?;
    (0..files).try_for_each(|n| {
        fs::write(top.join(format!("many/{}{n}", ["#", "f"][n % 2])), n.to_string().repeat(n % 900))
    })?;
    symlink("a/b/c/deep", top.join("link"))?;
    fs::set_permissions(top.join("private/secret"), fs::Permissions::from_mode(0o600))?;
    Ok(fs::set_permissions(top.join("private"), fs::Permissions::from_mode(0o700))?)
}

/// Checks the names, contents, types, modes and owners below two directories.
pub(crate) fn assert_same(want: &Path, got: &Path) {
    run(Command::new("timeout").args(["300", "diff", "-r", "--no-dereference", "-x", ".efc-index"]).args([want, got]));
    let list = "timeout 300 find . -mindepth 1 -name .efc-index -prune -o -printf '%p %y %m %U %G\\n' | sort";
    let [want, got] =
        [want, got].map(|dir| String::from_utf8_lossy(&run_in(dir, "sh", &["-c", list]).stdout).into_owned());
    assert_eq!(want, got);
}

/// Creates the dataset `d` of a source, and returns the environment of its commands.
fn with_dataset(source: &Source) -> Result<Vec<(String, String)>> {
    source.create_dataset("d", &[])?;
    let target = source.target();
    let keys = target.iter().flat_map(S3Target::env).map(|(name, value)| (name.into(), value.into()));
    Ok(keys.chain([("EFC_MASTER".into(), source.cluster.master_addrs())]).collect())
}

fn borrowed(env: &[(String, String)]) -> Vec<(&str, &str)> {
    env.iter().map(|(name, value)| (&name[..], &value[..])).collect()
}

fn check_life_cycle(kind: &str) -> Result<()> {
    let (source, want) = (Source::new(kind), scratch("want")?);
    let (env, writer) = (with_dataset(&source)?, source.mount(&["rw"]));
    let (env, root) = (borrowed(&env), writer.path.clone());
    fill(want.path(), 20)?;
    within(TIMEOUT, move || fill(&root, 20))?;
    let first = snapshot(&["create", "d", "v1"], &env)?.remove(0);
    assert_eq!((&first["files"], &first["directories"], &first["versioned"]), (&32.into(), &7.into(), &false.into()));
    assert_fails(snapshot(&["create", "d", "v1"], &env), "exists already");
    let digest = first["digest"].as_str().context("digest")?;
    let (old, latest) =
        (Mount::start(&format!("dataset://d@{digest}"), &[], &env)?, Mount::start("dataset://d@latest", &[], &env)?);
    ensure!(latest.path.join("a.txt").exists() && !latest.path.join("new").exists());
    let (open, root) = (fs::File::open(latest.path.join("-dash"))?, writer.path.clone());
    assert_eq!(read(latest.path.join("-dash"))?, "-dash");
    let again = snapshot(&["create", "d", "same"], &env)?.remove(0);
    assert_eq!((&again["digest"], &again["added_bytes"]), (&first["digest"], &0.into()));
    assert_eq!(snapshot(&["delete", "d", "same"], &env)?[0]["freed_bytes"], 0);
    let whole = Mount::start("dataset://d@v1", &[], &env)?;
    assert_same(want.path(), &whole.path);
    whole.finish(&[])?;
    source.cluster.efc(&["cache", "evict", "--all"])?;
    within(TIMEOUT, move || {
        fs::remove_file(root.join("zero"))?;
        ["a.txt", "new", "-dash"].iter().try_for_each(|name| fs::write(root.join(name), "later"))
    })?;
    snapshot(&["create", "d", "v2"], &env)?;
    let changes = Vec::from_iter(
        snapshot(&["diff", "d", "v1", "v2"], &env)?.iter().map(|c| format!("{} {}", c["change"], c["path"])),
    );
    assert_eq!(changes.join(",").replace('"', ""), "changed /-dash,changed /a.txt,added /new,removed /zero");
    assert_eq!(read(old.path.join("a.txt")).map_err(|e| e.raw_os_error()), Err(Some(nix::libc::ESTALE)));
    ensure!(old.log()?.contains("/a.txt"), "the log names the file");
    // A successor stays with the snapshot that the kernel has seen.
    let pid = latest.pid();
    latest.kill_server();
    ensure!(read(latest.path.join("zero")).is_ok() && latest.pid() != pid);
    refresh(&latest.path);
    assert_eq!([read(latest.path.join("new"))?, read(latest.path.join("-dash"))?], ["later"; 2]);
    ensure!(!latest.path.join("zero").exists() && std::io::read_to_string(open)? == "-dash");
    assert_fails(snapshot(&["delete", "d", "v1"], &env), "is mounted");
    assert_fails(snapshot(&["delete", "d", "v2"], &env), "is mounted");
    old.finish(&[])?;
    wait_for("the end of the killed session", TIMEOUT, || Ok(snapshot(&["delete", "d", "v1"], &env).is_ok()))?;
    assert_eq!(snapshot(&["list", "d"], &env)?[0]["snapshots"].as_array().map(Vec::len), Some(1));
    assert_fails(Mount::start("dataset://d@v1", &[], &env), "has no snapshot `v1`");
    let fresh = Mount::start("dataset://d@v2", &[], &env)?;
    assert_eq!(read(fresh.path.join("link"))?, "a/b/c/deep");
    [fresh, latest, writer].into_iter().try_for_each(Mount::unmount)
}

#[test]
fn a_bucket_keeps_its_versions_apart() -> Result<()> {
    check_life_cycle("s3")
}

#[test]
fn an_nfs_export_keeps_its_versions_apart() -> Result<()> {
    check_life_cycle("nfs")
}

#[test]
fn a_damaged_index_is_an_error_and_can_be_replaced() -> Result<()> {
    let (data, elsewhere) = (scratch("data")?, scratch("index")?);
    fill(data.path(), 10)?;
    run_in(data.path(), "setfacl", &["-m", "u:1234:-,g::-,g:99:r", "a.txt"]);
    let [url, index] = [&data, &elsewhere].map(|dir| format!("file://{}", dir.path().display()));
    let efc = |args: &[&str]| snapshot(&[&args[..1], &[&url, "--index", &index], &args[1..]].concat(), &[]);
    let mount = |name: &str| Mount::start(&url, &[&format!("snapshot={name},index={index}")], &[]);
    efc(&["create", "v1"])?;
    ensure!(!data.path().join(".efc-index").exists());
    let mounted = mount("latest")?;
    assert_eq!(fs::metadata(mounted.path.join("a.txt"))?.permissions().mode() & 0o77, 0, "the ACL refuses some");
    assert_fails(efc(&["delete", "v1"]), "is mounted");
    mounted.finish(&[])?;
    let other = |verb: &str| snapshot(&[verb, &format!("{url}/a"), "v1", "--index", &index], &[]);
    assert_fails(other("delete"), "has no snapshot");
    other("create").and(other("delete")).context("another source has names of its own")?;
    let dir = elsewhere.path().join(".efc-index");
    let find = |kind: &str| {
        fs::read_dir(&dir).ok()?.flatten().map(|f| f.path()).find(|f| f.extension() == Some(kind.as_ref()))
    };
    let (pack, manifest) = find("pack").zip(find("snapshot")).context("the index")?;
    for forged in [&dir, &manifest] {
        std::os::unix::fs::chown(forged, Some(1234), None)?;
        assert_fails(mount("latest"), "another user can write the index");
        std::os::unix::fs::chown(forged, Some(0), None)?;
    }
    let mut bytes = fs::read(&pack)?;
    fs::write(&pack, &bytes)?;
    mount("v1")?.finish(&[]).context("a copy has other versions, but the same pages")?;
    bytes[100] ^= 1;
    for (content, words) in [(&bytes[..], "index is damaged"), (&bytes[..50], "truncated")] {
        fs::write(&pack, content)?;
        assert_fails(mount("v1"), words);
    }
    efc(&["create", "v2"])?;
    fs::write(&manifest, "{")?;
    assert_fails(mount("v1"), "manifest is malformed");
    efc(&["delete", "v1"])?;
    assert_fails(mount("v2,rw"), "read-only");
    mount("v2")?.finish(&[])?;
    ensure!(efc(&["delete", "v2"])?[0]["freed_bytes"] != 0);
    Ok(())
}

#[test]
fn a_bucket_with_versioning_serves_what_was_overwritten_or_deleted() -> Result<()> {
    let server = Minio::start()?;
    let (target, cluster) = (server.target(), Cluster::start(1, &workers(1))?);
    let enable = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    assert_eq!(target.request("PUT", "/bucket?versioning", enable.as_bytes())?.status, 200);
    ["over written+", "deleted"].iter().try_for_each(|key| target.put("bucket", key.as_bytes(), b"first"))?;
    let (endpoint, env) = (format!("endpoint={}", target.endpoint), target.env());
    assert_eq!(snapshot(&["create", "s3://bucket", "v1", "-o", &endpoint], &env)?[0]["versioned"], true);
    (0..20).try_for_each(|n| target.put("bucket", b"over written+", format!("{n:5}").as_bytes()))?;
    target.delete("bucket", b"deleted")?;
    let mount = Mount::start("s3://bucket", &[&endpoint, &cluster.option(), "snapshot=v1,workers_only"], &env)?;
    assert_eq!([read(mount.path.join("over written+"))?, read(mount.path.join("deleted"))?], ["first"; 2]);
    mount.finish(&[])
}

#[test]
fn odd_keys_have_the_names_of_a_live_mount() -> Result<()> {
    let source = Source::new("s3");
    let (server, env) = (source.s3.as_ref().context("s3")?, with_dataset(&source)?);
    for key in ["a", "a-", "a%", "a/b", "a//c", "d/", "e/./f", "n\0ul", "%efc-x", ".efc/own", "z/", "z"] {
        server.put("b", key, if key == "d/" { "" } else { key });
    }
    // The workers repeat a request that fails.
    server.fault(Fault::on("list", Action::Status { status: 503, code: String::new() }).times(2));
    snapshot(&["create", "d", "v1"], &borrowed(&env))?;
    let (auto, (url, options)) = (Mount::start("dataset://d@auto", &[], &borrowed(&env))?, source.address());
    let delete = ["delete", &url, "first"].into_iter().chain(options.iter().flat_map(|option| ["-o", option]));
    let elsewhere = [&borrowed(&env)[..], &[("EFC_RUN_DIR", "/nonexistent")]].concat();
    assert_fails(snapshot(&Vec::from_iter(delete), &elsewhere), "is mounted");
    let (live, frozen) = (source.mount(&[]), Mount::start("dataset://d@v1", &[], &borrowed(&env))?);
    assert_same(&live.path, &frozen.path);
    [live, frozen, auto].into_iter().try_for_each(Mount::unmount)
}
