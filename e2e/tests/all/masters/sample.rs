//! Tests that a master starts on the data directory of version 1.0, and loads its backup.

use super::harness::Proc;
use efc_e2e::program;
use efc_samples::sample;
use efc_testkit::scratch;
use std::path::Path;
use std::process::Command;

const DATASETS: usize = 7;

fn run(command: &mut Command) -> Vec<u8> {
    let out = command.output().expect("run");
    assert!(out.status.success(), "{command:?}: {}", String::from_utf8_lossy(&out.stderr));
    out.stdout
}

fn efc(master: &Proc, line: &str) -> String {
    let mut command = Command::new(program("efc").expect("efc"));
    String::from_utf8(run(command.args(line.split(' ')).args(["--master", &master.grpc]))).expect("text")
}

/// The datasets end up partly in a Raft snapshot, and partly in the log after it.
async fn start(root: &Path) -> Proc {
    let mut master = Proc::new(root, 1, &["--listen=127.0.0.1:0".into(), "--snapshot-logs=8".into()]);
    master.start().await;
    master
}

#[tokio::test]
async fn the_state_and_the_backup_of_version_1_0_are_loaded() {
    let dirs = [(); 3].map(|()| scratch("sample").expect("scratch"));
    let [new, old, restored] = dirs.each_ref().map(|dir| dir.path());
    let mut master = start(new).await;
    (0..DATASETS).for_each(|n| _ = efc(&master, &format!("dataset create data-{n} s3://bucket/{n}")));
    efc(&master, "share set team --dataset data-1,data-2 --weight 7");
    let backup = sample("backup.txt", || {
        efc(&master, &format!("backup {}/backup", new.display()));
        std::fs::read(new.join("backup")).expect("read")
    });
    master.kill().await;
    let state =
        sample("master-dir.tar.gz", || run(Command::new("tar").args(["-cz", "--exclude=LOG*", "m1"]).current_dir(new)));

    std::fs::write(old.join("state.tar.gz"), state).expect("write");
    run(Command::new("tar").args(["-xf", "state.tar.gz"]).current_dir(old));
    std::fs::write(restored.join("backup"), backup).expect("write");
    let masters = [start(old).await, start(restored).await];
    efc(&masters[1], &format!("restore {}/backup", restored.display()));
    for master in &masters {
        assert_eq!(efc(master, "dataset list").matches("s3://bucket/").count(), DATASETS);
        assert!(efc(master, "share list").contains("team"));
        efc(master, "dataset create later s3://bucket/later");
    }
}
