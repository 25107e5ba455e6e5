//! `efc dataset`: creates, lists, shows, changes and deletes datasets.
//!
//! A dataset is a named set of sources with a consistency and cache policy. `show` prints the same
//! JSON format that `create --from-file` reads.

mod set;

use crate::context::Context;
use crate::data_path::{StoreArgs, dataset_name, find, get, source_of};
use crate::output::{ago, fields, span};
use crate::table::TextTable;
use clap::{Args, Subcommand};
use efc_backend::connect::connect_counted;
use efc_common::cli::warn;
use efc_common::error::Context as _;
use efc_common::policy::parse_ttl_seconds;
use efc_common::source::{SecretRef, SourceSpec, kind_of};
use efc_common::text_file::{SETTINGS_BYTES_MAX, TextFile};
use efc_common::{Error, Kind, Result};
use efc_proto::control;
use efc_proto::telemetry::MirrorStatus;
use efc_source::review::doubt_prefix;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_CONSISTENCY: &str = "ttl=60";
/// How long `create` waits for a source.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum DatasetCommand {
    /// Create a dataset from one or more sources.
    #[command(after_help = "Examples:\n  efc dataset create images s3://bucket/images -o \
            endpoint=https://s3.example.com --secret dir:/etc/efc/s3 --consistency immutable\n  efc dataset \
            create home nfs://nas/export/home --consistency ttl=5\n  efc dataset create --from-file \
            dataset.json\n\ndataset.json: {\"name\": \"all\", \"mounts\": [{\"path\": \"/bucket\", \"source\": \
            \"s3://bucket\", \"options\": {\"endpoint\": \"https://s3.example.com\"}, \"secret\": \"env\"}, \
            {\"path\": \"/nas\", \"source\": \"nfs://nas/export\"}], \"consistency\": \"ttl=60\", \"cache\": \
            {\"ttl_seconds\": 0, \"pin\": false}}")]
    Create(Box<CreateArgs>),
    /// List all datasets.
    #[command(after_help = "Example: efc dataset list --json")]
    List,
    /// Show a dataset; `create --from-file` accepts the JSON output.
    #[command(after_help = "Example: efc dataset show images --json > dataset.json")]
    Show(ShowArgs),
    /// Change a dataset's credentials, limits or cache policy. Its mounts follow within seconds.
    #[command(after_help = "Examples:\n  efc dataset set images --secret dir:/etc/efc/new-keys\n  efc dataset set \
            images --pin --ttl 7d\n  efc dataset set images -o bandwidth=200MiB")]
    Set(set::EditArgs),
    /// Delete a dataset and free its cached data. Its data at the origin is kept.
    #[command(after_help = "Example: efc dataset delete images --yes")]
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The name of the dataset; may contain a-z, 0-9 and -.
    #[arg(required_unless_present = "from_file")]
    name: Option<String>,
    /// The URL of a source, such as s3://bucket/prefix, hf://org/model or nfs://host/export.
    #[arg(required_unless_present = "from_file", conflicts_with = "from_file")]
    source: Option<String>,
    /// The path at which the source appears in the dataset.
    #[arg(long, default_value = "/", conflicts_with = "from_file")]
    path: String,
    #[command(flatten)]
    store: StoreArgs,
    /// A bucket near the readers that serves cache misses. Fill it with `efc sync --mirror`.
    #[arg(long, value_name = "URL", conflicts_with = "from_file")]
    mirror: Option<String>,
    /// Like -o, for the mirror, such as endpoint=URL or secret=REF.
    #[arg(long, value_name = "OPTIONS", requires = "mirror")]
    mirror_option: Vec<String>,
    /// How long names and attributes may be cached: ttl=SECONDS or immutable.
    #[arg(long, default_value = DEFAULT_CONSISTENCY, conflicts_with = "from_file")]
    consistency: String,
    /// Expire cached data after this time, for example 7d (default: never).
    #[arg(long, value_name = "TIME", conflicts_with = "from_file")]
    ttl: Option<String>,
    /// Keep all of the dataset cached. The cluster loads it by itself.
    #[arg(long, conflicts_with = "from_file")]
    pin: bool,
    /// Read the definition from a JSON file (`-` for stdin); NAME overrides the name in it.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["options", "secret"])]
    from_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The name of the dataset.
    #[arg(value_parser = dataset_name)]
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The name of the dataset.
    #[arg(value_parser = dataset_name)]
    name: String,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

/// The JSON form of a dataset, which all subcommands print and `--from-file` reads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Dataset {
    #[serde(default)]
    name: String,
    /// The id that the master assigned. Ignored on input.
    #[serde(default)]
    id: u64,
    /// The creation time in Unix milliseconds. Ignored on input.
    #[serde(default)]
    created_ms: u64,
    /// `ttl=SECONDS` or `immutable`.
    #[serde(default = "default_consistency")]
    consistency: String,
    #[serde(default)]
    cache: Cache,
    mounts: Vec<DatasetMount>,
    /// Only `show` sets it. Ignored on input.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mirror_status: Option<MirrorStatus>,
}

/// The JSON form of a dataset's cache policy.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Cache {
    /// The time after which cached data expires. 0 means never.
    #[serde(default)]
    ttl_seconds: u64,
    /// Whether the cluster keeps all of the dataset cached.
    #[serde(default)]
    pin: bool,
}

/// The JSON form of one source in a dataset.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DatasetMount {
    /// The path at which the source appears in the dataset.
    #[serde(default = "default_path")]
    path: String,
    /// The URL of the source.
    source: String,
    #[serde(default)]
    options: BTreeMap<String, String>,
    /// Where the credentials are.
    #[serde(default)]
    secret: SecretRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mirror: Option<MirrorBucket>,
}

/// The JSON form of a source's mirror.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MirrorBucket {
    source: String,
    #[serde(default)]
    options: BTreeMap<String, String>,
    #[serde(default)]
    secret: SecretRef,
}

/// The JSON output of `efc dataset list`.
#[derive(Debug, Serialize)]
struct DatasetList {
    /// Sorted by name.
    datasets: Vec<Dataset>,
}

fn default_consistency() -> String {
    DEFAULT_CONSISTENCY.into()
}

fn default_path() -> String {
    "/".into()
}

pub(crate) async fn run(context: &Context, command: DatasetCommand) -> Result<()> {
    match command {
        DatasetCommand::Create(a) => {
            let wanted = from_args(*a)?.to_wire()?;
            let master = context.master()?;
            let doubts = try_join_all(wanted.mounts.iter().map(|mount| check_source(mount, "created"))).await?;
            let created = master.create_dataset(wanted).await?;
            for doubt in doubts.iter().flatten() {
                warn(doubt);
            }
            let state = if doubts.iter().all(Option::is_none) { "is ready" } else { "was created" };
            context.print(&Dataset::from_wire(created)?, |d| format!("dataset {} {state}", d.name))
        }
        DatasetCommand::List => {
            let all = context.master()?.list_datasets().await?;
            let mut datasets = all.into_iter().map(Dataset::from_wire).collect::<Result<Vec<_>>>()?;
            datasets.sort_by(|a, b| a.name.cmp(&b.name));
            context.print(&DatasetList { datasets }, |l| list_table(&l.datasets))
        }
        DatasetCommand::Show(a) => {
            context.print(&Dataset::from_wire(find(&context.master()?, &a.name, true).await?)?, show_table)
        }
        DatasetCommand::Set(a) => set::run(context, a).await,
        DatasetCommand::Delete(a) => delete(context, &a).await,
    }
}

/// Tries to open a source. Fails if the store's answer proves a mistake in the definition.
///
/// This host may lack the network, the files or the identity that the mounts have. Any other
/// failure therefore only returns a warning.
async fn check_source(mount: &control::Mount, done: &str) -> Result<Option<String>> {
    let spec = SourceSpec::from_record(&mount.source_json)?;
    if let SecretRef::Dir(dir) = &spec.secret
        && !std::path::Path::new(dir).is_dir()
    {
        return Ok(Some(format!("this host has no directory {dir}; each worker and each mount needs the keys there")));
    }
    let open = async {
        let origin = connect_counted(&spec, None).await?;
        Ok(doubt_prefix(&spec, &origin, &origin.backend.root().await?).await)
    };
    let late = |_| Err(Error::new(Kind::Timeout, "it does not answer"));
    let e = match tokio::time::timeout(CHECK_TIMEOUT, open).await.unwrap_or_else(late) {
        Ok(doubt) => return Ok(doubt),
        Err(e) => e,
    };
    let is_mistake = match e.context("code") {
        Some("NoSuchBucket" | "InvalidBucketName") => true,
        Some("InvalidAccessKeyId" | "SignatureDoesNotMatch") => matches!(spec.secret, SecretRef::Dir(_)),
        _ => false,
    };
    if is_mistake {
        return Err(e).context(format!("the dataset was not {done}, because {} cannot be opened", spec.url()));
    }
    Ok(Some(format!("{} cannot be opened from this host: {e}", spec.url())))
}

async fn delete(context: &Context, args: &DeleteArgs) -> Result<()> {
    let found = Dataset::from_wire(get(&context.master()?, &args.name).await?)?;
    if !args.yes && !confirmed(&found)? {
        return Err(Error::new(Kind::Cancelled, format!("dataset `{}` was not deleted", args.name)));
    }
    match context.master()?.delete_dataset(&args.name).await {
        Ok(gone) => context.print(&Dataset::from_wire(gone)?, |d| format!("dataset {} was deleted", d.name)),
        Err(e) if e.is(Kind::Busy) => {
            Err(e).context(format!("dataset `{}` is mounted; `efc sessions` shows where", args.name))
        }
        Err(e) => Err(e),
    }
}

fn confirmed(d: &Dataset) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        let what = format!("cannot confirm the deletion of dataset `{}` without a terminal; pass --yes", d.name);
        return Err(Error::new(Kind::Invalid, what));
    }
    let sources: Vec<&str> = d.mounts.iter().map(|m| m.source.as_str()).collect();
    let mut err = std::io::stderr();
    write!(err, "Delete dataset {} ({})? Its data at the origin will be kept. [y/N] ", d.name, sources.join(", "))?;
    err.flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

fn from_args(args: CreateArgs) -> Result<Dataset> {
    if let Some(file) = &args.from_file {
        let mut d = from_file(file)?;
        d.name = args.name.unwrap_or(d.name);
        if d.name.is_empty() {
            return Err(Error::new(Kind::Invalid, "the dataset has no name; specify one in the file or as NAME"));
        }
        return Ok(d);
    }
    let ttl_seconds = match &args.ttl {
        Some(text) => parse_ttl_seconds(text).context("--ttl")?,
        None => 0,
    };
    let source = args.source.unwrap_or_default();
    let own = args.store.parse_for(&source)?;
    let mirror = |source: String| {
        let options = StoreArgs::default().with(&args.mirror_option).parse_for(&source);
        options.map(|options| MirrorBucket { source, options: options.source, secret: options.secret })
    };
    let mirror = args.mirror.map(mirror).transpose()?;
    let mount = DatasetMount { mirror, path: args.path, source, options: own.source, secret: own.secret };
    Ok(Dataset {
        name: args.name.unwrap_or_default(),
        id: 0,
        created_ms: 0,
        consistency: args.consistency,
        cache: Cache { ttl_seconds, pin: args.pin },
        mounts: vec![mount],
        mirror_status: None,
    })
}

fn from_file(path: &Path) -> Result<Dataset> {
    let file = TextFile::from_argument(path, SETTINGS_BYTES_MAX)?;
    let what = "this does not describe a dataset; `efc dataset create --help` shows an example";
    serde_json::from_str(file.text()?).map_err(|e| file.error_at(e.line(), what).caused_by(e))
}

impl Dataset {
    fn to_wire(&self) -> Result<control::Dataset> {
        let mounts = self.mounts.iter().map(DatasetMount::to_wire).collect::<Result<_>>()?;
        Ok(control::Dataset {
            name: self.name.clone(),
            mounts,
            consistency: self.consistency.clone(),
            cache: Some(control::CachePolicy { ttl_seconds: self.cache.ttl_seconds, pin: self.cache.pin }),
            ..Default::default()
        })
    }

    fn from_wire(d: control::Dataset) -> Result<Dataset> {
        let mount = |m: control::Mount| {
            let spec = source_of(&d.name, &m)?;
            let source = spec.url();
            let mirror = spec.mirror.map(|m| MirrorBucket { source: m.url(), options: m.options, secret: m.secret });
            Ok(DatasetMount { path: m.path, source, options: spec.options, secret: spec.secret, mirror })
        };
        let mounts = d.mounts.into_iter().map(mount).collect::<Result<_>>()?;
        let cache = d.cache.unwrap_or_default();
        Ok(Dataset {
            name: d.name,
            id: d.id,
            created_ms: d.created_ms,
            consistency: d.consistency,
            cache: Cache { ttl_seconds: cache.ttl_seconds, pin: cache.pin },
            mounts,
            mirror_status: d.mirror_status,
        })
    }
}

impl DatasetMount {
    fn to_wire(&self) -> Result<control::Mount> {
        if kind_of(&self.source).is_none() {
            let cure = "a dataset records its sources for all hosts, so name s3://, oss://, az://, gs://, hf://, \
                        nfs:// or file://";
            return Err(Error::new(Kind::Invalid, format!("`{}` is not the URL of a store; {cure}", self.source)));
        }
        let mut spec = SourceSpec::parse(&self.source, self.options.clone(), self.secret.clone())?;
        if let Some(MirrorBucket { source, options, secret }) = self.mirror.clone() {
            let mirror = SourceSpec::parse(&source, options, secret).context("the mirror")?;
            if !mirror.kind.is_object_store() || spec.contains(&mirror) || mirror.contains(&spec) {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("the mirror {source} must be a bucket outside the source"),
                ));
            }
            if mirror.secret == SecretRef::Env && (spec.secret != SecretRef::Env || spec.kind != mirror.kind) {
                let text = "workers get the keys of a mount's environment only for a mirror that shares them with its \
                            source; pass --mirror-option secret=dir:PATH, role, oidc or anonymous";
                return Err(Error::new(Kind::Invalid, text));
            }
            spec.mirror = Some(mirror.into());
        }
        let source_json = spec.to_record()?;
        Ok(control::Mount { path: self.path.clone(), source_json, read_only: true })
    }
}

fn policy(c: &Cache) -> String {
    let ttl = if c.ttl_seconds == 0 { "keep".into() } else { format!("ttl {}", span(c.ttl_seconds * 1000)) };
    if c.pin { format!("{ttl}, pinned") } else { ttl }
}

fn list_table(datasets: &[Dataset]) -> String {
    let mut t = TextTable::new(&["NAME", "SOURCE", "CONSISTENCY", "CACHE", "CREATED"]);
    for d in datasets {
        let first = d.mounts.first().map(|m| m.source.clone()).unwrap_or_default();
        let more = d.mounts.len().saturating_sub(1);
        let source = if more == 0 { first } else { format!("{first} and {more} more") };
        t.row([d.name.clone(), source, d.consistency.clone(), policy(&d.cache), ago(d.created_ms)]);
    }
    t.to_string()
}

fn show_table(d: &Dataset) -> String {
    let mut t = TextTable::new(&["PATH", "SOURCE", "SECRET", "OPTIONS"]);
    for m in &d.mounts {
        let shown =
            |options: &BTreeMap<_, _>| Vec::from_iter(options.iter().map(|(k, v)| format!("{k}={v}"))).join(" ");
        t.row([m.path.clone(), m.source.clone(), m.secret.to_string(), shown(&m.options)]);
        if let Some(m) = &m.mirror {
            t.row(["(mirror)".into(), m.source.clone(), m.secret.to_string(), shown(&m.options)]);
        }
    }
    let mirrors = d.mirror_status.as_ref().map(|status| status.describe(&d.name, ago)).unwrap_or_default();
    let mut head = vec![
        ("name", d.name.clone()),
        ("consistency", d.consistency.clone()),
        ("cache", policy(&d.cache)),
        ("created", ago(d.created_ms)),
    ];
    head.extend(mirrors.iter().map(|(label, text)| (label.as_str(), text.clone())));
    format!("{}\n{t}", fields(&head))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> std::result::Result<Dataset, serde_json::Error> {
        serde_json::from_str(json)
    }

    #[test]
    fn a_dataset_round_trips_through_json_and_the_wire_format() {
        let d = parse(
            r#"{"name":"all","mounts":[
                {"source":"s3://b/p","options":{"endpoint":"http://h:1","region":"x"},"secret":"dir:/k"},
                {"path":"/nas","source":"nfs://nas:2049/export"}],
               "consistency":"immutable","cache":{"ttl_seconds":60,"pin":true}}"#,
        )
        .expect("parse");
        assert_eq!((d.mounts[0].path.as_str(), d.mounts[1].secret.clone()), ("/", SecretRef::Env));
        let back = Dataset::from_wire(d.to_wire().expect("to wire")).expect("from wire");
        let again = Dataset::from_wire(back.to_wire().expect("to wire")).expect("from wire");
        assert_eq!(back, again);
        assert_eq!(back.mounts[0].options["endpoint"], "http://h:1");
        let text = serde_json::to_string(&back).expect("json");
        assert_eq!(parse(&text).expect("parse"), back);
    }

    #[test]
    fn invalid_definitions_are_rejected() {
        assert!(parse(r#"{"name":"x"}"#).is_err());
        assert!(parse(r#"{"mounts":[{"source":"s3://b","optoins":{}}]}"#).is_err());
        let d = parse(r#"{"name":"x","mounts":[{"source":"ftp://b"}]}"#).expect("parse");
        assert!(d.to_wire().is_err_and(|e| e.is(Kind::Invalid) && e.to_string().contains("ftp")));
    }
}
