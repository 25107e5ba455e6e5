//! Tests asynchronous direct reads, as libaio and io_uring send them, on a read-only mount.

use anyhow::Result;
use efc_e2e::load::Load;
use efc_e2e::{Caller, Mount, run_in};
use efc_testkit::{Action, Fault, OssOptions, OssServer, scratch};
use nix::sys::signal::Signal;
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
