//! Tests what a local directory keeps when its host loses power.

use anyhow::Result;
use efc_e2e::{Mount, run_in, unmount_below, within};
use efc_testkit::scratch;
use std::path::{Path, PathBuf};
use std::time::Duration;

fn sh(dir: &Path, script: &str) -> String {
    let (dir, script) = (dir.to_owned(), script.to_owned());
    within(Duration::from_secs(120), move || {
        String::from_utf8_lossy(&run_in(&dir, "sh", &["-ec", &script]).stdout).into()
    })
}

struct Disks(PathBuf);

impl Drop for Disks {
    fn drop(&mut self) {
        unmount_below(&self.0);
    }
}

/// A copy of a mounted disk has what would be left after a power cut.
#[test]
fn what_a_program_has_synced_is_on_the_disk() -> Result<()> {
    let dir = scratch("disks")?;
    let Disks(top) = &Disks(dir.path().into());
    sh(top, "truncate -s 16M disk; mkfs.ext4 -q disk; mkdir live after; mount -o loop,commit=600 disk live");
    let m = Mount::start(&format!("file://{}/live", top.display()), &["rw"], &[])?;
    let steps = [
        ("mkdir d; sync .", "ls -d d", "d\n"),
        ("echo new >d/tmp; sync d/tmp; mv d/tmp d/state; sync d", "cat d/state", "new\n"),
        ("rm d/state; sync d", "ls d", ""),
        ("echo line | dd of=log oflag=dsync status=none", "cat log", "line\n"),
    ];
    for (change, look, wanted) in steps {
        sh(&m.path, change);
        let after = sh(
            top,
            &format!("cp disk copy; mount -o loop copy after; (cd after; {look}) || true; umount after; rm copy"),
        );
        assert_eq!(after, wanted, "{change}");
    }
    m.finish(&[])
}
