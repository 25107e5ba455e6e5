//! Tests `efc gateway` (decision 0044). `clients.py` drives it with the programs that users have.

mod access;
mod bucket;

use anyhow::{Context, Result};
use efc_e2e::{Gateway, Source, run, sized, tool, wait_for, within};
use efc_testkit::http::request_with;
use efc_testkit::process::run_to_end;
use efc_testkit::{Minio, scratch, venv};
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(280);

/// Runs some of the tests in a Python file of this directory.
fn python(file: &str, tests: &[&str], env: &[(&str, &str)]) -> Result<()> {
    let (mut command, tools) = (Command::new(venv::program("python")?), tool("minio"));
    command.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/all/gateway").join(file)).args(tests);
    command.env("TOOLS", tools.parent().context("a directory")?).envs(env.iter().copied());
    run_to_end(file, command, TIMEOUT).map(drop)
}

fn with_dataset(kind: &str) -> Result<(Source, Gateway)> {
    let source = Source::new(kind);
    source.create_dataset("data", &[])?;
    let gateway = source.gateway(&["-o", "rw"])?;
    Ok((source, gateway))
}

/// Runs clients against two gateways and a mount of one dataset.
fn check_clients(kind: &str, tests: &[&str]) -> Result<()> {
    let (source, gateway) = with_dataset(kind)?;
    let (other, mount) = (source.gateway(&["-o", "rw"])?, source.mount(&["rw"]));
    let path = mount.path.display().to_string();
    python(
        "clients.py",
        tests,
        &[("GATEWAY", &gateway.addr), ("OTHER", &other.addr), ("MOUNT", &path), ("KIND", kind)],
    )?;
    mount.unmount()
}

#[test]
fn boto3_and_webhdfs_clients_share_an_nfs_export_with_a_mount() -> Result<()> {
    check_clients("nfs", &["Boto3", "WebHdfs"])
}

#[test]
fn boto3_and_webhdfs_clients_share_a_bucket_with_a_mount() -> Result<()> {
    check_clients("s3", &["Boto3", "WebHdfs"])
}

#[test]
fn s3fs_pyarrow_duckdb_and_rclone_work() -> Result<()> {
    sized(&["nfs", "s3", "file"][..], &["nfs"]).iter().try_for_each(|kind| check_clients(kind, &["Programs"]))
}

#[test]
fn a_gateway_gives_the_same_answers_as_minio() -> Result<()> {
    let (minio, dir, state) = (Minio::start()?, scratch("source")?, scratch("state")?);
    let store = minio.target();
    store.create_bucket("behind")?;
    let directory = format!("directory=file://{}", dir.path().display());
    let options = format!("rw,data_dir={}/state", state.path().display());
    let env = [&store.env()[..], &[("AWS_ENDPOINT_URL", store.endpoint.as_str())]].concat();
    let gateway = Gateway::start(&[&directory, "bucket=s3://behind/some/prefix", "-o", &options], &env)?;
    let [first, second] = ["directory", "bucket"].map(|kind| format!("{kind}=http://{}/{kind}", gateway.addr));
    python("same_answers.py", &[&format!("{}/bucket", store.endpoint), &first, &second], &store.env())
}

#[test]
fn no_size_in_a_request_decides_how_much_memory_a_gateway_takes() -> Result<()> {
    let (_source, gateway) = with_dataset("file")?;
    python("sizes.py", &[], &[("GATEWAY", &gateway.addr), ("PID", &gateway.child.pid().to_string())])
}

#[test]
fn a_mount_and_a_gateway_share_the_cache_and_the_dashboard() -> Result<()> {
    let (source, gateway) = with_dataset("s3")?;
    let (store, content) = (source.s3.as_ref().context("a store")?, |seed| vec![seed; 9 << 20]);
    [("first", 1), ("second", 2)].into_iter().for_each(|(name, seed)| store.put("b", name, content(seed)));
    let mount = source.mount(&["prefetch=off"]);
    let read = |name| {
        let path = mount.path.join(name);
        within(TIMEOUT, move || fs::read(path))
    };
    let gets = || store.stats().of("get");
    assert!(read("first")? == content(1) && gateway.send("GET", "/data/second", b"")?.ok()?.body == content(2));
    let before = gets();
    assert!(read("second")? == content(2) && gateway.send("GET", "/data/first", b"")?.ok()?.body == content(1));
    assert!(gateway.send("GET", "/webhdfs/v1/data/first?op=OPEN&offset=5", b"")?.ok()?.body == content(1)[5..]);
    assert!(before >= 2 && gets() == before, "{before} GETs, and then {}", gets());
    let page = format!("http://{}/workloads", source.cluster.masters[0].http);
    let is_shown = || Ok(efc_testkit::http::request("GET", &page, b"")?.text().contains("anonymous@127.0.0.1"));
    wait_for("the client in the dashboard", TIMEOUT, is_shown)?;
    mount.unmount()
}

/// Sends the first half of a body of 4 MiB.
fn begin_upload(gateway: &Gateway, start: &str) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(&gateway.addr)?;
    write!(socket, "{start} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", 4 << 20)?;
    socket.write_all(&[7; 2 << 20])?;
    Ok(socket)
}

#[test]
fn a_broken_upload_is_never_visible() -> Result<()> {
    let (source, mut gateway) = with_dataset("nfs")?;
    let (mount, other) = (source.mount(&["rw"]), source.gateway(&["-o", "rw"])?);
    gateway.send("PUT", "/data/old", b"old")?.ok()?;
    let drafts = || {
        Ok::<_, anyhow::Error>(
            efc_e2e::tree::listed(source.dir.path())?
                .iter()
                .filter(|name| name.contains(".efc-removed-upload"))
                .count(),
        )
    };
    let check = || {
        let root = mount.path.clone();
        assert_eq!(within(TIMEOUT, move || fs::read_dir(root).map(Iterator::count))?, 1);
        assert_eq!(other.send("GET", "/data?list-type=2", b"")?.ok()?.text().matches("<Key>").count(), 1);
        assert_eq!(other.send("GET", "/data/old", b"")?.text(), "old");
        Ok::<_, anyhow::Error>(())
    };
    let starts = ["PUT /data/old", "PUT /data/new/deep", "POST /webhdfs/v1/data/old?op=APPEND&data=true"];
    let sockets = starts.map(|start| begin_upload(&gateway, start));
    wait_for("three drafts", TIMEOUT, || Ok(drafts()? == 3))?;
    check()?;
    drop(sockets);
    wait_for("no drafts", TIMEOUT, || Ok(drafts()? == 0))?;
    let _socket = begin_upload(&gateway, starts[0])?;
    wait_for("a draft", TIMEOUT, || Ok(drafts()? == 1))?;
    gateway.child.kill_hard();
    check()?;
    // The name of a draft tells its age.
    fs::write(source.dir.path().join(format!(".efc-removed-upload{:032x}", 1)), "")?;
    source.gateway(&["-o", "rw"])?.send("GET", "/data", b"")?.ok()?;
    assert_eq!(drafts()?, 1);
    mount.unmount()
}

#[test]
fn a_gateway_keeps_to_quotas_and_serves_snapshots() -> Result<()> {
    let source = Source::new("file");
    source.create_dataset("data", &[])?;
    source.cluster.efc(&["volume", "create", "small", &source.address().0, "--size", "4MiB"])?;
    let gateway = source.gateway(&["-o", "rw"])?;
    gateway.send("PUT", "/data/a", b"first")?.ok()?;
    let full = request_with("PUT", &format!("http://{}/data/large", gateway.addr), &[], &vec![1; (4 << 20) + 1])?;
    assert!(full.status == 403 && full.text().contains("QuotaExceeded"), "{}", full.text());
    source.cluster.efc(&["snapshot", "create", "data", "v1"])?;
    gateway.send("PUT", "/data/b", b"later")?.ok()?;
    let status = |method, target| gateway.send(method, target, b"").map(|answer| answer.status);
    assert_eq!(gateway.send("GET", "/data.v1/a", b"")?.text(), "first");
    assert_eq!(
        [status("GET", "/data.v1/b")?, status("PUT", "/data.v1/c")?, status("GET", "/data.v2")?],
        [404, 403, 404]
    );
    assert_eq!([status("GET", "/data/large")?, status("GET", "/webhdfs/v1/data.latest/a?op=OPEN")?], [404, 200]);
    assert_eq!(source.gateway(&[])?.send("PUT", "/data/c", b"")?.status, 403);
    Ok(())
}

#[test]
fn a_gateway_needs_no_cluster_and_joins_several_sources() -> Result<()> {
    let source = Source::new("file");
    run(Command::new("sh").args(["-c", "mkdir a b && echo x >a/x"]).current_dir(source.dir.path()));
    let (url, file) = (source.address().0, source.dir.path().join("all.json"));
    let mounts = serde_json::json!([{"path": "/in/a", "source": format!("{url}/a")}, {"path": "/b", "source": format!("{url}/b")}]);
    fs::write(&file, serde_json::json!({"name": "all", "mounts": mounts}).to_string())?;
    source.cluster.efc(&["dataset", "create", "--from-file", &file.display().to_string()])?;
    let gateway = source.gateway(&["-o", "rw"])?;
    gateway.send("PUT", "/all/b/y", b"y")?.ok()?;
    let keys = gateway.send("GET", "/all", b"")?.text();
    assert!(
        keys.matches("<Key>").count() == 2 && keys.contains("<Key>b/y<") && keys.contains("<Key>in/a/x<"),
        "{keys}"
    );
    assert_eq!(gateway.send("PUT", "/all/in/z", b"")?.status, 403);
    let state = format!("data_dir={}/state", source.dir.path().display());
    let mut alone = Gateway::start(&[&format!("one={url}/b"), "-o", &state], &[])?;
    assert_eq!((alone.send("GET", "/one/y", b"")?.text(), alone.send("GET", "/all", b"")?.status), ("y".into(), 404));
    alone.child.signal(nix::sys::signal::SIGTERM)?;
    assert!(alone.child.wait_exit(TIMEOUT).is_some_and(|status| status.success()));
    Ok(())
}
