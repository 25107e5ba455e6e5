//! Tests that a strict read-write mount lets the kernel keep busy paths, but none that is outdated.

use anyhow::{Result, bail, ensure};
use efc_e2e::{Mount, Source};
use std::fs;

/// Returns how many lookups the kernel sends for so many `calls` of `stat`.
fn lookups(mount: &Mount, path: &str, calls: u64) -> Result<u64> {
    let before = mount.fuse_requests()?.0["lookup"];
    for _ in 0..calls {
        fs::metadata(mount.path.join(path))?;
    }
    Ok(mount.fuse_requests()?.0["lookup"] - before)
}

/// Uses the file at `path` until the kernel asks only for its own name.
fn heat(mount: &Mount, path: &str) -> Result<()> {
    for _ in 0..40 {
        if lookups(mount, path, 100)? < 110 {
            // The last of these renews the names, so that all of their lifetime is before them.
            while lookups(mount, path, 1)? == 1 {}
            return Ok(());
        }
    }
    bail!("the directories of {path} are not lent")
}

fn mounts(source: &Source) -> Result<[Mount; 2]> {
    let [reader, writer] = [(); 2].map(|()| source.mount(&["rw"]));
    fs::create_dir_all(writer.path.join("a/b/c"))?;
    fs::create_dir(writer.path.join("other"))?;
    fs::write(writer.path.join("a/b/c/file"), "data")?;
    Ok([reader, writer])
}

#[test]
fn a_busy_path_needs_one_lookup_and_still_follows_a_rename() -> Result<()> {
    for kind in ["s3", "nfs"] {
        let source = Source::new(kind);
        let [reader, writer] = mounts(&source)?;
        heat(&reader, "a/b/c/file")?;
        fs::rename(writer.path.join("a/b"), writer.path.join("a/moved"))?;
        ensure!(!reader.path.join("a/b").exists(), "{kind}");
        ensure!(reader.path.join("a/moved/c/file").exists(), "{kind}");
        [reader, writer].into_iter().try_for_each(Mount::unmount)?;
    }
    Ok(())
}

#[test]
fn a_lent_name_is_recalled_in_the_place_to_which_this_mount_has_moved_it() -> Result<()> {
    for kind in ["dir", "s3", "nfs"] {
        let source = Source::new(kind);
        let [reader, writer] = mounts(&source)?;
        heat(&reader, "a/b/c/file")?;
        fs::rename(reader.path.join("a/b"), reader.path.join("other/b"))?;
        fs::rename(writer.path.join("other/b/c"), writer.path.join("other/b/d"))?;
        ensure!(!reader.path.join("other/b/c").exists(), "{kind}");
        [reader, writer].into_iter().try_for_each(Mount::unmount)?;
    }
    Ok(())
}

#[test]
fn the_new_parent_of_a_lent_name_waits_for_it() -> Result<()> {
    let source = Source::new("nfs");
    let [reader, writer] = mounts(&source)?;
    heat(&reader, "a/b/c/file")?;
    fs::rename(reader.path.join("a/b"), reader.path.join("other/b"))?;
    fs::rename(writer.path.join("other/b"), writer.path.join("other/e"))?;
    ensure!(!reader.path.join("other/b").exists());
    [reader, writer].into_iter().try_for_each(Mount::unmount)
}

#[test]
fn a_successor_keeps_the_leases_until_the_lent_names_have_timed_out() -> Result<()> {
    let source = Source::new("dir");
    let [reader, writer] = mounts(&source)?;
    reader.wait_until_stable()?;
    heat(&reader, "a/b/c/file")?;
    reader.kill_server();
    fs::rename(writer.path.join("a/b"), writer.path.join("a/moved"))?;
    ensure!(!reader.path.join("a/b").exists());
    reader.finish(&["the mount process is gone"])?;
    writer.unmount()
}

#[test]
fn one_wait_ends_the_lending_at_every_level() -> Result<()> {
    let source = Source::new("dir");
    let [reader, writer] = mounts(&source)?;
    heat(&reader, "a/b/c/file")?;
    fs::create_dir(writer.path.join("a/b/new"))?;
    ensure!(lookups(&reader, "a/b/c/file", 10)? >= 40);
    [reader, writer].into_iter().try_for_each(Mount::unmount)
}
