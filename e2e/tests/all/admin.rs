//! Tests the administrative commands of `efc` against real masters and workers.

use anyhow::{Context, Result};
use efc_e2e::{Cluster, Mount, WorkerSpec, program, s3_with_bucket, wait_for, within};
use efc_testkit::data::make_flat;
use efc_testkit::process::scratch;
use efc_testkit::{OssOptions, OssServer};
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The exit code and output of one run of `efc`.
struct CliOutput {
    code: i32,
    out: String,
    err: String,
}

/// Runs `efc ARGS` without a terminal and without `EFC_MASTER`.
fn efc(args: &[&str]) -> Result<CliOutput> {
    efc_with(args, &[])
}

fn efc_with(args: &[&str], env: &[(&str, &str)]) -> Result<CliOutput> {
    let mut command = Command::new(program("efc")?);
    command.args(args).env_remove("EFC_MASTER").envs(env.iter().copied()).stdin(Stdio::null());
    let out = command.output()?;
    let text = |b: Vec<u8>| String::from_utf8_lossy(&b).into_owned();
    Ok(CliOutput { code: out.status.code().unwrap_or(-1), out: text(out.stdout), err: text(out.stderr) })
}

/// Runs `efc ARGS` against the cluster. A non-zero exit code is not an error.
fn efc_on(c: &Cluster, args: &[&str]) -> Result<CliOutput> {
    efc(&[args, &["--master", &c.master_addrs()]].concat())
}

/// Asserts that the command exited with `code` and that its error output contains `word`.
#[track_caller]
fn refused(ran: Result<CliOutput>, code: i32, word: &str) {
    let ran = ran.expect("run efc");
    assert_eq!(ran.code, code, "{}{}", ran.out, ran.err);
    assert!(ran.err.contains(word), "{}", ran.err);
}

fn worker(memory: &str) -> WorkerSpec {
    WorkerSpec { memory: memory.into(), ..WorkerSpec::default() }
}

fn number(v: &Value, path: &str) -> u64 {
    v.pointer(path).and_then(Value::as_u64).unwrap_or_else(|| panic!("{path} in {v}"))
}

/// The size of the large file that [`make_tree`] creates. It spans three blocks.
const BIG: u64 = 9 << 20;
const SMALL: u64 = 1000;
const SMALL_FILES: u64 = 20;

/// Creates `big`, `empty` and `dir/sub/fN` under `at`. Returns the number of files and their total
/// size.
fn make_tree(at: &Path) -> Result<(u64, u64)> {
    let sub = at.join("dir/sub");
    std::fs::create_dir_all(&sub)?;
    std::fs::write(at.join("big"), vec![7u8; BIG as usize])?;
    std::fs::write(at.join("empty"), b"")?;
    for i in 0..SMALL_FILES {
        std::fs::write(sub.join(format!("f{i}")), vec![i as u8; SMALL as usize])?;
    }
    std::os::unix::fs::symlink("..", at.join("dir/up"))?;
    Ok((SMALL_FILES + 2, BIG + SMALL_FILES * SMALL))
}

#[test]
fn datasets_are_created_listed_shown_and_deleted() -> Result<()> {
    let c = Cluster::start(1, &[])?;
    let made =
        c.efc(&["dataset", "create", "one", "file:///data/x", "-o", "bandwidth=1GiB", "--consistency", "immutable"])?;
    assert_eq!(made["mounts"][0]["source"], "file:///data/x");
    assert_eq!(made["mounts"][0]["options"], json!({ "bandwidth": "1GiB" }));
    // Repeating the same definition succeeds, but a different one under the same name fails.
    let again =
        c.efc(&["dataset", "create", "one", "file:///data/x", "-o", "bandwidth=1GiB", "--consistency", "immutable"])?;
    assert_eq!(again, made);
    refused(efc_on(&c, &["dataset", "create", "one", "file:///data/y"]), 6, "one");

    let file = c.dir().join("two.json");
    let two = json!({ "name": "two", "consistency": "ttl=5", "cache": { "ttl_seconds": 60, "pin": true }, "mounts": [
        { "source": "file:///data/x" },
        { "path": "/nas", "source": "nfs://nas/export", "secret": "anonymous" } ] });
    std::fs::write(&file, two.to_string())?;
    c.efc(&["dataset", "create", "--from-file", &file.display().to_string()])?;
    let shown = c.efc(&["dataset", "show", "two"])?;
    assert_eq!((&shown["mounts"][1]["path"], &shown["cache"]["pin"]), (&json!("/nas"), &json!(true)));
    // The output of `show` can be used to create a copy of the dataset.
    std::fs::write(&file, shown.to_string())?;
    let three = c.efc(&["dataset", "create", "three", "--from-file", &file.display().to_string()])?;
    assert_eq!(three["mounts"], shown["mounts"]);

    let listed = c.efc(&["dataset", "list"])?;
    let names: Vec<&str> =
        listed["datasets"].as_array().context("list")?.iter().filter_map(|d| d["name"].as_str()).collect();
    assert_eq!(names, ["one", "three", "two"]);
    let table = efc_on(&c, &["dataset", "list"])?;
    assert!(table.out.starts_with("NAME") && table.out.contains("file:///data/x and 1 more"), "{}", table.out);

    refused(efc_on(&c, &["dataset", "delete", "one"]), 2, "--yes");
    assert_eq!(c.efc(&["dataset", "delete", "one", "--yes"])?["name"], "one");
    refused(efc_on(&c, &["dataset", "delete", "one", "--yes"]), 3, "efc dataset list");
    refused(efc_on(&c, &["dataset", "show", "one"]), 3, "one");
    refused(efc_on(&c, &["dataset", "create", "Bad_Name", "file:///x"]), 2, "name");
    refused(efc_on(&c, &["dataset", "create", "x", "file:///x", "-o", "no_such=1"]), 2, "no_such");
    refused(efc_on(&c, &["dataset", "create", "x", "ftp://x"]), 2, "ftp");
    Ok(())
}

#[test]
fn errors_name_the_missing_master_or_worker() -> Result<()> {
    // The kernel never gives this port to another test's server.
    let gone = "127.0.0.1:1";
    refused(efc(&["status", "--master", gone]), 5, gone);
    refused(efc(&["status"]), 2, "EFC_MASTER");
    refused(efc(&["status", "--master", "nonsense"]), 2, "host:port");
    let c = Cluster::start(1, &[])?;
    let http = &c.masters[0].http;
    refused(
        efc(&["status", "--master", http]),
        7,
        &format!("not its HTTP port, or upgrade the masters (master={http}"),
    );
    let dir = scratch("admin")?;
    let source = format!("file://{}", dir.path().display());
    c.efc(&["dataset", "create", "x", &source])?;
    // A dry run needs no worker, but a real warm-up does.
    assert_eq!(number(&c.efc(&["warmup", "dataset://x", "--dry-run"])?, "/files_total"), 0);
    refused(efc_on(&c, &["warmup", "dataset://x"]), 5, "efc worker");
    refused(efc_on(&c, &["cache", "stat", "dataset://x"]), 5, "worker");
    refused(efc_on(&c, &["warmup", "/proc"]), 2, "EFC mount");
    assert_eq!(c.efc(&["ring", "show"])?["members"], json!([]));
    assert_eq!(c.efc(&["sessions"])?["sessions"], json!([]));
    Ok(())
}

#[test]
fn masters_are_shown_removed_and_added() -> Result<()> {
    let mut c = Cluster::start(3, &[worker("16MiB")])?;
    let status = c.efc(&["status"])?;
    let leader = number(&status, "/leader");
    assert_eq!(status["masters"].as_array().map(Vec::len), Some(3));
    assert_eq!(status["warnings"], json!([]));
    let other = c.masters.iter().position(|m| m.node != leader).context("a follower")?;
    let (node, addr) = (c.masters[other].node.to_string(), c.masters[other].addr.clone());

    let left = c.efc(&["masters", "remove", &node])?;
    assert_eq!(left["masters"].as_array().map(Vec::len), Some(2), "{left}");
    refused(efc_on(&c, &["masters", "remove", "9"]), 3, "efc masters");
    let back = c.efc(&["masters", "add", &node, &addr])?;
    assert_eq!(back["masters"].as_array().map(Vec::len), Some(3), "{back}");
    refused(efc_on(&c, &["masters", "add", "7", &addr]), 2, &addr);

    c.masters[other].kill();
    let hurt = efc_on(&c, &["status"])?;
    assert_eq!(hurt.code, 0, "{}", hurt.err);
    assert!(hurt.err.contains(&format!("warning: master {node} at {addr} does not answer")), "{}", hurt.err);
    assert!(hurt.out.contains("leader"), "{}", hurt.out);
    let nodes = c.efc(&["masters"])?;
    let row = nodes["masters"].as_array().context("masters")?.iter().find(|m| m["addr"] == addr.as_str());
    assert!(row.is_some_and(|m| m["error"].is_string() && m["applied"].is_null()), "{nodes}");
    Ok(())
}

#[test]
fn files_are_warmed_counted_pinned_and_evicted() -> Result<()> {
    let c = Cluster::start(1, &[worker("64MiB"), worker("64MiB")])?;
    let dir = scratch("admin")?;
    let (files, bytes) = make_tree(dir.path())?;
    std::os::unix::fs::symlink("dir", dir.path().join("latest"))?;
    c.efc(&["dataset", "create", "data", &format!("file://{}", dir.path().display())])?;

    let dry = c.efc(&["warmup", "dataset://data", "--dry-run"])?;
    assert_eq!((number(&dry, "/files_total"), number(&dry, "/bytes_total")), (files, bytes));
    assert_eq!((number(&dry, "/gets_max"), number(&dry, "/origin_bytes")), (3 + SMALL_FILES, 0));
    assert_eq!(number(&c.efc(&["cache", "stat", "dataset://data"])?, "/cached_bytes"), 0);

    let first = c.efc(&["warmup", "dataset://data", "--concurrency", "4"])?;
    assert_eq!((number(&first, "/files"), number(&first, "/origin_bytes")), (files, bytes), "{first}");
    let second = c.efc(&["warmup", "dataset://data/"])?;
    assert_eq!((number(&second, "/files"), number(&second, "/origin_bytes")), (files, 0), "{second}");
    assert_eq!(number(&second, "/cached_bytes"), bytes);

    let stat = c.efc(&["cache", "stat", "dataset://data"])?;
    assert_eq!((number(&stat, "/cached_bytes"), number(&stat, "/files_whole")), (bytes, files));
    let workers = c.efc(&["cache", "stat"])?;
    assert_eq!(workers["workers"].as_array().map(Vec::len), Some(2));
    assert!(number(&workers, "/used_bytes") >= bytes, "{workers}");

    // Pinned files survive `evict --all`.
    let pinned = c.efc(&["cache", "pin", "dataset://data/dir"])?;
    assert_eq!(number(&pinned, "/pinned_bytes"), SMALL_FILES * SMALL);
    c.efc(&["cache", "evict", "--all"])?;
    let kept = c.efc(&["cache", "stat", "dataset://data"])?;
    assert_eq!(number(&kept, "/cached_bytes"), SMALL_FILES * SMALL, "{kept}");
    assert_eq!(number(&kept, "/pinned_bytes"), SMALL_FILES * SMALL);
    c.efc(&["cache", "unpin", "dataset://data/dir"])?;
    c.efc(&["cache", "evict", "--all"])?;
    assert_eq!(number(&c.efc(&["cache", "stat", "dataset://data"])?, "/segments"), 0);

    // With a list of paths, the command reports the failed paths and warms the rest.
    let list = c.dir().join("list");
    std::fs::write(&list, "# mine\ndataset://data/dir/sub/f1\ndataset://data/none\ndataset://other/x\n")?;
    let ran = efc_on(&c, &["warmup", "--list-from", &list.display().to_string(), "--json"])?;
    let report: Value = serde_json::from_str(&ran.out)?;
    assert_eq!((ran.code, number(&report, "/files"), number(&report, "/failed")), (1, 1, 2), "{}", ran.err);
    assert_eq!(report["errors"][0]["path"], "dataset://data/none");
    refused(efc_on(&c, &["warmup", "dataset://data/none"]), 3, "/none");
    refused(efc_on(&c, &["cache", "pin", "dataset://data/latest"]), 2, "symbolic link");
    refused(efc_on(&c, &["cache", "stat", "-o", "region=x"]), 2, "PATHS");
    assert_eq!(number(&c.efc(&["cache", "evict", "dataset://data/dir/sub/f1"])?, "/cached_bytes"), SMALL);
    Ok(())
}

#[test]
fn ring_shows_block_owners_and_workers_can_leave_and_rejoin() -> Result<()> {
    let mut c = Cluster::start(1, &[worker("64MiB"), worker("128MiB")])?;
    let dir = scratch("admin")?;
    make_tree(dir.path())?;
    c.efc(&["dataset", "create", "data", &format!("file://{}", dir.path().display())])?;
    let ring = c.efc(&["ring", "show"])?;
    let share = |i: usize| ring["members"][i]["share"].as_f64().unwrap_or_default();
    assert!((share(0) * 3.0 - 1.0).abs() < 0.1 && (share(0) + share(1) - 1.0).abs() < 1e-9, "{ring}");

    let key = c.efc(&["ring", "show", "dataset://data/big"])?;
    let blocks = key["blocks"].as_array().context("blocks")?;
    assert_eq!((blocks.len(), blocks[2]["length"].as_u64()), (3, Some(1 << 20)));
    assert!(blocks.iter().all(|b| b["owners"].as_array().is_some_and(|o| o.len() == 2)), "{key}");
    let one = c.efc(&["ring", "show", "dataset://data/big@5000000"])?;
    assert_eq!(one["blocks"], json!([blocks[1]]));
    refused(efc_on(&c, &["ring", "show", "dataset://data/big@99999999"]), 2, "beyond");
    assert_eq!(c.efc(&["ring", "show", "dataset://data/dir"])?["kind"], "directory");

    let nodes = c.efc(&["workers"])?;
    assert_eq!((&nodes["workers"][0]["id"], &nodes["workers"][0]["state"]), (&json!("w1"), &json!("live")));
    assert_eq!(c.efc(&["workers", "drain", "w2"])?["members"], json!(["w1"]));
    assert_eq!(c.efc(&["workers"])?["workers"][1]["state"], "draining");
    assert_eq!(c.efc(&["workers", "undrain", "w2"])?["members"], json!(["w1", "w2"]));
    refused(efc_on(&c, &["workers", "forget", "w2"]), 6, "w2");
    refused(efc_on(&c, &["workers", "drain", "w9"]), 3, "efc workers");
    // A worker that has shut down cleanly is in the state `gone` and can be forgotten.
    c.workers[1].drain()?;
    assert_eq!(c.efc(&["workers"])?["workers"][1]["state"], "gone");
    c.efc(&["workers", "forget", "w2"])?;
    assert_eq!(c.efc(&["workers"])?["workers"].as_array().map(Vec::len), Some(1));
    Ok(())
}

#[test]
fn an_interrupted_warm_up_reports_its_progress() -> Result<()> {
    let c = Cluster::start(1, &[worker("64MiB")])?;
    let dir = scratch("admin")?;
    let files = 400;
    for i in 0..files {
        std::fs::write(dir.path().join(format!("f{i}")), [1u8; 10])?;
    }
    let source = format!("file://{}", dir.path().display());
    c.efc(&["dataset", "create", "slow", &source, "-o", "fault=latency=100ms"])?;
    let mut command = Command::new(program("efc")?);
    command.args(["warmup", "dataset://slow", "--concurrency", "1", "--json", "--master", &c.master_addrs()]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pid = nix::unistd::Pid::from_raw(child.id() as i32);
    let deadline = Instant::now() + Duration::from_secs(30);
    while number(&c.efc(&["cache", "stat"])?, "/segments") == 0 {
        assert!(Instant::now() < deadline, "nothing was warmed");
    }
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT)?;
    let out = child.wait_with_output()?;
    let report: Value = serde_json::from_slice(&out.stdout)?;
    assert_eq!((out.status.code(), &report["cancelled"]), (Some(1), &json!(true)), "{report}");
    assert!(number(&report, "/files") < files, "{report}");
    assert!(String::from_utf8_lossy(&out.stderr).contains("cancelled after"), "{:?}", out.stderr);
    // A second run does not fetch the files that the first run has cached.
    let rest = c.efc(&["warmup", "dataset://slow", "--concurrency", "64"])?;
    assert_eq!((number(&rest, "/files"), number(&rest, "/bytes")), (files, files * 10), "{rest}");
    assert!(number(&rest, "/cached_bytes") > 0, "{rest}");
    Ok(())
}

#[test]
fn a_dataset_is_ready_only_if_its_source_opens() -> Result<()> {
    let (c, store, keys) = (Cluster::start(1, &[])?, OssServer::start_with(OssOptions::s3())?, scratch("keys")?);
    store.create_bucket("b");
    let (endpoint, secret) = (format!("endpoint={}", store.endpoint()), format!("dir:{}", keys.path().display()));
    let create = |source| efc_on(&c, &["dataset", "create", "d", source, "-o", &endpoint, "--secret", &secret]);
    std::fs::write(keys.path().join("akId"), store.target().key_id)?;
    std::fs::write(keys.path().join("akSecret"), "wrong")?;
    let wrong = create("s3://b")?;
    assert!(wrong.code != 0 && wrong.err.contains("is wrong"), "{}{}", wrong.out, wrong.err);
    std::fs::write(keys.path().join("akSecret"), store.target().secret)?;
    let mistyped = create("s3://c")?;
    assert!(mistyped.code != 0 && mistyped.err.contains("does not exist"), "{}{}", mistyped.out, mistyped.err);
    assert!(create("s3://b")?.out.contains("dataset d is ready"));
    let empty = efc_on(&c, &["dataset", "create", "new", "s3://b/typo", "-o", &format!("{endpoint},secret={secret}")])?;
    assert!(empty.code == 0 && empty.err.contains("s3://b/typo/ has no objects"), "{}", empty.err);
    let remote = efc_on(&c, &["dataset", "create", "e", "file:///only/on/other/hosts"])?;
    assert!(!remote.out.contains("is ready") && remote.err.contains("from this host"), "{}{}", remote.out, remote.err);
    Ok(())
}

#[test]
fn warming_a_bucket_costs_one_list_per_directory_and_one_get_per_block() -> Result<()> {
    let store = s3_with_bucket();
    for i in 0..50 {
        store.put("b", format!("dir/f{i:02}"), vec![i as u8; 100]);
    }
    store.put("b", "dir/big", vec![1u8; 5 << 20]);
    let c = Cluster::start(1, &[worker("64MiB"), worker("64MiB")])?;
    let endpoint = format!("endpoint={}", store.endpoint());
    c.efc(&["dataset", "create", "bucket", "s3://b", "-o", &endpoint])?;
    let masters = c.master_addrs();
    let run = |args: &[&str], env: &[(&str, &str)]| efc_with(&[args, &["--master", &masters]].concat(), env);
    refused(
        run(&["warmup", "dataset://bucket"], &[("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")]),
        2,
        "AWS_ACCESS_KEY_ID",
    );
    let target = store.target();
    let keys = [("AWS_ACCESS_KEY_ID", target.key_id.as_str()), ("AWS_SECRET_ACCESS_KEY", target.secret.as_str())];
    let json = |args: &[&str]| -> Result<Value> {
        let ran = run(&[args, &["--json"]].concat(), &keys)?;
        assert_eq!(ran.code, 0, "{}", ran.err);
        Ok(serde_json::from_str(&ran.out)?)
    };
    store.reset_stats();
    let first = json(&["warmup", "dataset://bucket"])?;
    assert_eq!((number(&first, "/files"), number(&first, "/origin_bytes")), (51, 5000 + (5 << 20)), "{first}");
    let cost = store.stats();
    assert_eq!((cost.of("head"), cost.of("get")), (0, 52), "{cost:?}");
    // One LIST checks the root, and each of the two directories needs another.
    assert!(cost.of("list") <= 3, "{cost:?}");
    let list = c.dir().join("list");
    std::fs::write(&list, (0..50).map(|i| format!("dataset://bucket/dir/f{i:02}\n")).collect::<String>())?;
    store.reset_stats();
    let again = json(&["warmup", "--list-from", &list.display().to_string()])?;
    assert_eq!((number(&again, "/files"), number(&again, "/origin_bytes")), (50, 0), "{again}");
    let cost = store.stats();
    assert!(cost.of("get") == 0 && cost.of("head") + cost.of("list") <= 4, "{cost:?}");
    let dir = json(&["ring", "show", "dataset://bucket/dir"])?;
    assert_eq!(dir["listing_owners"].as_array().map(Vec::len), Some(2), "{dir}");
    Ok(())
}

#[test]
fn a_path_in_a_mount_a_dataset_and_a_url_name_the_same_data() -> Result<()> {
    let (store, c) = (s3_with_bucket(), Cluster::start(1, &[worker("64MiB")])?);
    ["top/dir/a", "top/dir/b", "top/other"].iter().for_each(|key| store.put("b", *key, vec![1u8; 100]));
    let (endpoint, target, masters) = (format!("endpoint={}", store.endpoint()), store.target(), c.master_addrs());
    c.efc(&["dataset", "create", "d", "s3://b/top", "-o", &endpoint])?;
    let of_dataset = Mount::start("dataset://d", &[&c.option()], &target.env())?;
    let of_url = Mount::start("s3://b", &[&c.option(), &endpoint], &target.env())?;
    let embedded = Mount::start("s3://b/top", &[&endpoint], &target.env())?;
    let run = |args: &[&str], how: &[&str]| efc_with(&[args, how, &["--json"]].concat(), &target.env());
    let (by_name, by_url) = (["--master", &masters], ["--master", &masters, "-o", &endpoint]);
    for (top, how) in [
        ("dataset://d".into(), &by_name[..]),
        ("s3://b/top".into(), &by_url),
        (of_dataset.path.display().to_string(), &[]),
        (format!("{}/top", of_url.path.display()), &[]),
        (embedded.path.display().to_string(), &[]),
    ] {
        let json = |args: &[&str]| -> Result<Value> {
            let ran = run(args, how)?;
            assert_eq!(ran.code, 0, "{args:?}: {}", ran.err);
            Ok(serde_json::from_str(&ran.out)?)
        };
        let [dir, file, typo] = ["dir", "dir/a", "typo"].map(|path| format!("{top}/{path}"));
        // Each form evicts what it has loaded, and finds what `dataset://d` loads.
        assert_eq!(number(&json(&["warmup", &dir])?, "/origin_bytes"), 200, "{top}");
        assert_eq!(number(&json(&["cache", "evict", &dir])?, "/cached_bytes"), 200, "{top}");
        run(&["warmup", "dataset://d/dir/a"], &by_name)?;
        let shared = if top == embedded.path.display().to_string() { 0 } else { 100 };
        assert_eq!(number(&json(&["cache", "evict", &file])?, "/cached_bytes"), shared, "{top}");
        assert_eq!(number(&json(&["ring", "show", &file])?, "/size"), 100, "{top}");
        assert_eq!(json(&["doctor", &dir])?["origin"]["source"], "s3://b/top/dir/");
        assert_eq!(json(&["snapshot", "list", &top])?["snapshots"], json!([]));
        assert_eq!(json(&["volume", "create", "v", &dir, "--files", "9"])?["source"], "s3://b/top/dir");
        run(&["volume", "delete", "v"], &by_name)?;
        refused(run(&["cache", "stat", &typo], how), 3, "typo");
    }
    refused(run(&["cache", "stat", "dataset://d"], &by_url), 2, "takes no options");
    refused(run(&["cache", "stat", "s3://b", "-o", "uid=1"], &by_url), 2, "only for mounts");
    refused(run(&["sync", "s3://b", "nfs://nas/export"], &by_url), 2, "--source-option");
    refused(run(&["backup", "dataset://d/backup"], &by_name), 2, "without the masters");
    refused(run(&["dataset", "create", "e", "dataset://d"], &by_name), 2, "not the URL of a store");
    refused(run(&["refresh", "dataset://d"], &[]), 2, "many mounts");
    [of_dataset, of_url, embedded].into_iter().try_for_each(|mount| mount.finish(&[]))
}

#[test]
fn a_mounted_path_is_warmed_by_its_mount() -> Result<()> {
    let c = Cluster::start(1, &[worker("64MiB")])?;
    let dir = scratch("admin")?;
    let (files, bytes) = make_tree(dir.path())?;
    c.efc(&["dataset", "create", "data", &format!("file://{}", dir.path().display())])?;
    let mount = Mount::start("dataset://data", &[&c.option()], &[])?;
    let run = |path: &str, more: &[&str]| -> Result<CliOutput> {
        let args: Vec<String> = ["warmup", path, "--json"].iter().chain(more).map(ToString::to_string).collect();
        within(Duration::from_secs(60), move || efc(&args.iter().map(String::as_str).collect::<Vec<_>>()))
    };
    let report = |ran: CliOutput| serde_json::from_str::<Value>(&ran.out).with_context(|| ran.err);
    let root = mount.path.display().to_string();
    let dry = report(run(&root, &["--dry-run"])?)?;
    assert_eq!((number(&dry, "/files_total"), number(&dry, "/bytes_total")), (files, bytes), "{dry}");
    let sub = report(run(&format!("{root}/dir/sub"), &[])?)?;
    assert_eq!((number(&sub, "/files"), number(&sub, "/origin_bytes")), (SMALL_FILES, SMALL_FILES * SMALL), "{sub}");
    let all = report(run(&root, &[])?)?;
    assert_eq!((number(&all, "/files"), number(&all, "/bytes")), (files, bytes), "{all}");
    assert_eq!(number(&all, "/cached_bytes"), SMALL_FILES * SMALL, "{all}");
    // The mount opens its session in the background.
    let deadline = Instant::now() + Duration::from_secs(20);
    while c.efc(&["sessions"])?["sessions"].as_array().is_none_or(|s| s.iter().all(|s| s["dataset"] != "data")) {
        assert!(Instant::now() < deadline, "{}", c.efc(&["sessions"])?);
    }
    refused(efc_on(&c, &["dataset", "delete", "data", "--yes"]), 6, "efc sessions");
    refused(run(&format!("{root}/none"), &[]), 1, "none");
    mount.unmount()
}

/// Creates a dataset of `files` files of 1 MiB in the directory `name` below `dir`.
fn create_flat(c: &Cluster, dir: &Path, name: &str, files: u64, options: &[&str]) -> Result<()> {
    make_flat(&dir.join(name), files, 1 << 20)?;
    let source = format!("file://{}", dir.join(name).display());
    c.efc(&[&["dataset", "create", &name.replace('/', "-"), &source], options].concat()).map(drop)
}

#[test]
fn a_warm_up_of_a_full_cache_caches_everything_or_says_why_not() -> Result<()> {
    for spec in [worker("32MiB"), WorkerSpec { disk: "32MiB".into(), ..worker("4MiB") }] {
        let (c, dir) = (Cluster::start(1, &[spec])?, scratch("admin")?);
        create_flat(&c, dir.path(), "old", 48, &[])?;
        create_flat(&c, dir.path(), "new", 20, &[])?;
        create_flat(&c, dir.path(), "pinned", 48, &["--pin"])?;
        let mount = Mount::start("dataset://old", &[&c.option()], &[])?;
        refused(efc(&["warmup", &mount.path.display().to_string()]), 1, "does not fit in the cache");
        mount.unmount()?;
        let ran = efc_on(&c, &["warmup", "dataset://old", "--json"])?;
        let files = number(&serde_json::from_str(&ran.out)?, "/files");
        assert_eq!(files, number(&c.efc(&["cache", "stat", "dataset://old"])?, "/files_whole"));
        refused(Ok(ran), 1, "does not fit in the cache");

        assert_eq!(number(&c.efc(&["warmup", "dataset://new"])?, "/files"), 20);
        assert_eq!(number(&c.efc(&["cache", "stat", "dataset://new"])?, "/files_whole"), 20);
        refused(efc_on(&c, &["warmup", "dataset://pinned"]), 1, "full of pinned data");
    }
    Ok(())
}

#[test]
fn a_deleted_dataset_frees_the_data_that_no_other_dataset_contains() -> Result<()> {
    let c = Cluster::start(1, &[worker("64MiB"), worker("64MiB")])?;
    let dir = scratch("admin")?;
    create_flat(&c, dir.path(), "all", 5, &["--pin"])?;
    create_flat(&c, dir.path(), "all/a", 3, &[])?;
    create_flat(&c, dir.path(), "all/b", 2, &[])?;
    c.efc(&["warmup", "dataset://all"])?;
    let cached_mib = || Ok::<_, anyhow::Error>(number(&c.efc(&["cache", "stat"])?, "/segments") / 4);
    assert_eq!(cached_mib()?, 10);
    for (names, left) in [(&["all-b", "all"][..], 3), (&["all-a"], 0)] {
        assert_eq!(number(&c.efc(&["cache", "stat", "dataset://all-a"])?, "/files_whole"), 3);
        names.iter().try_for_each(|name| c.efc(&["dataset", "delete", name, "--yes"]).map(drop))?;
        wait_for(&format!("{left} MiB in the cache"), Duration::from_secs(30), || Ok(cached_mib()? == left))?;
    }
    Ok(())
}
