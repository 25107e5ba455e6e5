//! A command-line tool that creates, uploads and verifies deterministic data sets.

use anyhow::Result;
use clap::{Parser, Subcommand};
use efc_testkit::S3Target;
use efc_testkit::data::{Manifest, Profile, make_tree};
use std::path::PathBuf;
use std::time::Instant;

/// Creates, uploads and verifies deterministic test data.
#[derive(Parser)]
struct TestDataArgs {
    #[command(subcommand)]
    command: TestDataCommand,
}

#[derive(Subcommand)]
enum TestDataCommand {
    /// Creates a data set under DIR
    Make {
        /// Directory to fill
        dir: PathBuf,
        /// Kind of data set (small or e2e)
        #[arg(long, default_value = "small")]
        profile: Profile,
        /// File in which to save the checksums and sizes of all files
        #[arg(long)]
        manifest: Option<PathBuf>,
    },
    /// Creates COUNT files of the same SIZE in one directory
    Flat {
        /// Directory to fill
        dir: PathBuf,
        /// Number of files
        #[arg(long, default_value_t = 1000)]
        count: u64,
        /// Size of each file in bytes
        #[arg(long, default_value_t = 100_000)]
        size: u64,
        /// File in which to save the checksums and sizes of all files
        #[arg(long)]
        manifest: Option<PathBuf>,
    },
    /// Compares all names and contents under DIR with a manifest
    Verify {
        /// Directory to read
        dir: PathBuf,
        /// Manifest saved by `make` or `flat`
        #[arg(long)]
        manifest: PathBuf,
        /// Number of reader threads
        #[arg(long, default_value_t = 4)]
        readers: usize,
    },
    /// Uploads all files under DIR to an S3 bucket, creating the bucket if needed
    Upload {
        /// Directory to upload
        dir: PathBuf,
        /// S3 endpoint, as http://host:port
        #[arg(long)]
        endpoint: String,
        /// Name of the bucket
        #[arg(long)]
        bucket: String,
        /// Prefix to add to every key
        #[arg(long, default_value = "")]
        prefix: String,
        /// Access key id
        #[arg(long, default_value = "efckey")]
        key_id: String,
        /// Access key secret
        #[arg(long, default_value = "efcsecret")]
        secret: String,
        /// Number of parallel connections
        #[arg(long, default_value_t = 32)]
        threads: usize,
    },
}

fn main() -> Result<()> {
    let start = Instant::now();
    let what = match TestDataArgs::parse().command {
        TestDataCommand::Make { dir, profile, manifest } => describe(make_tree(&dir, profile)?, manifest)?,
        TestDataCommand::Flat { dir, count, size, manifest } => {
            describe(efc_testkit::data::make_flat(&dir, count, size)?, manifest)?
        }
        TestDataCommand::Verify { dir, manifest, readers } => {
            let read = Manifest::load(&manifest)?.verify(&dir, readers)?;
            format!("{} files, {} bytes verified", read.files, read.bytes)
        }
        TestDataCommand::Upload { dir, endpoint, bucket, prefix, key_id, secret, threads } => {
            let target = S3Target { endpoint, key_id, secret, ..S3Target::default() };
            if target.request("HEAD", &format!("/{bucket}"), b"")?.status == 404 {
                target.create_bucket(&bucket)?;
            }
            format!("{} files uploaded", target.upload_tree(&dir, &bucket, &prefix, threads)?)
        }
    };
    println!("{what} in {:.1} s", start.elapsed().as_secs_f64());
    Ok(())
}

fn describe(made: Manifest, save: Option<PathBuf>) -> Result<String> {
    if let Some(path) = save {
        made.save(&path)?;
    }
    Ok(format!("{} files, {} bytes created", made.files.len(), made.bytes()))
}
