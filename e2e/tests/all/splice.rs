//! Tests that a local worker's data reaches the kernel without a copy in the mount (decision 0021).

use anyhow::{Context, Result, ensure};
use efc_e2e::{Mount, within};
use efc_testkit::data::fill;
use efc_testkit::{S3Ro, scratch};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Duration;

const MIB: usize = 1 << 20;
const SIZE: usize = 24 * MIB + 777;
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn reads_of_any_size_and_alignment_are_spliced() -> Result<()> {
    let dir = scratch("splice")?;
    let mut content = vec![0; SIZE];
    fill(1, 0, &mut content);
    fs::create_dir(dir.path().join("data"))?;
    fs::write(dir.path().join("data/file"), &content)?;
    let s3 = S3Ro::start(dir.path(), Duration::ZERO)?;
    let endpoint = format!("endpoint={}", s3.endpoint());
    let mount = Mount::start("s3://data", &[&endpoint, "cache_memory=256MiB"], &s3.target().env())?;
    let path = mount.path.join("file");
    within(TIMEOUT, move || {
        ensure!(fs::read(&path)? == content, "the buffered read returned wrong data");
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(&path)?;
        // The largest reads need the socket to fit in the pipe. Some start just before a segment.
        for len in [1, 4096, 100_000, MIB - 16_384, MIB - 16_383, MIB] {
            for at in [0, 5 * MIB - 1, 9 * MIB + 4097, SIZE - len] {
                let mut got = vec![0; len];
                file.read_exact_at(&mut got, at as u64)?;
                ensure!(got == content[at..at + len], "wrong data in {len} bytes at {at}");
            }
        }
        Ok(())
    })?;
    let stats = mount.stats()?;
    let [read, spliced] = ["fuse_read_bytes", "fuse_spliced_bytes"].map(|name| stats[name].as_u64().context(name));
    let (read, spliced) = (read?, spliced?);
    ensure!(spliced >= read / 10 * 9, "only {spliced} of {read} bytes were spliced");
    mount.finish(&[])
}
