//! Tests what a user without root can ask a mount.

use super::*;
use efc_e2e::{Source, run_in};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Runs `efc` as another user, who sees the mount at /mnt and nothing of /run, as in a Pod.
fn in_pod(mount: &Path, args: &str) -> Result<(bool, String)> {
    let script = format!(
        "mount --bind {} /mnt && mount -t tmpfs none /run && touch /run/efc && mount --bind {} /run/efc && \
         exec setpriv --reuid 1000 --regid 1000 --clear-groups /run/efc {args}",
        mount.display(),
        program("efc")?.display()
    );
    let out = Command::new("timeout").args(["60", "unshare", "--mount", "sh", "-c", &script]).output()?;
    Ok((out.status.success(), String::from_utf8([out.stdout, out.stderr].concat())?))
}

#[test]
fn a_user_in_a_pod_asks_only_about_the_files_that_they_may_read() -> Result<()> {
    let source = Source::new("file");
    std::fs::set_permissions(source.dir.path(), PermissionsExt::from_mode(0o755))?;
    let tree = "umask 022; mkdir open; head -c 300000 /dev/zero > open/a; mkdir -m 700 closed; echo x > closed/merger";
    run_in(source.dir.path(), "sh", &["-ec", tree]);
    let mount = source.mount(&["allow_other"]);
    let held = File::open(mount.path.join("closed/merger"))?;
    read_uncached(&mount.path.join("closed/merger"))?;
    let answer = |args: &str| {
        let (is_ok, text) = in_pod(&mount.path, args)?;
        ensure!(is_ok && !text.contains("merger"), "{args}: {text}");
        Ok(text)
    };
    let cached =
        || anyhow::Ok(serde_json::from_str::<Value>(&answer("cache stat /mnt/open --json")?)?["cached_bytes"].take());

    assert_eq!(cached()?, 0);
    answer("warmup /mnt/open")?;
    assert_eq!(cached()?, 300_000);
    for args in ["why /mnt", "why /mnt --json", "why /mnt/open/a", "stats /mnt", "stats /mnt --json"] {
        answer(args)?;
    }
    for args in ["why /mnt/closed/merger", "warmup /mnt/closed", "cache stat /mnt/closed", "cache evict /mnt/open"] {
        ensure!(!in_pod(&mount.path, args)?.0, "{args} has succeeded");
    }
    drop(held);
    mount.unmount()
}
