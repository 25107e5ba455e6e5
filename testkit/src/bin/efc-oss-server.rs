//! Runs the test object store as a standalone program. It prints its endpoint and serves until it
//! is killed.

use anyhow::Result;
use clap::{Parser, ValueEnum};
use efc_testkit::{Identity, OssOptions, OssServer};

/// An in-memory OSS or S3 test server with signature checks, fault injection and counters.
///
/// POST /-/fault adds a fault and DELETE /-/fault removes all faults. GET /-/stats shows the
/// counters and POST /-/reset resets them.
#[derive(Parser)]
struct OssServerArgs {
    /// Port on 127.0.0.1 (0 picks a free one)
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// API to implement
    #[arg(long, value_enum, default_value_t = DialectArg::Oss)]
    dialect: DialectArg,
    /// Region that V4 signatures must name (default cn-hangzhou, or us-east-1 for s3)
    #[arg(long)]
    region: Option<String>,
    /// Accepted keys, KEY:SECRET or KEY:SECRET:TOKEN; may be repeated
    #[arg(long = "identity", value_name = "KEY:SECRET[:TOKEN]", default_value = "efckey:efcsecret")]
    identities: Vec<String>,
    /// Bucket to create at startup; may be repeated
    #[arg(long = "bucket")]
    buckets: Vec<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum DialectArg {
    Oss,
    S3,
}

fn main() -> Result<()> {
    let args = OssServerArgs::parse();
    let base = match args.dialect {
        DialectArg::Oss => OssOptions::default(),
        DialectArg::S3 => OssOptions::s3(),
    };
    let identities = args.identities.iter().map(|text| {
        let mut parts = text.splitn(3, ':');
        let mut identity = Identity::new(parts.next().unwrap_or(""), parts.next().unwrap_or(""));
        identity.token = parts.next().map(str::to_string);
        identity
    });
    let options = OssOptions {
        port: args.port,
        region: args.region.unwrap_or(base.region),
        identities: identities.collect(),
        ..base
    };
    let server = OssServer::start_with(options)?;
    for bucket in &args.buckets {
        server.create_bucket(bucket);
    }
    println!("{}", server.endpoint());
    server.join();
    Ok(())
}
