//! `efc dataset set`: changes a dataset while it is mounted.

use super::{Dataset, check_source};
use crate::context::Context;
use crate::data_path::{StoreArgs, dataset_name, get, source_of};
use clap::{ArgGroup, Args};
use efc_common::cli::warn;
use efc_common::error::Context as _;
use efc_common::policy::parse_ttl_seconds;
use efc_common::source::RATES;
use efc_common::{Error, Kind, Result};
use efc_proto::control;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["options", "secret", "ttl", "pin", "no_pin", "consistency"]))]
#[command(mut_arg("options", |arg| arg.help("The limits of each mount: bandwidth=SIZE, request_rate=N. 0 removes one")))]
pub(crate) struct EditArgs {
    /// The name of the dataset.
    #[arg(value_parser = dataset_name)]
    name: String,
    #[command(flatten)]
    store: StoreArgs,
    /// Apply -o and --secret only to the source at this path (default: all sources).
    #[arg(long)]
    path: Option<String>,
    /// Expire the data that is cached from now on after this time. 0 means never.
    #[arg(long, value_name = "TIME")]
    ttl: Option<String>,
    /// Keep all of the dataset cached.
    #[arg(long)]
    pin: bool,
    /// Let its data be evicted again.
    #[arg(long, conflicts_with = "pin")]
    no_pin: bool,
    /// The consistency of new mounts: ttl=SECONDS or immutable. Running mounts keep theirs.
    #[arg(long)]
    consistency: Option<String>,
}

pub(super) async fn run(context: &Context, args: EditArgs) -> Result<()> {
    let master = context.master()?;
    let mut dataset = get(&master, &args.name).await?;
    change_sources(&mut dataset, &args).await?;
    let cache = dataset.cache.get_or_insert_default();
    cache.pin = (cache.pin || args.pin) && !args.no_pin;
    if let Some(ttl) = &args.ttl {
        cache.ttl_seconds = parse_ttl_seconds(ttl).context("--ttl")?;
    }
    let has_new_consistency = args.consistency.as_ref().is_some_and(|new| *new != dataset.consistency);
    dataset.consistency = args.consistency.unwrap_or(dataset.consistency);
    let changed = master.change_dataset(&dataset).await?;
    if has_new_consistency {
        warn("the mounts that are running keep their consistency until they are mounted again");
    }
    let state = if changed.revision == dataset.revision { "had these settings already" } else { "was changed" };
    context.print(&Dataset::from_wire(changed)?, |d| format!("dataset {} {state}", d.name))
}

async fn change_sources(dataset: &mut control::Dataset, args: &EditArgs) -> Result<()> {
    let given = args.store.parse()?;
    if let Some(name) = given.source.keys().find(|name| !RATES.contains(&name.as_str())) {
        let text = format!("option `{name}` cannot change, because mounts could not follow; create another dataset");
        return Err(Error::new(Kind::Invalid, text));
    }
    let has_secret = given.given.iter().any(|name| ["secret", "passwd_file"].contains(name));
    let wanted = args.path.as_ref().map(|path| format!("/{}", path.trim_matches('/')));
    if let Some(path) = wanted.as_ref().filter(|path| dataset.mounts.iter().all(|mount| mount.path != **path)) {
        return Err(Error::new(Kind::NotFound, format!("dataset `{}` has no source at {path}", dataset.name)));
    }
    let mut takes_secret = false;
    for mount in dataset.mounts.iter_mut().filter(|mount| wanted.as_ref().is_none_or(|path| *path == mount.path)) {
        let mut spec = source_of(&dataset.name, mount)?;
        spec.set_rates(given.source.iter().map(|(name, rate)| (name.as_str(), rate.as_str())));
        let gets_secret = has_secret && spec.kind.takes_keys();
        if gets_secret {
            spec.secret = given.secret.clone();
        }
        mount.source_json = spec.to_record()?;
        if gets_secret {
            takes_secret = true;
            check_source(mount, "changed").await?.inspect(|doubt| warn(doubt));
        }
    }
    if has_secret && !takes_secret {
        return Err(Error::new(Kind::Invalid, "credentials are for object stores, and this source is none"));
    }
    Ok(())
}
