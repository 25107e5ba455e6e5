//! Tests that a symbolic link of OSS is a file with the content of its target.

use crate::snapshots::assert_fails;
use anyhow::{Result, ensure};
use efc_e2e::{Gateway, Mount, program, run_in};
use efc_testkit::{OssServer, scratch};
use std::path::Path;
use std::process::Command;

const KEYS: [(&str, &str); 2] = [("OSS_ACCESS_KEY_ID", "efckey"), ("OSS_ACCESS_KEY_SECRET", "efcsecret")];
const URL: &str = "oss://data/train";

/// Returns a store with a file and three links in `train`, and the options for it.
fn store() -> Result<(OssServer, String)> {
    let server = OssServer::start()?;
    server.put("data", "train/file", "plain");
    server.put("data", "all/sample", "linked");
    server.link("data", "train/link", "all/sample");
    server.link("data", "train/dangling", "all/none");
    server.link("data", "train/twice", "train/link");
    let options = format!("endpoint={},path_style=true,region=cn-hangzhou", server.endpoint());
    Ok((server, options))
}

fn sh(dir: &Path, script: &str) -> String {
    String::from_utf8_lossy(&run_in(dir, "timeout", &["60", "sh", "-ec", script]).stdout).into()
}

fn efc(args: &[&str]) -> Result<()> {
    let out = Command::new(program("efc")?).args(args).envs(KEYS).output()?;
    ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Ok(())
}

#[test]
fn every_mount_lists_links_and_reads_their_targets() -> Result<()> {
    let (_server, options) = store()?;
    for kind in ["ro", "rw", "snapshot=auto"] {
        let mount = Mount::start(URL, &[&options, kind], &KEYS)?;
        assert_eq!(sh(&mount.path, "cat link; stat -c ' %F %s' link"), "linked regular file 6\n", "{kind}");
        assert_eq!(sh(&mount.path, "ls -l >/dev/null; echo *"), "dangling file link twice\n", "{kind}");
        let errors = sh(&mount.path, "LC_ALL=C cat dangling twice 2>&1 || true");
        assert_eq!(errors, "cat: dangling: Input/output error\ncat: twice: Input/output error\n", "{kind}");
        ensure!(mount.log()?.contains("its target does not exist"), "the log says why");
        mount.finish(&["symbolic link of OSS"])?;
    }
    Ok(())
}

#[test]
fn a_changed_link_becomes_a_file_and_leaves_its_target_alone() -> Result<()> {
    let (server, options) = store()?;
    let large = vec![b'x'; 21 << 20];
    server.put("data", "all/large", large.clone());
    for (link, target) in [("mode", "all/sample"), ("log", "all/large"), ("big", "all/large"), ("own", "train/file")] {
        server.link("data", &format!("train/{link}"), target);
    }
    let mount = Mount::start(URL, &[&options, "rw"], &KEYS)?;
    // The first change probes the store, with copies of its own.
    sh(&mount.path, "touch probe; mv probe probed; rm probed; sync .");
    server.reset_stats();
    sh(&mount.path, "chmod 600 mode; printf y >>log; mv big moved; mv own file; rm link twice");
    sh(&mount.path, "printf new >dangling; sync .");
    assert_eq!(sh(&mount.path, "echo *; cat mode file dangling"), "dangling file log mode moved\nlinkedplainnew");
    mount.unmount()?;
    let stored = |key| server.get("data", key).unwrap_or_default();
    ensure!(stored("train/moved") == large && stored("all/large") == large && stored("all/sample") == "linked");
    ensure!(stored("train/log") == [&large[..], b"y"].concat() && stored("train/file") == "plain");
    assert_eq!(server.stats().of("copy") + server.stats().of("part_copy"), 0, "OSS might copy only the link");
    Ok(())
}

#[test]
fn a_copy_and_a_gateway_follow_links_too() -> Result<()> {
    let (_server, options) = store()?;
    let copy = scratch("copy")?;
    let to = format!("file://{}", copy.path().display());
    assert_fails(efc(&["sync", URL, &to, "--source-option", &options]), "its target does not exist");
    assert_eq!(sh(copy.path(), "echo *; cat link"), "file link\nlinked");
    let gateway = Gateway::start(&["-o", &options, &format!("train={URL}")], &KEYS)?;
    ensure!(String::from_utf8_lossy(&gateway.send("GET", "/train?list-type=2", b"")?.body).contains("<Key>link</Key>"));
    assert_eq!(gateway.send("GET", "/train/link", b"")?.body, b"linked"[..]);
    Ok(())
}
