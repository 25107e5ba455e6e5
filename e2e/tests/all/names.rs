//! Tests which names a mount shows, and what EFC leaves at the origin.

use anyhow::Result;
use efc_e2e::{Mount, Source, program, wait_for, within};
use efc_testkit::{Action, Fault, scratch};
use nix::unistd::{PathconfVar, pathconf};
use std::fs;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a script in the mount, with `efc` as `$0`, and returns all that it prints.
fn sh(mount: &Mount, script: &str) -> String {
    let mut command = Command::new("sh");
    command.arg("-ec").arg(format!("exec 2>&1; umask 022; cd \"$1\"; {script}"));
    command.arg(program("efc").expect("efc")).arg(&mount.path).env("LC_ALL", "C");
    String::from_utf8_lossy(&within(TIMEOUT, move || command.output()).expect("sh").stdout).trim().into()
}

fn source_with(kind: &str, paths: &[&str]) -> Result<Source> {
    let source = Source::new(kind);
    for path in paths {
        if let Some(store) = &source.s3 {
            store.put("b", path, "x");
        } else {
            let file = source.dir.path().join(path);
            fs::create_dir_all(file.parent().expect("a parent"))?;
            fs::write(file, "x")?;
        }
    }
    Ok(source)
}

fn is_stored(source: &Source, path: &str) -> bool {
    source.s3.as_ref().map_or_else(|| source.dir.path().join(path).exists(), |store| store.get("b", path).is_some())
}

#[test]
fn own_names_are_hidden_and_reserved_at_every_depth() -> Result<()> {
    let paths = [".efcrc", ".efc-trace-a", "d/f.efc-conflict-1", "d/.efc-index/p", "d/.efc/probe-1", "d/.efc-mirror"];
    for kind in ["nfs", "s3"] {
        let source = source_with(kind, &paths)?;
        let (reader, writer) = (source.mount(&["ro"]), source.mount(&["rw"]));
        for mount in [&reader, &writer] {
            let shown = sh(mount, "test ! -e d/.efc-index; find . | sort | xargs");
            assert_eq!(shown, ". ./.efcrc ./d ./d/f.efc-conflict-1", "{kind}");
        }
        for make in ["mkdir", "ln -s x", "ln .efcrc", "cp .efcrc", "mv .efcrc"] {
            let said = sh(&writer, &format!("{make} d/.efc-trace-b"));
            assert!(said.ends_with("Operation not permitted"), "{kind}, {make}: {said}");
        }
        let said = sh(&writer, r#""$0" sync "$1/d" "$1/copy"; ls -A copy"#);
        assert!(is_stored(&source, "copy/f.efc-conflict-1"), "{kind}: {said}");
        reader.finish(&[])?;
        writer.finish(&[])?;
    }
    Ok(())
}

#[test]
fn a_removed_directory_takes_its_traces_along_but_no_index() -> Result<()> {
    for (kind, option) in [("file", "rw"), ("nfs", "writeback"), ("s3", "rw"), ("s3", "writeback")] {
        let source = source_with(kind, &["a/f", "a/.efc-trace-t", "b/.efc-trace-t", "b/.efc-index/p"])?;
        source.s3.iter().for_each(|store| store.put("b", "a/.efc/uploads-1", "x"));
        let mount = source.mount(&["rw", option]);
        for script in ["rmdir a", "rm -r b"] {
            assert!(sh(&mount, script).ends_with("Directory not empty"), "{kind}: {script}");
        }
        assert!(is_stored(&source, "a/.efc-trace-t"));
        assert_eq!(sh(&mount, "rm -r a; mv b c; ls -A"), "c", "{kind}");
        mount.finish(&[])?;
        let stored = ["a/.efc-trace-t", "c/.efc-trace-t", "c/.efc-index/p"].map(|path| is_stored(&source, path));
        assert_eq!(stored, [false, true, true], "{kind}");
    }
    Ok(())
}

#[test]
fn a_sync_through_a_mount_deletes_nothing_in_a_mirror() -> Result<()> {
    let source = source_with("s3", &["from/f", "near/a/.efc-mirror", "near/a/copy"])?;
    let mount = source.mount(&["rw"]);
    for to in ["near", "near/a"] {
        let said = sh(&mount, &format!(r#""$0" sync "$1/from" "$1/{to}" --delete"#));
        assert!(said.contains("mirror of a dataset") && is_stored(&source, "near/a/copy"), "{to}: {said}");
    }
    assert_eq!(sh(&mount, "rm near/a/.efc-mirror; rm -r near; ls"), "from");
    mount.finish(&[])
}

#[test]
fn keys_that_may_not_delete_leave_nothing_behind() -> Result<()> {
    let source = source_with("s3", &["d/f"])?;
    let store = source.s3.as_ref().expect("a store");
    for op in ["delete", "delete_many"] {
        store.fault(Fault::on(op, Action::Status { status: 403, code: "AccessDenied".into() }));
    }
    let mount = source.mount(&["rw"]);
    assert_eq!(sh(&mount, "echo x >short; head -c 17M /dev/zero >long"), "");
    assert!(sh(&mount, "mv d e").ends_with("Permission denied"));
    mount.finish(&["refuses access"])?;
    assert_eq!(String::from_utf8(store.keys("b").join(&b' '))?, "d/f long short");
    Ok(())
}

#[test]
fn a_name_that_cannot_exist_is_too_long() -> Result<()> {
    for (kind, access, longest) in [("s3", "ro", 255), ("s3", "rw", 255), ("file", "ro", 255)] {
        let source = source_with(kind, &["d/f"])?;
        let mount = source.mount(&[access]);
        for (length, error) in [(longest, "No such file or directory"), (longest + 1, "File name too long")] {
            let said = sh(&mount, &format!("ls d; stat d/{}", "n".repeat(length)));
            assert!(said.ends_with(error), "{kind}, {access}: {said}");
        }
        mount.finish(&[])?;
    }
    Ok(())
}

#[test]
fn an_object_with_a_customer_key_is_listed_and_removed() -> Result<()> {
    let source = source_with("s3", &["d/a", "d/theirs"])?;
    let store = source.s3.as_ref().expect("a store");
    for op in ["head", "get"] {
        store.fault(Fault::on(op, Action::Status { status: 400, code: "InvalidRequest".into() }).keys("d/theirs"));
    }
    let mount = source.mount(&["rw"]);
    assert_eq!(sh(&mount, "ls -l d >/dev/null; du d >/dev/null; stat -c %a d/theirs; rm -r d"), "600");
    assert!(!is_stored(&source, "d/theirs"));
    mount.finish(&[])
}

#[test]
fn a_listing_has_the_inode_numbers_of_stat_without_a_request_for_each() -> Result<()> {
    let source = Source::new("s3");
    let store = source.s3.as_ref().expect("a store");
    (0..300).for_each(|n| store.put("b", format!("d/{n}"), "x"));
    let mount = source.mount(&["rw"]);
    let list = |stats: bool| {
        let dir = mount.path.join("d");
        let number = move |entry: fs::DirEntry| if stats { entry.metadata().expect("stat").ino() } else { entry.ino() };
        within(TIMEOUT, move || Vec::from_iter(fs::read_dir(dir).expect("list").map(|e| number(e.expect("an entry")))))
    };
    store.reset_stats();
    let first = list(false);
    assert!(first.len() == 300 && store.stats().of("head") < 10, "{:?}", store.stats());
    for stats in [false, true, false] {
        assert_eq!(list(stats), first);
    }
    mount.finish(&[])
}

#[test]
fn a_name_that_a_bucket_would_refuse_fails_at_once() -> Result<()> {
    let source = Source::new("s3");
    source.s3.as_ref().expect("a bucket").put("b", b"old\xe9", "x");
    let mount = source.mount(&["rw", "writeback"]);
    sh(&mount, "echo x >file; mkdir dir");
    for name in [r"caf\351", ". ", "%%efc-dot"] {
        for make in ["touch", "mkdir", "ln -s x", "cp file", "mv file", "mv dir"] {
            let said = sh(&mount, &format!(r#"{make} "$(printf '{name}')""#));
            // `mv` has its own words for EINVAL.
            assert!(said.ends_with("Invalid argument") || said.contains("subdirectory of itself"), "{make}: {said}");
        }
    }
    // The store has taken this name before, so its file can be replaced and removed.
    let script = r#"old=$(printf 'old\351'); mv file "$old"; sync .; cat "$old"; rm "$old"; : >_SUCCESS; sync .; ls"#;
    assert_eq!(sh(&mount, script), "x\n_SUCCESS\ndir");
    assert!(is_stored(&source, "_SUCCESS"));
    mount.finish(&[])
}

#[test]
fn pathconf_gives_the_longest_name_that_can_be_created() -> Result<()> {
    for (kind, longest_below) in [("nfs", 255), ("s3", 18)] {
        let source = Source::new(kind);
        let mount = source.mount(&["rw"]);
        let top = mount.path.clone();
        within(TIMEOUT, move || -> Result<()> {
            let below = top.join(format!("{}/", "d".repeat(250)).repeat(4));
            fs::create_dir_all(&below)?;
            for (dir, longest) in [(top, 255), (below, longest_below)] {
                assert_eq!(pathconf(&dir, PathconfVar::NAME_MAX)?, Some(longest as i64), "{kind}");
                fs::write(dir.join("f".repeat(longest)), "x")?;
                fs::create_dir(dir.join("g".repeat(longest)))?;
                let refusal = fs::write(dir.join("f".repeat(longest + 1)), "x").expect_err("too long");
                assert_eq!(refusal.raw_os_error(), Some(libc::ENAMETOOLONG), "{kind}");
            }
            Ok(())
        })?;
        mount.finish(&[])?;
    }
    Ok(())
}

#[test]
fn the_top_of_a_bucket_keeps_attributes_like_any_directory() -> Result<()> {
    let source = Source::new("s3");
    let tree = scratch("tree")?;
    let writer = source.mount(&["rw"]);
    let other = source.mount(&["rw"]);
    let show = "stat -c '%a %u:%g %Y' .; getfattr --only-values -n user.team .";
    assert_eq!(sh(&other, "stat -c %a ."), "755");
    let copy = format!(
        "cd {}; mkdir sub; echo x >sub/f; chmod 750 .; chown -R 1000:1001 .; touch -d @1500000000 .
         tar -c . | tar -x -C \"$1\"; cp -a . \"$1\"; rsync -a ./ \"$1\"; setfattr -n user.team -v a \"$1\"",
        tree.path().display()
    );
    assert_eq!(sh(&writer, &copy), "");
    assert_eq!(sh(&other, "stat -c '%a %u:%g' ."), "750 1000:1001");
    for options in [["ro"], ["rw"]] {
        let later = source.mount(&options);
        assert_eq!(sh(&later, show), "750 1000:1001 1500000000\na", "{options:?}");
        assert_eq!(sh(&later, "ls -A; stat -c %u sub"), "sub\n1000", "{options:?}");
        later.finish(&[])?;
    }
    for options in [["ro", "consistency=ttl=1"], ["ro", "consistency=strict"]] {
        let reader = source.mount(&options);
        for mode in ["700", "755"] {
            sh(&writer, &format!("chmod {mode} ."));
            wait_for("the new mode", TIMEOUT / 4, || Ok(sh(&reader, "stat -c %a .") == mode))?;
        }
        reader.finish(&[])?;
    }
    writer.finish(&[])?;
    other.finish(&[])
}

#[test]
fn keys_that_may_not_write_the_marker_of_the_top_can_still_copy_trees() -> Result<()> {
    let source = Source::new("s3");
    let store = source.s3.as_ref().expect("a store");
    let tree = scratch("tree")?;
    let (url, options) = source.address();
    let target = store.target();
    let sync = || {
        let mut command = Command::new(program("efc").expect("efc"));
        command.arg("sync").arg(tree.path()).args([&url, "--destination-option", &options[0]]).envs(target.env());
        efc_e2e::run(&mut command);
    };
    sync();
    store.fault(Fault::on("put", Action::Status { status: 403, code: "AccessDenied".into() }).keys(".efc/"));
    fs::write(tree.path().join("synced"), "x")?;
    fs::File::open(tree.path())?.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(1_500_000_000))?;
    sync();
    assert!(is_stored(&source, "synced"));

    let mount = source.mount(&["rw"]);
    assert_eq!(sh(&mount, "touch . && touch -d @1000000000 ."), "");
    assert!(sh(&mount, "chmod 711 .").ends_with("Permission denied"));
    mount.unmount()
}

#[test]
fn a_marker_that_another_program_has_just_made_gets_the_flag_for_attributes() -> Result<()> {
    let source = source_with("s3", &["d/old"])?;
    let writer = source.mount(&["rw"]);
    // The mount now remembers that the directory has no marker.
    sh(&writer, "stat d");
    source.s3.as_ref().expect("a store").put("b", "d/", "");
    assert_eq!(sh(&writer, "umask 077; echo x >d/private"), "");
    let reader = source.mount(&["ro"]);
    assert_eq!(sh(&reader, "stat -c %a d/private"), "600");
    writer.finish(&[])?;
    reader.finish(&[])
}
