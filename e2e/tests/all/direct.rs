//! Tests direct I/O, including the asynchronous reads of libaio and io_uring.

use anyhow::Result;
use efc_e2e::load::Load;
use efc_e2e::{Caller, Mount, run_in};
use efc_testkit::{Action, Fault, OssOptions, OssServer, scratch};
use nix::sys::signal::Signal;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Each block has a checksum and its offset, so that fio notices wrong bytes.
fn fio(file: &Path, more: &str) {
    let args =
        format!("--name=f --filename={} --size=64m --bs=64k --verify=crc32c --verify_fatal=1 {more}", file.display());
    run_in(scratch("fio").expect("dir").path(), "fio", &Vec::from_iter(args.split(' ')));
}

const READ: &str = "--readonly --rw=randread --direct=1 --ioengine=libaio --iodepth=32 --number_ios=128";

fn mount(options: &[&str]) -> Result<(OssServer, Mount)> {
    let (store, dir) = (OssServer::start_with(OssOptions::s3())?, scratch("direct")?);
    fio(&dir.path().join("f"), "--rw=write --do_verify=0");
    store.put("b", "f", std::fs::read(dir.path().join("f"))?);
    let endpoint = format!("endpoint={}", store.endpoint());
    let mount = Mount::start("s3://b", &[&[&endpoint, "prefetch=off"], options].concat(), &store.target().env())?;
    Ok((store, mount))
}

#[test]
fn asynchronous_reads_overlap_and_outlast_takeovers() -> Result<()> {
    for options in [&[][..], &["baseline_kernel"]] {
        let (store, mount) = mount(options)?;
        store.fault(Fault::on("get", Action::Latency { ms: 500 }));
        let file = mount.path.join("f");
        let load = Load::start(1, move |_| {
            let file = file.clone();
            Box::new(move || fio(&file, READ))
        });
        efc_e2e::wait_for("overlapping reads", std::time::Duration::from_secs(60), || {
            Ok(store.stats().in_flight_max >= 12)
        })?;
        mount.kill_server();
        load.advance(2);
        load.finish();
        mount.unmount()?;
    }
    Ok(())
}

#[test]
fn a_killed_reader_does_not_wait_for_the_store() -> Result<()> {
    let (mut store, mount) = mount(&["retry_timeout=10m", "read_timeout=10m"])?;
    fio(&mount.path.join("f"), "--readonly --rw=read --direct=1 --number_ios=1");
    store.kill();
    let mut reader = Caller::start("exec dd if=$0/f iflag=direct bs=4M skip=8 of=/dev/null", &mount.path)?;
    reader.await_blocked()?;
    reader.signal(Signal::SIGKILL)?;
    reader.await_exit()?;
    store.start_again()?;
    mount.unmount()
}

#[test]
fn a_failed_write_spares_what_others_have_written() -> Result<()> {
    let dir = scratch("direct")?;
    let (origin, _unmount) = (dir.path().join("small"), Unmount(dir.path()));
    std::fs::create_dir(&origin)?;
    rustix::mount::mount("tmpfs", &origin, "tmpfs", rustix::mount::MountFlags::empty(), c"size=64k")?;
    let mount = Mount::start(&format!("file://{}", origin.display()), &["rw,consistency=ttl=60"], &[])?;
    let file = File::options().create_new(true).write(true).custom_flags(libc::O_DIRECT).open(mount.path.join("f"))?;
    std::fs::write(origin.join("f"), [1; 64 << 10])?;
    assert_eq!(file.write_at(&[2; 4096], 1 << 20).map_err(|e| e.raw_os_error()), Err(Some(libc::ENOSPC)));
    assert_eq!(std::fs::metadata(origin.join("f"))?.len(), 64 << 10);
    file.set_len(5)?;
    assert_eq!(std::fs::read(origin.join("f"))?, [1; 5]);
    drop(file);
    mount.unmount()
}

/// Unmounts everything below a directory when it is dropped.
pub(crate) struct Unmount<'a>(pub(crate) &'a Path);

impl Drop for Unmount<'_> {
    fn drop(&mut self) {
        efc_e2e::unmount_below(self.0);
    }
}
