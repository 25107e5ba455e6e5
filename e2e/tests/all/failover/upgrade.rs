//! Tests `efc upgrade`, which replaces a running mount process with another binary.

use super::write::{rig, writers};
use efc_e2e::load::TIMEOUT;
use efc_e2e::{Mount, program, sized, wait_for};
use efc_fuse::control::{self, Request};
use efc_fuse::upgrade::{MountContract, Preflight};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

/// Runs `efc COMMAND MOUNTPOINT ARGS`.
pub(super) fn efc_fuse(mount: &Mount, command: &str, args: &[&str]) -> Output {
    let mut run = Command::new("timeout");
    run.arg("60").arg(program("efc").expect("program")).arg(command).arg(&mount.path).args(args);
    run.output().expect("run")
}

/// Upgrades the mount process to `program`.
pub(super) fn upgrade(mount: &Mount, program: &Path) {
    let out = efc_fuse(mount, "upgrade", &["--binary", program.to_str().expect("utf8")]);
    assert!(out.status.success(), "{out:?}");
}

pub(super) fn history(mount: &Mount) -> Vec<Value> {
    let out = efc_fuse(mount, "history", &["--json"]);
    assert!(out.status.success(), "{out:?}");
    let output: Value = serde_json::from_slice(&out.stdout).expect("json");
    output["events"].as_array().expect("events").clone()
}

/// Returns the mount process's metrics as text.
fn exposition(mount: &Mount) -> String {
    let mut text = String::new();
    let request =
        control::send_request(&mount.path, &Request::Metrics, |v| text = v["text"].as_str().expect("text").into());
    tokio::runtime::Runtime::new().expect("runtime").block_on(request).expect("metrics");
    text
}

/// Creates an executable shell script with the body `text` and returns its path.
fn script(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("write");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("chmod");
    path.display().to_string()
}

/// Upgrades back and forth between two binaries while writers are running.
#[test]
fn upgrades_only_pause_writers() {
    let r = rig("file", &[]);
    let dir = tempfile::tempdir().expect("dir");
    let copies = ["one", "two"].map(|name| {
        let path = dir.path().join(name).join("efc");
        std::fs::create_dir(dir.path().join(name)).expect("mkdir");
        std::fs::copy(program("efc").expect("program"), &path).expect("copy");
        path.display().to_string()
    });
    let load = writers(&r);
    let rounds = sized(50, 6);
    let mut longest = 0;
    for n in 0..rounds {
        load.advance(40);
        let pid = r.mount.pid();
        let out = efc_fuse(&r.mount, "upgrade", &["--binary", &copies[n % 2], "--json"]);
        assert!(out.status.success(), "{out:?}");
        let event: Value = serde_json::from_slice(&out.stdout).expect("json");
        assert_eq!((&event["what"], &event["text"]), (&Value::from("upgrade"), &Value::from(copies[n % 2].clone())));
        assert!(r.mount.pid() != pid && event["pid"] == r.mount.pid());
        let exe = std::fs::read_link(format!("/proc/{}/exe", r.mount.pid())).expect("exe");
        assert_eq!(exe, Path::new(&copies[n % 2]));
        longest = longest.max(event["pause_ms"].as_u64().expect("pause"));
    }
    // After a crash, the supervisor restarts the same binary even if its path now names another
    // file. SIGUSR2 upgrades to the file that is currently at that path.
    let (path, aside) = (Path::new(&copies[(rounds - 1) % 2]), dir.path().join("aside"));
    std::fs::rename(path, &aside).expect("rename");
    script(path.parent().expect("a directory"), "efc", "exit 1");
    load.kill(&r.mount);
    let exe = || std::fs::read_link(format!("/proc/{}/exe", r.mount.pid())).expect("exe");
    assert_eq!(exe(), aside);
    std::fs::rename(&aside, path).expect("rename");
    let pid = r.mount.pid();
    kill(Pid::from_raw(r.mount.started() as i32), Signal::SIGUSR2).expect("signal");
    wait_for("another process", TIMEOUT, || Ok(r.mount.pid() != pid)).expect("upgraded");
    load.advance(40);
    println!("{rounds} upgrades, longest pause {longest} ms, longest step {:?}", load.finish());
    let what: Vec<_> = history(&r.mount).iter().map(|e| e["what"].as_str().expect("what").to_string()).collect();
    // The history keeps only the most recent events.
    assert!(what.iter().filter(|w| *w == "upgrade").count() >= (rounds + 1).min(45), "{what:?}");
    assert!(what.iter().any(|w| w == "crash"), "{what:?}");
    // Each takeover is counted, and so is its pause.
    let out = efc_fuse(&r.mount, "stats", &["--json"]);
    let stats: Value = serde_json::from_slice(&out.stdout).expect("json");
    let takeovers = rounds as u64 + 2;
    assert_eq!((&stats["takeovers"], &stats["last_takeover"]["what"]), (&takeovers.into(), &"upgrade".into()));
    let exposed = exposition(&r.mount);
    for line in [
        format!("efc_failover_seconds_count {takeovers}"),
        format!("efc_failover_total{{reason=\"upgrade\"}} {}", takeovers - 1),
        "efc_failover_total{reason=\"crash\"} 1".into(),
    ] {
        assert!(exposed.lines().any(|l| l == line), "{line}: {exposed}");
    }
    r.finish(&["the mount process is gone"]);
}

#[test]
fn an_upgrade_to_a_broken_program_leaves_the_old_one_serving() {
    let r = rig("file", &[]);
    let dir = tempfile::tempdir().expect("dir");
    let load = writers(&r);
    load.advance(40);
    let serves = program("efc").expect("program").display().to_string();
    let preflight_reply = |journal: u32| {
        let init = efc_fuse::kernel::INIT_RECORD_FORMAT;
        let snapshot = (None, None, false);
        let agreed = MountContract { journal, init, read_write: true, strict: true, snapshot };
        serde_json::to_string(&Preflight { version: "9".into(), agreed, has_leases: true }).expect("json")
    };
    let ours = efc_vfs::journal::FORMAT;
    let (ours, other) = (preflight_reply(ours), preflight_reply(ours + 1));
    // The preflight check leaves the old process untouched. It rejects a binary that exits
    // immediately, uses another journal format, hangs or does not exist.
    for (name, text, why) in [
        ("ends", "echo no such thing >&2; exit 3", "no such thing"),
        ("other", &format!("echo '{other}'"), "cannot continue with this mount"),
        ("hangs", "exec sleep 1000", "did not say"),
    ] {
        let pid = r.mount.pid();
        let out = efc_fuse(&r.mount, "upgrade", &["--binary", &script(dir.path(), name, text)]);
        let message = String::from_utf8_lossy(&out.stderr).into_owned();
        assert!(!out.status.success() && message.contains(why), "{name}: {message}");
        assert_eq!(r.mount.pid(), pid, "{name}");
    }
    let out = efc_fuse(&r.mount, "upgrade", &["--binary", "/no/such/program"]);
    assert!(!out.status.success(), "{out:?}");
    let out = efc_fuse(&r.mount, "upgrade", &["--option", "consistency=ttl=5"]);
    assert!(!out.status.success() && String::from_utf8_lossy(&out.stderr).contains("cannot continue"), "{out:?}");
    assert!(history(&r.mount).is_empty());
    // If a binary passes the preflight check but fails to serve, the old binary takes over again.
    for (name, then) in [("dies", "exit 1"), ("sleeps", "exec sleep 1000")] {
        let text = format!("[ -n \"$EFC_PREFLIGHT\" ] && echo '{ours}' && exit 0\n{then}");
        let out = efc_fuse(&r.mount, "upgrade", &["--binary", &script(dir.path(), name, &text)]);
        let message = String::from_utf8_lossy(&out.stderr).into_owned();
        assert!(!out.status.success() && message.contains("the old one keeps serving"), "{name}: {message}");
        load.advance(40);
        let exe = std::fs::read_link(format!("/proc/{}/exe", r.mount.pid())).expect("exe");
        assert_eq!(exe.display().to_string(), serves);
    }
    let all = history(&r.mount);
    assert!(all.len() == 2 && all.iter().all(|e| e["what"] == "upgrade_failed" && e["pid"] != 0), "{all:?}");
    println!("longest step {:?}", load.finish());
    r.finish(&[
        "could not take the mount over",
        "the upgrade failed",
        "does not answer",
        "did not receive the state kept",
    ]);
}
