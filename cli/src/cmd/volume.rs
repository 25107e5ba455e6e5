//! `efc volume`: directories with limits of their own, as Kubernetes' volumes have them.

use crate::context::Context;
use crate::output::{ago, fields, percent};
use crate::table::Table;
use clap::{Args, Subcommand};
use efc_common::amount::{Amount, Pace};
use efc_common::error::Context as _;
use efc_common::source::SourceSpec;
use efc_common::units::{parse_bytes, show_bytes};
use efc_common::{Error, Kind, Result};
use efc_fuse::options::MountOptions;
use efc_fuse::resolve::store_of;
use efc_fuse::volumes::origin::Origin;
use efc_proto::control::{UseVolumesRequest, Volume as Wire, VolumeUse};
use efc_proto::convert::{amount, amount_wire, pace, pace_wire};
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Give a directory limits. All mounts of the cluster keep to them at once.
    #[command(
        after_help = "Examples:\n  efc volume create team-a s3://data/team-a --size 500GiB --secret dir:/etc/efc/s3 \
-O endpoint=https://s3.example.com\n  efc volume create home nfs://nas/export/home --size 2TiB --files 5000000"
    )]
    Create(CreateArgs),
    /// All volumes with their use.
    #[command(after_help = "Example: efc volume list -o json")]
    List,
    /// One volume.
    #[command(after_help = "Example: efc volume show team-a")]
    Show {
        /// Its name
        name: String,
    },
    /// Change limits and pace, at once and without a new mount.
    #[command(
        after_help = "Examples:\n  efc volume set team-a --size 1TiB\n  efc volume set team-a --bandwidth 200MiB"
    )]
    Set(SetArgs),
    /// Count again what is in the directory, because something else than EFC has changed it.
    #[command(after_help = "Example: efc volume count team-a")]
    Count {
        /// Its name
        name: String,
        #[command(flatten)]
        secret: SecretArgs,
    },
    /// Forget the limits; the directory stays.
    #[command(after_help = "Example: efc volume delete team-a")]
    Delete {
        /// Its name
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Its name
    name: String,
    /// The directory, as a source of `efc mount`
    source: String,
    #[command(flatten)]
    settings: Settings,
    /// Option of the source (`efc mount --help` lists them); may be repeated
    #[arg(short = 'O', value_name = "KEY=VALUE")]
    options: Vec<String>,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Its name
    name: String,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Settings {
    /// Limit for the lengths of all files together, for example 500GiB; 0: none
    #[arg(long, allow_negative_numbers = true)]
    size: Option<String>,
    /// Limit for the number of files and directories; 0: none
    #[arg(long, allow_negative_numbers = true)]
    files: Option<i64>,
    /// Bytes that each mount may read and write a second, for example 200MiB; 0: no limit
    #[arg(long)]
    bandwidth: Option<String>,
    /// Reads and writes that each mount may do a second; 0: no limit
    #[arg(long)]
    request_rate: Option<String>,
    /// How far ahead each mount reads a file, for example 64MiB; 0: as its own option says
    #[arg(long)]
    readahead: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct SecretArgs {
    /// Where the credentials are: env, dir:/path, role[:NAME], oidc or anonymous
    #[arg(long, value_name = "REF", default_value = "env")]
    secret: String,
}

impl Settings {
    /// The limit that is given, and what is not given of it as it is.
    fn limit(&self, now: Amount) -> Result<Amount> {
        let bytes = match &self.size {
            Some(text) => i64::try_from(parse_bytes(text).context("--size")?).unwrap_or(i64::MAX),
            None => now.bytes,
        };
        Ok(Amount { bytes, files: self.files.unwrap_or(now.files) })
    }

    /// The same for the pace.
    fn pace(&self, mut now: Pace) -> Result<Pace> {
        let given =
            [("bandwidth", &self.bandwidth), ("request_rate", &self.request_rate), ("readahead", &self.readahead)];
        for (name, value) in given {
            value.as_ref().map_or(Ok(()), |value| now.set(name, value))?;
        }
        Ok(now)
    }
}

/// JSON of `efc volume`.
#[derive(Debug, Serialize)]
struct Volume {
    /// Its name.
    name: String,
    /// URL of the directory.
    source: String,
    /// 0: none.
    limit: Amount,
    used: Amount,
    pace: Pace,
    /// What becomes of the directory when Kubernetes deletes the volume: `delete`, `archive` or `keep`.
    on_delete: String,
    /// When it was made, Unix milliseconds.
    created_ms: u64,
}

/// JSON of `efc volume list`.
#[derive(Debug, Serialize)]
struct Listing {
    volumes: Vec<Volume>,
}

fn spec_of(wire: &Wire) -> Result<SourceSpec> {
    SourceSpec::from_record(&wire.source_json).map_err(|e| e.with("volume", &wire.name))
}

impl Volume {
    fn new(wire: Wire) -> Result<Volume> {
        let url = spec_of(&wire)?.url();
        let source = [url.trim_end_matches('/'), &wire.path].join("/");
        Ok(Volume {
            source: source.trim_end_matches('/').into(),
            limit: amount(wire.limit),
            used: amount(wire.used),
            pace: pace(wire.pace),
            name: wire.name,
            on_delete: wire.on_delete,
            created_ms: wire.created_ms,
        })
    }
}

pub(crate) async fn run(context: &Context, command: VolumeCommand) -> Result<()> {
    let master = context.master()?;
    let shown = |wire: Wire, what: &str| {
        context.print(&Volume::new(wire)?, |v| format!("volume {} {what}: {}", v.name, use_of(v)))
    };
    match command {
        VolumeCommand::Create(a) => shown(create(context, a).await?, "is there"),
        VolumeCommand::List => {
            let volumes = master.list_volumes().await?.into_iter().map(Volume::new).collect::<Result<_>>()?;
            context.print(&Listing { volumes }, |l| table(&l.volumes))
        }
        VolumeCommand::Show { name } => context.print(&Volume::new(master.get_volume(&name).await?)?, details),
        VolumeCommand::Set(a) => {
            let now = master.get_volume(&a.name).await?;
            let (limit, pace) = (a.settings.limit(amount(now.limit))?, a.settings.pace(pace(now.pace))?);
            shown(master.change_volume(&a.name, Some(limit), Some(pace)).await?, "is changed")
        }
        VolumeCommand::Count { name, secret } => {
            let wire = master.get_volume(&name).await?;
            let spec = SourceSpec { secret: secret.secret.parse()?, ..spec_of(&wire)? };
            let found = Origin::connect(&spec, None).await?.count(&wire.path).await?;
            let used = amount_wire(found - amount(wire.used));
            let correction = VolumeUse { volume: wire.id, number: 1, used, ..VolumeUse::default() };
            let mount = rand::random();
            master.use_volumes(UseVolumesRequest { mount, uses: vec![correction], ..Default::default() }).await?;
            shown(master.get_volume(&name).await?, "was counted")
        }
        VolumeCommand::Delete { name } => shown(master.delete_volume(&name).await?, "is forgotten"),
    }
}

async fn create(context: &Context, args: CreateArgs) -> Result<Wire> {
    let mut texts = args.options;
    texts.push(format!("secret={}", args.secret.secret));
    texts.push(format!("master={}", context.master()?.addrs().join(";")));
    let options = MountOptions::parse(&texts, (0, 0))?;
    let spec = store_of(&args.source, &options).await?;
    let used = Origin::connect(&spec, None).await?.count("").await?;
    let source_json = serde_json::to_string(&spec)
        .map_err(|e| Error::new(Kind::Invalid, format!("source {}", args.source)).caused_by(e))?;
    let volume = Wire {
        name: args.name,
        source_json,
        on_delete: "keep".into(),
        limit: amount_wire(args.settings.limit(Amount::ZERO)?),
        pace: pace_wire(args.settings.pace(Pace::default())?),
        used: amount_wire(used),
        ..Wire::default()
    };
    let (master, wanted) = (context.master()?, volume.pace);
    let made = master.create_volume(volume).await?;
    // It was there already, with the same limit.
    if made.pace == wanted { Ok(made) } else { master.change_volume(&made.name, None, Some(pace(wanted))).await }
}

fn show_limit(limit: i64, show: impl Fn(u64) -> String) -> String {
    if limit == 0 { "none".into() } else { show(limit as u64) }
}

fn bytes(n: i64) -> String {
    show_bytes(n.max(0) as u64)
}

fn use_of(v: &Volume) -> String {
    let limit = show_limit(v.limit.bytes, show_bytes);
    format!(
        "{} of {limit}, {} files of {}",
        bytes(v.used.bytes),
        v.used.files,
        show_limit(v.limit.files, |n| n.to_string())
    ) + &match v.pace.bandwidth {
        0 => String::new(),
        bandwidth => format!(", {}/s on each mount", show_bytes(bandwidth)),
    }
}

fn table(volumes: &[Volume]) -> String {
    let mut t = Table::new(&["NAME", "SOURCE", "SIZE", "USED", "", "FILES", "CREATED"]);
    for v in volumes {
        let part = percent(v.used.bytes.max(0) as u64, v.limit.bytes as u64);
        let (size, files) = (show_limit(v.limit.bytes, show_bytes), v.used.files.to_string());
        t.row([v.name.clone(), v.source.clone(), size, bytes(v.used.bytes), part, files, ago(v.created_ms)]);
    }
    t.to_string()
}

fn details(v: &Volume) -> String {
    fields(&[
        ("name", v.name.clone()),
        ("source", v.source.clone()),
        ("size", format!("{} of {}", bytes(v.used.bytes), show_limit(v.limit.bytes, show_bytes))),
        ("files", format!("{} of {}", v.used.files, show_limit(v.limit.files, |n| n.to_string()))),
        ("bandwidth", show_limit(v.pace.bandwidth as i64, |n| format!("{}/s of each mount", show_bytes(n)))),
        ("request rate", show_limit(v.pace.request_rate as i64, |n| format!("{n}/s of each mount"))),
        ("readahead", if v.pace.readahead == 0 { "of the mount".into() } else { show_bytes(v.pace.readahead) }),
        ("on delete", v.on_delete.clone()),
        ("created", ago(v.created_ms)),
    ])
}
