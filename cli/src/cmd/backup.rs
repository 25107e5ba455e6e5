//! `efc backup` and `efc restore`: save the masters' state to a file or a bucket, and load it into
//! new masters. `docs/reference/formats.md` describes the file.

use crate::context::Context;
use crate::data_path::StoreArgs;
use crate::output::ago;
use bytes::Bytes;
use clap::Args;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::objects::{Condition, Metadata};
use efc_common::id::ContentId;
use efc_common::text_file::TextFile;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::control::RestoreRequest;
use fs_err::os::unix::fs::OpenOptionsExt;
use fs_err::{self as fs, File, OpenOptions};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::io::Write;
use std::path::Path;

const MAGIC: &str = "efc-backup";
const FORMAT: &str = "1";
/// The masters send no more than 64 MiB, so a much larger file is something else.
const BYTES_MAX: u64 = 128 << 20;

/// Arguments of `efc backup`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  efc backup /root/efc.backup\n  efc backup s3://bucket/backups/ -o \
    endpoint=http://10.0.0.5:9000 --secret dir:/etc/efc/s3")]
pub(crate) struct BackupArgs {
    /// A file, an s3:// or oss:// object, or - for stdout. After a final /, the name is made from
    /// the time
    to: String,
    #[command(flatten)]
    store: StoreArgs,
}

/// Arguments of `efc restore`.
#[derive(Debug, Args)]
#[command(after_help = "Start the masters with empty data directories first. Masters that have datasets or volumes \
    refuse a backup.\n\nExample: efc restore s3://bucket/backups/efc-1798441200.backup")]
pub(crate) struct RestoreArgs {
    /// A file, an s3:// or oss:// object, or - for stdin
    from: String,
    /// Accept the backup of a cluster whose certificates came from another authority
    #[arg(long)]
    other_authority: bool,
    #[command(flatten)]
    store: StoreArgs,
}

/// Describes a backup. It is the second line of the file, and the JSON output of both commands.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Header {
    /// The id of the cluster that was saved.
    cluster: String,
    created_ms: u64,
    datasets: u64,
    volumes: u64,
    /// A hash of each certificate authority that the cluster trusted.
    authorities: Vec<String>,
}

#[derive(Serialize)]
struct Report<'a> {
    path: &'a str,
    #[serde(flatten)]
    header: &'a Header,
}

fn checksum(body: &[u8]) -> String {
    ContentId::of(&[body]).to_string()
}

/// Returns the text that the checksum covers.
fn body(header: &str, parts: &[impl Borrow<str>]) -> String {
    format!("{header}\n{}\n", parts.join("\n"))
}

fn encode(header: &Header, parts: &[String]) -> Result<Vec<u8>> {
    let header =
        serde_json::to_string(header).map_err(|e| Error::new(Kind::Io, "cannot encode a backup").caused_by(e))?;
    let body = body(&header, parts);
    Ok(format!("{MAGIC} {FORMAT} {}\n{body}", checksum(body.as_bytes())).into_bytes())
}

/// A backup whose checksum is right.
struct Backup<'a> {
    checksum: &'a str,
    header: Header,
    parts: Vec<&'a str>,
}

fn decode(file: &TextFile) -> Result<Backup<'_>> {
    let damaged = || file.error("the backup is damaged; use an earlier one");
    let mut lines = file.lines()?.map(|(_, line)| line);
    let sum = match Vec::from_iter(lines.next().unwrap_or_default().split(' '))[..] {
        [MAGIC, FORMAT, sum] => sum,
        [MAGIC, format, ..] if format != FORMAT => {
            return Err(file.error("the backup has an unknown format; upgrade EFC"));
        }
        [MAGIC, ..] => return Err(damaged()),
        _ => return Err(file.error("this is not a file from `efc backup`")),
    };
    let header = lines.next().unwrap_or_default();
    let parts = Vec::from_iter(lines);
    if sum != checksum(body(header, &parts).as_bytes()) {
        return Err(damaged());
    }
    Ok(Backup { checksum: sum, header: serde_json::from_str(header).map_err(|e| damaged().caused_by(e))?, parts })
}

/// Returns a hash of each authority that this command trusts.
fn authorities(context: &Context) -> Result<Vec<String>> {
    let Some(path) = context.trust.pki.as_ref().map(|dir| dir.join("ca.crt")).filter(|path| path.exists()) else {
        return Ok(Vec::new());
    };
    let text = fs::read_to_string(&path)?;
    let encoded = text.split("-----BEGIN CERTIFICATE-----").skip(1).filter_map(|rest| rest.split('-').next());
    Ok(encoded.map(|text| checksum(text.split_whitespace().collect::<String>().as_bytes())).collect())
}

impl StoreArgs {
    /// Connects to the prefix that holds the object `url`. Also returns the object's name.
    async fn connect<'a>(&self, url: &'a str) -> Result<(Connected, &'a [u8])> {
        if url.starts_with("dataset://") {
            let text = "a backup must be found without the masters, which know the datasets; use a file or a URL";
            return Err(Error::new(Kind::Invalid, text));
        }
        let (prefix, name) = url.rsplit_once('/').filter(|(prefix, _)| prefix.contains("://")).ok_or_else(|| {
            Error::new(Kind::Invalid, "the URL names only a bucket; add an object's name, or a / for `efc backup`")
        })?;
        Ok((connect_counted(&self.source(prefix)?, None).await?, name.as_bytes()))
    }

    async fn write(&self, to: &str, bytes: Vec<u8>) -> Result<()> {
        if !to.contains("://") {
            self.refuse_for("a file")?;
            return Ok(write_file(Path::new(to), &bytes)?);
        }
        let (store, name) = self.connect(to).await?;
        let objects =
            store.objects.ok_or_else(|| Error::new(Kind::Invalid, "use a path, or an s3:// or oss:// URL"))?;
        let locator = objects.child(&store.backend.root().await?.locator, name, false)?;
        objects.put(&locator, vec![Bytes::from(bytes)], &Metadata::default(), &Condition::Any).await.map(drop)
    }

    async fn read(&self, from: &str) -> Result<TextFile> {
        if !from.contains("://") {
            self.refuse_for("a file")?;
            return TextFile::from_argument(from, BYTES_MAX);
        }
        let (Connected { backend, .. }, name) = self.connect(from).await?;
        let node = backend.lookup(&backend.root().await?.locator, name).await?;
        let stream = backend.read(&node.locator, &node.version, 0..node.attr.size.min(BYTES_MAX + 1)).await?;
        TextFile::read(from, &stream.try_collect::<Vec<Bytes>>().await?.concat()[..], BYTES_MAX)
    }
}

/// Replaces a file durably and atomically, so that a failure leaves the previous backup intact.
fn write_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    // A rename would replace a device or a pipe itself.
    if fs::metadata(path).is_ok_and(|meta| !meta.is_file()) {
        return fs::write(path, bytes);
    }
    let path = fs::canonicalize(path).unwrap_or_else(|_| Path::new(".").join(path));
    let temporary = path.with_file_name(format!(".efc-backup-{:016x}", rand::random::<u64>()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&temporary, &path));
    written.inspect_err(|_| _ = fs::remove_file(&temporary))?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

pub(crate) async fn save(context: &Context, args: BackupArgs) -> Result<()> {
    let reply = context.master()?.backup().await?;
    let cluster = reply.cluster;
    let datasets = reply.datasets;
    let volumes = reply.volumes;
    let created_ms = now_us() / 1000;
    let header = Header { cluster, created_ms, datasets, volumes, authorities: authorities(context)? };
    let bytes = encode(&header, &reply.parts)?;
    let path = match args.to.as_str() {
        "-" => {
            let mut out = std::io::stdout();
            return out.write_all(&bytes).and_then(|()| out.flush()).map_err(|e| Error::from(e).with("path", "stdout"));
        }
        dir if dir.ends_with('/') => format!("{dir}efc-{}.backup", created_ms / 1000),
        path => path.into(),
    };
    // A scheduled backup may run after the masters have lost their disks, and before the restore.
    if datasets + volumes == 0
        && (path.contains("://") || Path::new(&path).is_file())
        && let Ok(Ok(Backup { header: old, .. })) = args.store.read(&path).await.as_ref().map(decode)
        && old.cluster != header.cluster
        && old.datasets + old.volumes > 0
    {
        let text = "the masters are empty, and this would replace the backup of an earlier cluster; restore it \
            with `efc restore`, or choose another name";
        return Err(Error::new(Kind::AlreadyExists, text).with("backup", &path));
    }
    args.store.write(&path, bytes).await.map_err(|e| e.with("backup", &path))?;
    let report = Report { path: &path, header: &header };
    context.print(&report, |_| format!("saved {datasets} datasets and {volumes} volumes to {path}"))
}

pub(crate) async fn restore(context: &Context, args: RestoreArgs) -> Result<()> {
    let master = context.master()?;
    let path = &args.from;
    let file = args.store.read(path).await.map_err(|e| e.with("backup", path))?;
    let Backup { checksum: backup, header, parts } = decode(&file)?;
    let ours = authorities(context)?;
    let theirs = &header.authorities;
    let is_foreign = !ours.is_empty() && !theirs.is_empty() && !ours.iter().any(|hash| theirs.contains(hash));
    if is_foreign && !args.other_authority {
        let text = "the backup is from a cluster with another certificate authority; if you have replaced the \
            authority since, add --other-authority";
        return Err(Error::new(Kind::Invalid, text).with("backup", path));
    }
    let attempt = rand::random();
    for (i, part) in parts.iter().enumerate() {
        let request =
            RestoreRequest { backup: backup.into(), attempt, part: (*part).into(), last: i + 1 == parts.len() };
        master.restore(&request).await.map_err(|e| match i {
            0 => e,
            _ => Error::new(e.kind(), "only a part of the backup was restored; run the command again").caused_by(e),
        })?;
    }
    let Header { datasets, volumes, created_ms, .. } = header;
    let text = format!("restored {datasets} datasets and {volumes} volumes, saved {}", ago(created_ms));
    context.print(&Report { path, header: &header }, |_| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(bytes: &[u8]) -> Option<(Header, String)> {
        let file = TextFile::read("backup", bytes, BYTES_MAX).ok()?;
        decode(&file).ok().map(|backup| (backup.header, backup.parts.join(" ")))
    }

    #[test]
    fn every_cut_and_every_flipped_bit_is_noticed_but_no_editor() {
        let header = Header { cluster: "c".into(), created_ms: 1, datasets: 2, volumes: 3, authorities: Vec::new() };
        let text = String::from_utf8(encode(&header, &["[1]".into(), "[2]".into()]).expect("encode")).expect("text");
        let whole = Some((header, "[1] [2]".into()));
        for saved in [text.clone(), format!("\u{feff}{text}"), text.replace('\n', " \r\n\r\n"), text.trim_end().into()]
        {
            assert_eq!(parts(saved.as_bytes()), whole, "{saved:?}");
        }
        let bytes = text.trim_end().as_bytes();
        for at in 0..bytes.len() {
            assert_eq!(parts(&bytes[..at]), None, "cut at {at}");
            for bit in 0..8 {
                let mut flipped = bytes.to_vec();
                flipped[at] ^= 1 << bit;
                assert_eq!(parts(&flipped), None, "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn fuzz_backups() {
        let header = r#"{"cluster":"c","created_ms":1,"datasets":2,"volumes":3,"authorities":["a"]}"#;
        efc_samples::fuzz(&[header.to_string() + "\n[]\n"], |body| {
            _ = (parts(body), parts(&[format!("{MAGIC} {FORMAT} {}\n", checksum(body)).as_bytes(), body].concat()));
        });
    }
}
