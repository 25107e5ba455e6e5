//! Lists a bucket and reads its files, without a mount or a cluster.
//!
//! The arguments are the source and its options, for example
//! `s3://bucket/prefix endpoint=http://localhost:9000`. The keys come from the environment.

use efc_common::source::{SecretRef, SourceSpec};
use efc_common::task::TaskGroup;
use efc_vfs::{Buffers, Caller, Cluster, Config, IO_BYTES, Origin, ReadAt, Vfs};
use std::sync::Arc;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let url = args.next().ok_or("usage: read_bucket URL [OPTION=VALUE]...")?;
    let options = args.filter_map(|arg| arg.split_once('=').map(|(name, value)| (name.into(), value.into())));
    let origin = Origin::connect(SourceSpec::parse(&url, options.collect(), SecretRef::Env)?, None).await?;
    let cluster = Cluster::empty(&origin);
    let vfs = Vfs::new(&Config::default(), origin, cluster, Arc::new(()), None, &TaskGroup::new()).await?;
    vfs.begin();

    let dir = vfs.opendir(Vfs::ROOT).await?;
    let names = vfs.readdir(Vfs::ROOT, dir.fh, 0, Vec::new()).await?;
    vfs.releasedir(dir.fh);
    // The first two names are `.` and `..`.
    for (name, _) in &names[2..] {
        let entry = vfs.lookup(Vfs::ROOT, name).await?;
        let is_file = entry.attr.mode & libc::S_IFMT == libc::S_IFREG;
        let mut offset = 0;
        while is_file && offset < entry.attr.size {
            let at = ReadAt { offset, size: IO_BYTES, for_cache: false };
            let pieces = vfs.read(&Caller::default(), entry.node, 0, at, Buffers).await?;
            offset += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        }
        println!("{offset:>12} bytes read  {}", name.escape_ascii());
    }
    Ok(vfs.shut_down().await?)
}
