//! `efc doctor`, which reports the kernel's FUSE features and what they mean for a mount.
//!
//! Given a source, it also measures the origin to estimate whether caching will help. Given
//! masters, it checks that they have a leader.

mod store;

use crate::context::Context;
use crate::data_path::{DataPath, StoreArgs};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::object::Signer;
use efc_client::master::NO_LEADER_CURE;
use efc_common::cli::warn;
use efc_common::node::{FileKind, Node};
use efc_common::source::SourceSpec;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::kernel::KernelFeatures;
use efc_source::review::doubt_prefix;
use futures::StreamExt;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};
use store::Verdict;

/// The maximum number of bytes to read when measuring bandwidth.
const SAMPLE_BYTES: u64 = 64 << 20;
/// The time limit for the bandwidth measurement.
const SAMPLE_TIME: Duration = Duration::from_secs(5);
/// The number of listings to time when measuring latency.
const LATENCY_SAMPLES: usize = 10;
/// The latency (ms) and bandwidth (bytes/s) of a typical worker on the local network.
const TYPICAL_WORKER: (f64, f64) = (0.5, 1e9);

/// Arguments of `efc doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  efc doctor\n  efc doctor s3://bucket -o endpoint=http://10.0.0.5:9000\n  efc doctor s3://bucket/prefix --try-writes --json"
)]
#[command(mut_arg("options", |arg| arg.requires("source")), mut_arg("secret", |arg| arg.requires("source")))]
pub(crate) struct DoctorArgs {
    /// Measure the latency and bandwidth of this origin: a URL, dataset://NAME/PATH, or a directory
    /// in a mount
    source: Option<String>,
    /// Instead, try everything that a read-write mount needs of this bucket, below a temporary
    /// prefix. The report names each missing permission, and has no secret
    #[arg(long, requires = "source")]
    try_writes: bool,
    #[command(flatten)]
    store: StoreArgs,
}

/// The first pid namespace, whose number Linux fixes (`PROC_PID_INIT_INO`).
const HOST_PIDS: &str = "pid:[4026531836]";

/// The output of `efc doctor`.
#[derive(Debug, Serialize)]
struct DoctorReport {
    kernel: Option<KernelFeatures>,
    kernel_error: Option<String>,
    findings: Vec<Finding>,
    /// Where the keys for the source come from.
    credentials: Option<String>,
    origin: Option<OriginMeasurement>,
    /// What `--try-writes` has found.
    checks: Vec<store::Check>,
}

#[derive(Debug, Serialize)]
struct Finding {
    ok: bool,
    text: String,
}

#[derive(Debug, Serialize)]
struct OriginMeasurement {
    source: String,
    /// The median time to list the root directory.
    latency_ms: f64,
    /// The throughput of one stream in bytes/s, or 0 if no file was found to read.
    bandwidth: f64,
    sampled_bytes: u64,
    caching_helps: bool,
    advice: String,
}

/// Probes the kernel and the optional source, and prints the results.
pub(crate) async fn run(context: &Context, args: DoctorArgs) -> Result<()> {
    let probe = KernelFeatures::probe();
    let may_open = fs_err::OpenOptions::new().read(true).write(true).open("/dev/fuse").is_ok();
    let needs_root = may_open && probe.as_ref().is_err_and(|e| e.is(Kind::PermissionDenied));
    let mut report = DoctorReport {
        findings: findings(&probe),
        kernel: None,
        kernel_error: None,
        credentials: None,
        origin: None,
        checks: Vec::new(),
    };
    match probe {
        Ok(k) => report.kernel = Some(k),
        Err(e) => report.kernel_error = Some(e.to_string()),
    }
    if context.has_masters() {
        report.findings.push(check_masters(context).await);
    }
    if let Some(source) = &args.source {
        let spec = DataPath::parse(source)?.locate(context, &args.store).await?.into_source();
        let origin = connect_counted(&spec, None).await?;
        report.credentials = origin.signer.as_ref().map(Signer::identity);
        report.findings.push(match efc_sync::check_undo(&origin).await {
            Ok(_) => Finding { ok: true, text: "`efc undo` can bring back what was removed or changed".into() },
            Err(e) => Finding { ok: false, text: format!("`efc undo` does not work here: {e}") },
        });
        if args.try_writes {
            report.checks = store::examine(&spec).await?;
        } else {
            report.origin = Some(measure(&spec, &origin).await?);
        }
    }
    context.print(&report, text)?;
    for (verdict, kind, what) in
        [(Verdict::Refused, Kind::PermissionDenied, "refused"), (Verdict::Failed, Kind::Io, "failed")]
    {
        if let Some(check) = report.checks.iter().find(|check| check.verdict == verdict) {
            return Err(Error::new(kind, format!("the store has {what} the check of {}", check.name)));
        }
    }
    match report.kernel_error {
        // A bucket can be examined from any machine.
        Some(_) if args.try_writes => Ok(()),
        Some(e) if needs_root => {
            eprintln!("The kernel's features were not probed ({e}). Mounts without root use fusermount3.");
            Ok(())
        }
        Some(e) => Err(Error::new(Kind::Unsupported, format!("FUSE cannot be used here: {e}"))),
        None => Ok(()),
    }
}

fn findings(probe: &Result<KernelFeatures>) -> Vec<Finding> {
    let Ok(k) = probe else { return Vec::new() };
    let finding = |ok: bool, yes: &str, no: &str| Finding { ok, text: if ok { yes } else { no }.to_string() };
    vec![
        finding(
            k.resend,
            "the kernel keeps the requests in flight when a mount process dies (RESEND)",
            "no RESEND (Linux 6.9): a crash still loses no request, but each one is copied to shared memory",
        ),
        finding(
            k.direct_mmap,
            "strict mounts write past the page cache, and every open file can be mapped (DIRECT_IO_ALLOW_MMAP)",
            "no DIRECT_IO_ALLOW_MMAP (Linux 6.6): on strict mounts, a file opened with O_APPEND refuses shared \
             mappings, and nodes that write one file at the same time are slower",
        ),
        finding(
            k.syncfs,
            "`sync` waits for the uploads of write-back mounts (SYNCFS)",
            "no SYNCFS (Linux 6.18): `sync` and `sync -f` do not wait for write-back; use `efc flush` or `sync DIRECTORY`",
        ),
        finding(
            k.no_open,
            "warm open+read+close of a read-only file costs no request (NO_OPEN)",
            "no NO_OPEN: each open and close of a file costs a request",
        ),
        finding(
            k.readdirplus,
            "directory listings include attributes (readdirplus)",
            "no readdirplus: each stat after a listing costs a request",
        ),
        finding(
            k.expire_only,
            "the kernel can cache names, except on strict read-write mounts (EXPIRE_ONLY)",
            "no EXPIRE_ONLY (Linux 6.2): each use of a name costs a request on strict mounts, and one a second on others",
        ),
        finding(
            k.prune,
            "the kernel evicts unused inodes when they exceed the `memory` budget (PRUNE)",
            "no PRUNE (Linux 6.18): inodes can exceed the `memory` budget until the host runs low on memory",
        ),
        finding(
            k.idmap,
            "containers may have their own users (idmapped mounts)",
            "no idmapped mounts (Linux 6.12): pods with `hostUsers: false` do not start",
        ),
        finding(
            fs_err::read_link("/proc/self/ns/pid").is_ok_and(|namespace| namespace == Path::new(HOST_PIDS)),
            "mounts made here see all processes, so a killed save leaves the former checkpoint",
            "no view of the host's processes (hostPID): a job in another container can leave half a checkpoint",
        ),
        finding(k.passthrough, "passthrough to local files is available", "no passthrough (Linux 6.9)"),
        finding(
            k.io_uring,
            "FUSE over io_uring is available",
            "no FUSE over io_uring (Linux 6.14 and fuse.enable_uring=Y)",
        ),
    ]
}

async fn check_masters(context: &Context) -> Finding {
    match async { context.master()?.status().await }.await {
        Ok(status) if status.leader_node != 0 => Finding { ok: true, text: "the masters have a leader".into() },
        Ok(_) => Finding { ok: false, text: format!("the masters have no leader. {NO_LEADER_CURE}") },
        Err(e) => Finding { ok: false, text: format!("cannot ask the masters: {e}") },
    }
}

async fn measure(spec: &SourceSpec, origin: &Connected) -> Result<OriginMeasurement> {
    let backend = origin.backend.clone();
    let root = origin.backend.root().await?;
    if let Some(doubt) = doubt_prefix(spec, origin, &root).await {
        warn(&doubt);
    }
    let mut times = Vec::new();
    for _ in 0..LATENCY_SAMPLES {
        let t = Instant::now();
        backend.list(&root.locator, None).await?;
        times.push(t.elapsed().as_secs_f64() * 1000.0);
    }
    times.sort_by(f64::total_cmp);
    let latency_ms = times[times.len() / 2];
    let (sampled_bytes, bandwidth) = match largest_file(&backend, &root.locator).await? {
        Some(file) => read_sample(&backend, &file).await?,
        None => (0, 0.0),
    };
    let caching_helps = latency_ms > 2.0 * TYPICAL_WORKER.0 || (bandwidth > 0.0 && bandwidth < 0.8 * TYPICAL_WORKER.1);
    let advice = if caching_helps {
        "the origin is slower than a worker would be: files that are read more than once, or by more than one \
         node, benefit from the cache"
    } else {
        "the origin is as fast as a worker: the cache will reduce its load, but reads will not be much faster"
    };
    Ok(OriginMeasurement {
        source: spec.url(),
        latency_ms,
        bandwidth,
        sampled_bytes,
        caching_helps,
        advice: advice.into(),
    })
}

/// Returns the largest file found in the first listing page of up to eight directories.
async fn largest_file(backend: &DynBackend, root: &Bytes) -> Result<Option<Node>> {
    let mut best: Option<Node> = None;
    let mut dirs = vec![root.clone()];
    for _ in 0..8 {
        let Some(dir) = dirs.pop() else { break };
        for e in backend.list(&dir, None).await?.entries {
            match e.node.attr.kind {
                FileKind::Directory => dirs.push(e.node.locator),
                FileKind::File if best.as_ref().is_none_or(|b| b.attr.size < e.node.attr.size) => best = Some(e.node),
                _ => {}
            }
        }
    }
    Ok(best.filter(|b| b.attr.size > 0))
}

/// Reads the start of `file`, and returns the number of bytes read and the rate in bytes/s.
async fn read_sample(backend: &DynBackend, file: &Node) -> Result<(u64, f64)> {
    let t = Instant::now();
    let end = file.attr.size.min(SAMPLE_BYTES);
    let mut stream = backend.read(&file.locator, &file.version, 0..end).await?;
    let mut bytes = 0u64;
    while let Some(piece) = stream.next().await {
        bytes += piece?.len() as u64;
        if t.elapsed() > SAMPLE_TIME {
            break;
        }
    }
    Ok((bytes, bytes as f64 / t.elapsed().as_secs_f64()))
}

fn text(r: &DoctorReport) -> String {
    let mut lines = vec![match &r.kernel {
        Some(k) => {
            format!("FUSE protocol {}.{}, largest request {} pages", k.abi.0, k.abi.1, k.max_pages_limit.unwrap_or(256))
        }
        None => "FUSE: cannot be probed".into(),
    }];
    lines.extend(r.findings.iter().map(|f| format!("  {} {}", if f.ok { "yes" } else { "no " }, f.text)));
    lines.extend(r.credentials.iter().map(|identity| format!("credentials from {identity}")));
    if !r.checks.is_empty() {
        lines.push(store::text(&r.checks));
    }
    if let Some(o) = &r.origin {
        let stream = match o.sampled_bytes {
            0 => "no file to measure a stream with".into(),
            bytes => format!("one stream {}/s ({} read)", show_bytes(o.bandwidth as u64), show_bytes(bytes)),
        };
        lines.push(format!("origin {}\n  listing {:.1} ms, {stream}\n  {}", o.source, o.latency_ms, o.advice));
    }
    lines.join("\n")
}
