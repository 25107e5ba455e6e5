//! `efc volume`: manages volumes.
//!
//! A volume is a directory with a quota and rate limits that all mounts enforce. The CSI driver
//! uses the same mechanism for Kubernetes volumes.

use crate::context::Context;
use crate::data_path::{DataPath, StoreArgs};
use crate::output::{ago, fields, percent};
use crate::table::TextTable;
use clap::{Args, Subcommand};
use efc_client::master::MasterClient;
use efc_common::amount::{Amount, IoLimits};
use efc_common::error::Context as _;
use efc_common::source::SourceSpec;
use efc_common::units::{parse_bytes, show_bytes};
use efc_common::{Error, Kind, Result};
use efc_proto::control::{UseVolumesRequest, Volume as Wire, VolumeUse};
use efc_proto::convert::{amount, amount_wire, io_limits_from_wire, io_limits_to_wire};
use efc_vfs::volumes::origin::VolumeOrigin;
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Set limits on a directory. All mounts in the cluster enforce them immediately.
    #[command(
        after_help = "Examples:\n  efc volume create team-a s3://data/team-a --size 500GiB --secret dir:/etc/efc/s3 \
-o endpoint=https://s3.example.com\n  efc volume create home nfs://nas/export/home --size 2TiB --files 5000000"
    )]
    Create(CreateArgs),
    /// List all volumes and their usage.
    #[command(after_help = "Example: efc volume list --json")]
    List,
    /// Show a volume.
    #[command(after_help = "Example: efc volume show team-a")]
    Show {
        /// The name of the volume
        name: String,
    },
    /// Change quotas and rate limits. Takes effect immediately, without remounting.
    #[command(
        after_help = "Examples:\n  efc volume set team-a --size 1TiB\n  efc volume set team-a --bandwidth 200MiB"
    )]
    Set(SetArgs),
    /// Recount a volume's usage after its directory was changed outside EFC.
    #[command(after_help = "Example: efc volume count team-a")]
    Count {
        /// The name of the volume
        name: String,
        /// Where the credentials are: env, dir:/path, role[:NAME], oidc or anonymous
        #[arg(long, value_name = "REF", default_value = "env")]
        secret: String,
    },
    /// Remove the limits, but keep the directory.
    #[command(after_help = "Example: efc volume delete team-a")]
    Delete {
        /// The name of the volume
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The name of the volume
    name: String,
    /// The directory: a URL, dataset://NAME/PATH, or a path in a mount
    source: String,
    #[command(flatten)]
    settings: LimitArgs,
    #[command(flatten)]
    store: StoreArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// The name of the volume
    name: String,
    #[command(flatten)]
    settings: LimitArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct LimitArgs {
    /// Maximum total size of all files, for example 500GiB; 0 means unlimited
    #[arg(long, allow_negative_numbers = true)]
    size: Option<String>,
    /// Maximum number of files and directories; 0 means unlimited
    #[arg(long, allow_negative_numbers = true)]
    files: Option<i64>,
    /// Bytes per second that each mount may read and write, for example 200MiB; 0 means unlimited
    #[arg(long)]
    bandwidth: Option<String>,
    /// Reads and writes per second for each mount; 0 means unlimited
    #[arg(long)]
    request_rate: Option<String>,
    /// Read-ahead size for each mount, for example 64MiB; 0 uses the mount's own option
    #[arg(long)]
    readahead: Option<String>,
}

impl LimitArgs {
    /// Returns the `current` quota, overridden by the options that were given.
    fn limit(&self, current: Amount) -> Result<Amount> {
        let bytes = match &self.size {
            Some(text) => i64::try_from(parse_bytes(text).context("--size")?).unwrap_or(i64::MAX),
            None => current.bytes,
        };
        Ok(Amount { bytes, files: self.files.unwrap_or(current.files) })
    }

    /// Returns the `current` I/O limits, overridden by the options that were given.
    fn io_limits(&self, mut current: IoLimits) -> Result<IoLimits> {
        let given =
            [("bandwidth", &self.bandwidth), ("requestRate", &self.request_rate), ("readahead", &self.readahead)];
        for (name, value) in given {
            value.as_ref().map_or(Ok(()), |value| current.set(name, value))?;
        }
        Ok(current)
    }
}

/// The JSON output of `efc volume`.
#[derive(Debug, Serialize)]
struct VolumeReport {
    name: String,
    /// URL of the directory.
    source: String,
    /// The quota. A value of 0 means unlimited.
    limit: Amount,
    used: Amount,
    /// The rate limits and read-ahead size of each mount.
    io_limits: IoLimits,
    /// What happens to the directory when Kubernetes deletes the volume: `delete`, `archive` or
    /// `keep`.
    on_delete: String,
    /// The creation time in Unix milliseconds.
    created_ms: u64,
}

/// The JSON output of `efc volume list`.
#[derive(Debug, Serialize)]
struct VolumeList {
    volumes: Vec<VolumeReport>,
}

fn spec_of(wire: &Wire) -> Result<SourceSpec> {
    SourceSpec::from_record(&wire.source_json).map_err(|e| e.with("volume", &wire.name))
}

impl VolumeReport {
    fn new(wire: Wire) -> Result<VolumeReport> {
        let url = spec_of(&wire)?.url();
        let source = [url.trim_end_matches('/'), &wire.path].join("/");
        Ok(VolumeReport {
            source: source.trim_end_matches('/').into(),
            limit: amount(wire.limit),
            used: amount(wire.used),
            io_limits: io_limits_from_wire(wire.io_limits),
            name: wire.name,
            on_delete: wire.on_delete,
            created_ms: wire.created_ms,
        })
    }
}

pub(crate) async fn run(context: &Context, command: VolumeCommand) -> Result<()> {
    let master = match &command {
        VolumeCommand::Create(a) => DataPath::parse(&a.source)?.root.master(context).await?,
        _ => context.master()?,
    };
    let shown = |wire: Wire, what: &str| {
        context.print(&VolumeReport::new(wire)?, |v| format!("volume {} {what}: {}", v.name, use_of(v)))
    };
    match command {
        VolumeCommand::Create(a) => shown(create(context, &master, a).await?, "is ready"),
        VolumeCommand::List => {
            let volumes = master.list_volumes().await?.into_iter().map(VolumeReport::new).collect::<Result<_>>()?;
            context.print(&VolumeList { volumes }, |l| table(&l.volumes))
        }
        VolumeCommand::Show { name } => context.print(&VolumeReport::new(master.get_volume(&name).await?)?, details),
        VolumeCommand::Set(a) => {
            let now = master.get_volume(&a.name).await?;
            let limit = a.settings.limit(amount(now.limit))?;
            let io_limits = a.settings.io_limits(io_limits_from_wire(now.io_limits))?;
            shown(master.change_volume(&a.name, Some(limit), Some(io_limits)).await?, "was updated")
        }
        VolumeCommand::Count { name, secret } => {
            let wire = master.get_volume(&name).await?;
            let spec = SourceSpec { secret: secret.parse()?, ..spec_of(&wire)? };
            let found = VolumeOrigin::connect(&spec, None).await?.count(&wire.path).await?;
            // The masters compute usage from the changes that mounts report. Report the difference
            // as such a change, under a random mount id.
            let used = amount_wire(found - amount(wire.used));
            let correction = VolumeUse { volume: wire.id, number: 1, used, ..VolumeUse::default() };
            let mount = rand::random();
            master.use_volumes(UseVolumesRequest { mount, uses: vec![correction], ..Default::default() }).await?;
            shown(master.get_volume(&name).await?, "was counted")
        }
        VolumeCommand::Delete { name } => shown(master.delete_volume(&name).await?, "was deleted"),
    }
}

async fn create(context: &Context, master: &MasterClient, args: CreateArgs) -> Result<Wire> {
    let spec = DataPath::parse(&args.source)?.locate(context, &args.store).await?.into_source();
    let used = VolumeOrigin::connect(&spec, None).await?.count("").await?;
    let source_json = serde_json::to_string(&spec)
        .map_err(|e| Error::new(Kind::Invalid, format!("cannot encode source {}", args.source)).caused_by(e))?;
    let volume = Wire {
        name: args.name,
        source_json,
        on_delete: "keep".into(),
        limit: amount_wire(args.settings.limit(Amount::ZERO)?),
        io_limits: io_limits_to_wire(args.settings.io_limits(IoLimits::default())?),
        used: amount_wire(used),
        ..Wire::default()
    };
    let wanted = volume.io_limits;
    let created = master.create_volume(volume).await?;
    // If the volume already existed with the same quota, its I/O limits may still need updating.
    if created.io_limits == wanted {
        Ok(created)
    } else {
        master.change_volume(&created.name, None, Some(io_limits_from_wire(wanted))).await
    }
}

fn show_limit(limit: i64, show: impl Fn(u64) -> String) -> String {
    if limit == 0 { "none".into() } else { show(limit as u64) }
}

fn bytes(n: i64) -> String {
    show_bytes(n.max(0) as u64)
}

fn use_of(v: &VolumeReport) -> String {
    let limit = show_limit(v.limit.bytes, show_bytes);
    format!(
        "{} of {limit}, {} files of {}",
        bytes(v.used.bytes),
        v.used.files,
        show_limit(v.limit.files, |n| n.to_string())
    ) + &match v.io_limits.bandwidth {
        0 => String::new(),
        bandwidth => format!(", {}/s on each mount", show_bytes(bandwidth)),
    }
}

fn table(volumes: &[VolumeReport]) -> String {
    let mut t = TextTable::new(&["NAME", "SOURCE", "SIZE", "USED", "", "FILES", "CREATED"]);
    for v in volumes {
        let part = percent(v.used.bytes.max(0) as u64, v.limit.bytes as u64);
        let size = show_limit(v.limit.bytes, show_bytes);
        let files = v.used.files.to_string();
        t.row([v.name.clone(), v.source.clone(), size, bytes(v.used.bytes), part, files, ago(v.created_ms)]);
    }
    t.to_string()
}

fn details(v: &VolumeReport) -> String {
    fields(&[
        ("name", v.name.clone()),
        ("source", v.source.clone()),
        ("size", format!("{} of {}", bytes(v.used.bytes), show_limit(v.limit.bytes, show_bytes))),
        ("files", format!("{} of {}", v.used.files, show_limit(v.limit.files, |n| n.to_string()))),
        ("bandwidth", show_limit(v.io_limits.bandwidth as i64, |n| format!("{}/s per mount", show_bytes(n)))),
        ("request rate", show_limit(v.io_limits.request_rate as i64, |n| format!("{n}/s per mount"))),
        (
            "readahead",
            if v.io_limits.readahead == 0 { "set by each mount".into() } else { show_bytes(v.io_limits.readahead) },
        ),
        ("on delete", v.on_delete.clone()),
        ("created", ago(v.created_ms)),
    ])
}
