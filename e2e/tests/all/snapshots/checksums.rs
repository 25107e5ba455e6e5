//! Tests that a snapshot's file is read from another version if, and only if, a checksum proves it.

use super::{TIMEOUT, assert_fails, borrowed, read, snapshot};
use anyhow::{Context, Result, ensure};
use efc_e2e::{Mount, Source, run_in, s3_with_bucket, within};
use efc_testkit::{Moto, S3Target, scratch};
use nix::libc::ESTALE;
use rustix::fs::inotify;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const HARMLESS: [&str; 3] = ["chmod", "ln", "touch"];
/// Spans several blocks, and only its middle tells the versions apart.
const LARGE_BYTES: usize = 9 << 20;

fn large(middle: u8) -> Vec<u8> {
    let mut content = vec![b'x'; LARGE_BYTES];
    content[LARGE_BYTES / 2] = middle;
    content
}

fn sh(dir: &Path, script: &str) {
    run_in(dir, "timeout", &["60", "sh", "-ec", script]);
}

fn errno(path: impl AsRef<Path>) -> Option<i32> {
    read(path).err()?.raw_os_error()
}

/// Takes the snapshots `v1` and `bare` of a NAS or a directory, and then changes every file.
fn changed_source(kind: &str, dataset_args: &[&str]) -> Result<(Source, Vec<(String, String)>)> {
    let source = Source::new(kind);
    source.create_dataset("d", dataset_args)?;
    let env = vec![("EFC_MASTER".to_string(), source.cluster.master_addrs())];
    let writer = source.mount(&["rw"]);
    let other = scratch("other")?;
    fs::write(other.path().join("restored"), large(b'b'))?;
    fs::write(writer.path.join("restored"), large(b'a'))?;
    sh(other.path(), "touch -d @0 restored");
    sh(&writer.path, "touch -d @0 restored; for name in chmod ln touch; do printf old >$name; done");
    snapshot(&["create", "d", "bare", "--checksums=none"], &borrowed(&env))?;
    snapshot(&["create", "d", "v1"], &borrowed(&env))?;
    let restore = format!("cp -p {}/restored .", other.path().display());
    sh(&writer.path, &format!("sleep 0.1; chmod g+w chmod; ln ln elsewhere; touch touch; {restore}"));
    writer.unmount()?;
    source.cluster.efc(&["cache", "evict", "--all"])?;
    Ok((source, env))
}

#[test]
fn a_file_stays_readable_exactly_as_long_as_its_content_stays() -> Result<()> {
    for kind in ["nfs", "file"] {
        let (source, env) = changed_source(kind, &[])?;
        let bare = Mount::start("dataset://d@bare", &[], &borrowed(&env))?;
        assert_eq!(["chmod", "restored"].map(|name| errno(bare.path.join(name))), [Some(ESTALE); 2]);
        ensure!(bare.log()?.contains("has no checksum"), "the log says why");
        let old = Mount::start("dataset://d@v1", &[], &borrowed(&env))?;
        for name in HARMLESS {
            assert_eq!(read(old.path.join(name))?, "old", "{kind}: {name}");
        }
        assert_eq!(fs::metadata(old.path.join("chmod"))?.permissions().mode() & 0o777, 0o644);
        assert_eq!(errno(old.path.join("restored")), Some(ESTALE), "{kind}");

        // The inode has left the recorded version by now.
        let writer = source.mount(&["rw"]);
        sh(&writer.path, "chmod o+w chmod");
        source.cluster.efc(&["cache", "evict", "--all"])?;
        sh(&old.path, "test $(dd if=chmod iflag=direct bs=4k) = old");
        [bare, old, writer].into_iter().try_for_each(Mount::unmount)?;
    }
    Ok(())
}

#[test]
fn a_gateway_and_a_copy_need_the_same_proof() -> Result<()> {
    let (source, _) = changed_source("file", &[])?;
    let gateway = source.gateway(&[])?;
    assert_eq!(gateway.send("GET", "/d.v1/chmod", b"")?.body, b"old"[..]);
    ensure!(!gateway.send("GET", "/d.v1/restored", b"").is_ok_and(|answer| answer.status == 200));
    let copy = scratch("copy")?;
    let copied = source.cluster.efc(&["sync", "dataset://d@v1", &format!("file://{}", copy.path().display())]);
    assert_fails(copied, "changed since the snapshot");
    for name in HARMLESS {
        assert_eq!(read(copy.path().join(name))?, "old");
    }
    ensure!(!copy.path().join("restored").exists());
    Ok(())
}

#[test]
fn a_mirror_gets_only_proven_files() -> Result<()> {
    let mirror = s3_with_bucket();
    let keys = scratch("keys")?;
    fs::write(keys.path().join("akId"), mirror.target().key_id)?;
    fs::write(keys.path().join("akSecret"), mirror.target().secret)?;
    let options = format!("endpoint={},secret=dir:{}", mirror.endpoint(), keys.path().display());
    let (source, _) = changed_source("nfs", &["--mirror", "s3://b/d", "--mirror-option", &options])?;
    assert_fails(source.cluster.efc(&["sync", "dataset://d@v1", "--mirror"]), "changed since the snapshot");
    let copies = Vec::from_iter(mirror.keys("b").into_iter().filter_map(|key| mirror.get("b", key)));
    assert_eq!(copies.iter().filter(|copy| copy.starts_with(b"old")).count(), HARMLESS.len());
    ensure!(copies.iter().all(|copy| copy.len() < LARGE_BYTES), "the mirror has other bytes under an old version");
    Ok(())
}

#[test]
fn a_later_snapshot_reads_only_what_has_changed() -> Result<()> {
    let data = scratch("data")?;
    let url = format!("file://{}", data.path().display());
    sh(data.path(), "echo a >stays; echo b >changes");
    snapshot(&["create", &url, "v1"], &[])?;
    sh(data.path(), "echo c >>changes");
    let opened = inotify::init(inotify::CreateFlags::NONBLOCK)?;
    inotify::add_watch(&opened, data.path(), inotify::WatchFlags::ACCESS)?;
    snapshot(&["create", &url, "v2"], &[])?;
    let mut buffer = [std::mem::MaybeUninit::uninit(); 4096];
    let mut events = inotify::Reader::new(&opened, &mut buffer);
    let mut names = Vec::new();
    while let Ok(event) = events.next() {
        names.extend(event.file_name().map(|name| name.to_string_lossy().into_owned()));
    }
    ensure!(names.contains(&"changes".into()) && !names.contains(&"stays".into()), "{names:?}");
    sh(data.path(), "chmod g+w stays");
    let mount = Mount::start(&url, &["snapshot=v2"], &[])?;
    assert_eq!(read(mount.path.join("stays"))?, "a\n");
    mount.unmount()
}

fn upload_in_parts(target: &S3Target, key: &str, content: &[u8]) -> Result<()> {
    let begun = String::from_utf8(target.request("POST", &format!("/bucket/{key}?uploads"), b"")?.body.to_vec())?;
    let id = begun.split("<UploadId>").nth(1).and_then(|rest| rest.split('<').next()).context("no id")?;
    let mut parts = String::new();
    for (number, part) in (1..).zip(content.chunks((5 << 20) + 1234)) {
        let stored = target.request("PUT", &format!("/bucket/{key}?partNumber={number}&uploadId={id}"), part)?;
        let etag = stored.header("etag").context("no ETag")?;
        parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    }
    let list = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    ensure!(target.request("POST", &format!("/bucket/{key}?uploadId={id}"), list.as_bytes())?.status == 200);
    Ok(())
}

#[test]
fn an_object_of_parts_outlives_the_copy_that_changes_its_mode() -> Result<()> {
    let server = Moto::start()?;
    let target = server.target();
    target.create_bucket("bucket")?;
    upload_in_parts(&target, "parts", &large(b'a'))?;
    upload_in_parts(&target, "one-part", b"small")?;
    upload_in_parts(&target, "replaced", &large(b'a'))?;
    let endpoint = format!("endpoint={}", target.endpoint);
    snapshot(&["create", "s3://bucket", "v1", "-o", &endpoint], &target.env())?;
    let writer = Mount::start("s3://bucket", &[&endpoint, "rw"], &target.env())?;
    sh(&writer.path, "chmod g+w parts one-part; sync .");
    upload_in_parts(&target, "replaced", &large(b'b'))?;
    let old = Mount::start("s3://bucket", &[&endpoint, "snapshot=v1"], &target.env())?;
    let parts = old.path.join("parts");
    ensure!(within(TIMEOUT, move || fs::read(parts))? == large(b'a'));
    assert_eq!(read(old.path.join("one-part"))?, "small");
    assert_eq!(errno(old.path.join("replaced")), Some(ESTALE));
    [old, writer].into_iter().try_for_each(Mount::unmount)
}

#[test]
fn a_snapshot_of_a_bucket_downloads_nothing_that_the_store_has_a_checksum_of() -> Result<()> {
    let source = Source::new("s3");
    let server = source.s3.as_ref().context("s3")?;
    server.put("bucket", "plain", large(b'a'));
    upload_in_parts(&server.target(), "parts", &large(b'a'))?;
    let endpoint = format!("endpoint={}", server.endpoint());
    let downloads = |name, checksums| {
        server.reset_stats();
        snapshot(&["create", "s3://bucket", name, "--full", checksums, "-o", &endpoint], &server.target().env())?;
        anyhow::Ok(server.stats().bytes_out / LARGE_BYTES as u64)
    };
    assert_eq!([downloads("v1", "--checksums=needed")?, downloads("v2", "--checksums=all")?], [0, 2]);
    Ok(())
}
