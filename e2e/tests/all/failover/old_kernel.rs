//! Boots Linux 6.1 in QEMU, which can neither resend requests nor map files that use direct I/O.
//!
//! The guest runs this same test, and knows its part from an environment variable.

use super::write::{appends, changes, check_log, names};
use efc_e2e::load::{Load, TIMEOUT};
use efc_e2e::{Source, program, sized, tool, within};
use efc_fuse::kernel::KernelFeatures;
use efc_testkit::scratch;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

const GUEST: &str = "EFC_E2E_GUEST";
const NAME: &str = "failover::old_kernel::linux_6_1_keeps_the_same_promises";
const PJDFSTEST_CONFIG: &str = "[features]\n[settings]\nnaptime = 0.02\nallow_remount = false\n[dummy_auth]\nentries = [[\"nobody\", \"nogroup\"], [\"daemon\", \"daemon\"]]\n";

/// Returns the output of a command that must succeed.
fn run(command: &mut Command) -> String {
    let out = command.output().expect("start");
    let text = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    assert!(out.status.success(), "{command:?}: {}\n{text}", out.status);
    text
}

#[test]
fn linux_6_1_keeps_the_same_promises() {
    if std::env::var_os(GUEST).is_some() {
        return in_guest();
    }
    let work = scratch("guest").expect("scratch");
    let test = std::env::current_exe().expect("self");
    // The guest copies the programs into its memory, because emulated I/O is slow.
    for (from, name) in
        [(test, "test"), (program("efc").expect("efc"), "efc"), (tool("fsx"), "fsx"), (tool("pjdfstest"), "pjdfstest")]
    {
        run(Command::new("strip").arg("-o").arg(work.path().join(name)).arg(from));
    }
    let long = sized("EFC_E2E_LONG=1", "");
    let script = format!(
        "mkdir /run/bin && cp test efc fsx pjdfstest /run/bin && {long} {GUEST}=1 /run/bin/test --exact {NAME} --nocapture"
    );
    let kernel = tool("fsx").with_file_name("../kernel");
    let mut vm = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/vm.sh"));
    let output =
        run(vm.arg(kernel).arg(work.path()).args(["sh", "-c", &script]).env("VM_SECONDS", sized("3600", "580")));
    println!("{output}");
    assert!(output.contains("1 passed"), "the guest did not run the test");
}

fn in_guest() {
    let kernel = KernelFeatures::probe().expect("FUSE");
    assert!(!kernel.resend && !kernel.direct_mmap, "{kernel:?}");
    // An emulated takeover can outlast the default lease.
    let mut source = Source::new("file");
    source.cluster.masters[0].kill_and_wipe().expect("wipe");
    source.cluster.masters[0].args.push("--lease=60s".into());
    source.cluster.start_masters().expect("master");
    source.cluster.wait_ring(&["w1"]).expect("the worker registers again");
    let m = source.mount(&["rw"]);
    let path = m.path.clone();
    within(TIMEOUT * 10, move || conform(&path));

    let path = m.path.clone();
    let load = Load::start(3, move |thread| match thread {
        0 => appends(path.clone()),
        1 => names(path.clone(), true),
        _ => changes(path.clone()),
    });
    for _ in 0..sized(30, 4) {
        m.wait_until_stable().expect("alive");
        load.advance(10);
        load.kill(&m);
    }
    load.finish();
    let path = m.path.clone();
    within(TIMEOUT, move || check_log(&path));
    assert!(m.log().expect("log").lines().any(|line| line.contains("resent") && !line.contains("taken=0")));
    // An emulated worker on a busy host can take longer for a handshake than a mount waits.
    m.finish(&["the mount process is gone", "the mount does not answer", "worker does not answer"]).expect("log");
    drop(source);
    crate::snapshots::view::check_view(sized(2000, 200), sized(30, 1), true).expect("an EROFS view on a loop device");
}

/// fsx checks reads and writes against each other, half of them through shared mappings.
fn conform(mount: &Path) {
    run(Command::new("/run/bin/fsx").args(["-N", sized("5000", "200"), "-S", "1"]).arg(mount.join("fsx")));

    // This kernel does not invalidate cached pages when a direct write passes them.
    let file = mount.join("cached");
    fs::write(&file, "old").expect("write");
    let (writer, reader) =
        (OpenOptions::new().write(true).open(&file).expect("open"), File::open(&file).expect("open"));
    for content in [b"one", b"two"] {
        let mut seen = [0; 3];
        writer.write_all_at(content, 0).and_then(|()| reader.read_exact_at(&mut seen, 0)).expect("write and read");
        assert_eq!(&seen, content);
    }

    fs::write("/run/pjdfstest.toml", PJDFSTEST_CONFIG).expect("config");
    let suites = sized(&["open::", "truncate::", "unlink::"][..], &["truncate::"]);
    let output =
        run(Command::new("/run/bin/pjdfstest").args(["-c", "/run/pjdfstest.toml", "-p"]).arg(mount).args(suites));
    assert!(output.lines().filter(|line| line.trim_end().ends_with(" ok")).count() > 20, "{output}");
}
