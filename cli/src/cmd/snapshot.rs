//! `efc snapshot`: creates, lists, shows, compares and deletes snapshots.
//!
//! The masters know the snapshots of a dataset. Those of a URL are known only where their index is.

use crate::context::Context;
use crate::data_path::{DataPath, Root, StoreArgs, get, only_source};
use crate::output::{ago, fields};
use crate::progress::Progress;
use crate::table::TextTable;
use clap::{Args, Subcommand, ValueEnum};
use efc_backend::connect::{Connected, connect_counted};
use efc_catalog::snapshot::{BuildProgress, Checksums, Difference, Index, IndexStore, Manifest, SnapshotBuilder, diff};
use efc_client::cluster::ClusterView;
use efc_client::master::MasterClient;
use efc_client::peers::{Peers, PeersOptions};
use efc_common::cli::warn;
use efc_common::node::FileKind;
use efc_common::printable::printable;
use efc_common::snapshot::{LATEST, check_name, join, of_url, split};
use efc_common::source::SourceSpec;
use efc_common::task::TaskGroup;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::cache_policy;
use futures::future::try_join_all;
use serde::Serialize;
use serde_json::json;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const EXAMPLES: &str = "Examples:\n  efc snapshot create imagenet v1\n  efc mount dataset://imagenet@v1 /mnt\n\n  \
    efc snapshot create s3://bucket/images v1 --index file:///srv/indexes\n  efc mount s3://bucket/images /mnt -o \
    snapshot=v1,index=file:///srv/indexes";
const SHOW_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// List all files once, and print the digest of that version.
    #[command(after_help = EXAMPLES)]
    Create {
        #[command(flatten)]
        of: SourceArgs,
        /// The name of the snapshot.
        name: String,
        /// Share no page with the previous snapshot, for example because its index is damaged.
        #[arg(long)]
        full: bool,
        /// Which files to read for a checksum. With one, a file stays readable after a chmod
        /// or touch.
        #[arg(long, value_enum, default_value_t)]
        checksums: ChecksumsArg,
    },
    /// List the snapshots of a dataset or a source.
    #[command(after_help = "Example: efc snapshot list imagenet --json")]
    List {
        #[command(flatten)]
        of: SourceArgs,
    },
    /// Show one snapshot.
    #[command(after_help = "Example: efc snapshot show imagenet v1")]
    Show {
        #[command(flatten)]
        of: SourceArgs,
        /// A name, a digest or `latest`.
        #[arg(default_value = LATEST)]
        snapshot: String,
    },
    /// Name the files that were added (A), removed (D) or changed (M).
    #[command(after_help = "With --json, each difference is an object on a line of its own.\n\nExample: efc snapshot \
        diff imagenet v1 v2")]
    Diff {
        #[command(flatten)]
        of: SourceArgs,
        /// The earlier snapshot.
        old: String,
        /// The later snapshot.
        #[arg(default_value = LATEST)]
        new: String,
    },
    /// Delete a snapshot that is not mounted. The source's files stay.
    #[command(after_help = "Example: efc snapshot delete imagenet v1")]
    Delete {
        #[command(flatten)]
        of: SourceArgs,
        /// The name of the snapshot.
        name: String,
    },
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum ChecksumsArg {
    /// Those for which the store has none, which on a NAS are all.
    #[default]
    Needed,
    /// All, for a bucket whose ETags only look like MD5 sums, as with SSE-KMS.
    All,
    /// None, so that the command only lists.
    None,
}

#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    /// A dataset's name, dataset://NAME, a URL, or a directory in a mount (such as ./train).
    source: String,
    /// Where the index is kept, if not in the source. A dataset remembers it.
    #[arg(long, value_name = "URL")]
    index: Option<String>,
    #[command(flatten)]
    store: StoreArgs,
}

/// The JSON form of a snapshot. See [`Manifest`] for the fields.
#[derive(Debug, Serialize)]
struct SnapshotRow {
    name: String,
    digest: String,
    source: String,
    /// The directory that holds the index.
    index: String,
    created_ms: u64,
    files: u64,
    directories: u64,
    bytes: u64,
    hidden: u64,
    index_bytes: u64,
    added_bytes: u64,
    versioned: bool,
}

/// A source, and whoever knows its snapshots.
struct Snapshots {
    /// Empty for a URL.
    dataset: String,
    source: SourceSpec,
    origin: Connected,
    /// Where a new index goes, if not into the source.
    location: Option<SourceSpec>,
    master: Option<MasterClient>,
    workers: Option<Peers>,
}

type Found = (Manifest, Arc<IndexStore>);

impl Snapshots {
    async fn open(context: &Context, args: &SourceArgs, tasks: &TaskGroup) -> Result<Snapshots> {
        let is_name = !args.source.contains('/') && args.source != ".";
        let path = DataPath::parse(if is_name { format!("dataset://{}", args.source) } else { args.source.clone() })?;
        let cluster = match path.root {
            Root::Store(_) if !context.has_masters() => None,
            _ => Some(ClusterView::connect(path.root.master(context).await?).await?),
        };
        let mut dataset = String::new();
        let mut location = None;
        let mut options = PeersOptions::default();
        let mut source = match path.root.sources(context, &args.store).await?.dataset.zip(cluster.as_ref()) {
            None => path.locate(context, &args.store).await?.into_source(),
            Some((found, cluster)) => {
                dataset.clone_from(&found.name);
                if !path.parts.is_empty() || matches!(&path.root, Root::Dataset(name) if *name != dataset) {
                    let text = "a snapshot is of a whole dataset; give the dataset and the snapshot as two arguments";
                    return Err(Error::new(Kind::Invalid, text).with("dataset", dataset));
                }
                let earlier = cluster.master.list_snapshots(&dataset).await?.pop().filter(|s| !s.index_json.is_empty());
                location = earlier.map(|latest| SourceSpec::from_record(&latest.index_json)).transpose()?;
                options.cache = cache_policy(&found);
                only_source(&found)?
            }
        };
        source.path = source.canonical_path();
        let location = args.index.as_ref().map(|url| IndexStore::location(&source, url)).transpose()?.or(location);
        let origin = connect_counted(&source, None).await?;
        let keys = origin.keys_to_send().await?;
        let has_workers = cluster.as_ref().filter(|cluster| !cluster.ring.is_empty());
        let workers = has_workers.map(|c| Peers::new(c.watch(tasks), source.clone(), keys, c.me.clone(), options));
        Ok(Snapshots { dataset, source, origin, location, master: cluster.map(|cluster| cluster.master), workers })
    }

    /// Returns the masters, if they know the snapshots.
    fn registry(&self) -> Option<&MasterClient> {
        if self.dataset.is_empty() { None } else { self.master.as_ref() }
    }

    async fn store(&self, location: Option<SourceSpec>) -> Result<Arc<IndexStore>> {
        IndexStore::new(&self.source, &self.origin, location, None).await
    }

    async fn find(&self, wanted: &str) -> Result<Found> {
        if let Some(master) = self.registry() {
            let (manifest, location) = Manifest::from_wire(&master.get_snapshot(&self.dataset, wanted).await?)?;
            return Ok((manifest, self.store(location).await?));
        }
        let store = self.store(self.location.clone()).await?;
        Ok((store.find(wanted).await?, store))
    }

    async fn list(&self) -> Result<Vec<Found>> {
        if let Some(master) = self.registry() {
            return try_join_all(master.list_snapshots(&self.dataset).await?.iter().map(|one| self.find(&one.name)))
                .await;
        }
        let store = self.store(self.location.clone()).await?;
        let all = store.list().await?.into_iter().filter_map(|one| one.inspect_err(|e| warn(&e.to_string())).ok());
        Ok(all.map(|manifest| (manifest, store.clone())).collect())
    }

    async fn create(&self, name: &str, shares_pages: bool, reads_acls: bool, checksums: Checksums) -> Result<Found> {
        if let Some(master) = self.registry()
            && master.list_snapshots(&self.dataset).await?.iter().any(|other| other.name == name)
        {
            return Err(Error::new(Kind::AlreadyExists, format!("{} exists already", join(&self.dataset, name))));
        }
        let store = self.store(self.location.clone()).await?;
        let counts = BuildProgress::default();
        let shown = Progress::new();
        let source = &self.source;
        let origin = &self.origin;
        let workers = self.workers.as_ref();
        let builder = SnapshotBuilder {
            source,
            origin,
            workers,
            store: &store,
            shares_pages,
            reads_acls,
            checksums,
            progress: &counts,
        };
        let mut built = None;
        let work = async {
            tokio::select! {
                manifest = builder.build(&self.dataset, name) => built = Some(manifest?),
                () = follow(&counts, &shown) => {}
            }
            Ok(())
        };
        shown.drive(work).await?;
        let manifest = built.ok_or_else(|| Error::new(Kind::Cancelled, "cancelled; no snapshot was created"))?;
        if let Some(master) = self.registry()
            && let Err(e) = master.create_snapshot(&manifest.to_wire(self.location.as_ref())?).await
        {
            // After any other error, the masters may have recorded it.
            if matches!(e.kind(), Kind::PermissionDenied | Kind::NotFound | Kind::Exhausted) {
                store.delete(&self.dataset, name).await.err().inspect(|e| warn(&e.to_string()));
            }
            return Err(e);
        }
        if manifest.files == 0 {
            warn(&format!("{} has no files; check its path", manifest.source));
        }
        Ok((manifest, store))
    }

    async fn index(&self, wanted: &str) -> Result<Index> {
        let (manifest, store) = self.find(wanted).await?;
        Index::open(store, self.source.clone(), manifest, 0).await
    }

    /// Fails if this host or the cluster has a mount of the snapshot `name` of a URL.
    async fn check_unmounted(&self, name: &str) -> Result<()> {
        let mounted = join(&self.source.url(), name);
        let mounts = tokio::task::spawn_blocking(efc_fuse::control::mounts).await.unwrap_or_default();
        let local = mounts.into_iter().flatten().filter(|mount| mount.snapshot.as_ref() == Some(&mounted));
        let mut users = Vec::from_iter(local.map(|mount| mount.mountpoint.display().to_string()));
        if let Some(master) = &self.master {
            for session in master.list_sessions().await? {
                let (dataset, shown) = split(&session.dataset);
                let has_it = shown == Some(&of_url(name)) && {
                    let mut source = only_source(&get(master, dataset).await?)?;
                    source.path = source.canonical_path();
                    source.url() == self.source.url()
                };
                users.extend((has_it || session.dataset == mounted).then_some(session.client));
            }
        }
        let busy = |user| Err(Error::new(Kind::Busy, format!("{mounted} is mounted at {user}; unmount it first")));
        users.first().map_or(Ok(()), busy)
    }

    /// Returns the freed bytes. It also takes a manifest that the masters do not know.
    async fn delete(&self, name: &str) -> Result<u64> {
        check_name(name)?;
        let store = match (self.find(name).await, self.registry()) {
            (Ok((_, store)), Some(master)) => master.delete_snapshot(&self.dataset, name).await.map(|()| store)?,
            (found, registry) => {
                let store = self.store(self.location.clone()).await?;
                if !store.has(&self.dataset, name).await? || found.as_ref().is_err_and(|e| e.is(Kind::Unavailable)) {
                    found?;
                }
                if registry.is_none() {
                    self.check_unmounted(name).await?;
                }
                store
            }
        };
        store.delete(&self.dataset, name).await
    }
}

/// Copies the counts of a build to the progress bar, for ever. The totals stay open, because the
/// time of the listing would spoil an estimate of the rest.
async fn follow(counts: &BuildProgress, shown: &Progress) {
    loop {
        let found = [(&shown.files_total, &counts.found_files), (&shown.bytes_total, &counts.found_bytes)];
        let all = found.into_iter().chain([(&shown.files, &counts.files), (&shown.bytes, &counts.bytes)]);
        for (to, from) in all {
            to.store(from.load(Relaxed), Relaxed);
        }
        tokio::time::sleep(SHOW_EVERY).await;
    }
}

fn row((manifest, store): Found) -> SnapshotRow {
    let index = store.url();
    let index_bytes = manifest.index_bytes();
    let versioned = manifest.is_versioned;
    let Manifest { name, digest, source, created_ms, files, directories, bytes, hidden, added_bytes, .. } = manifest;
    SnapshotRow {
        name,
        digest,
        source,
        index,
        created_ms,
        files,
        directories,
        bytes,
        hidden,
        index_bytes,
        added_bytes,
        versioned,
    }
}

fn describe(row: &SnapshotRow) -> String {
    let promise = match row.versioned {
        true => "stay readable, because the bucket keeps old versions",
        false => "fail with ESTALE, because the source keeps no old versions",
    };
    let hidden = if row.hidden > 0 { format!("; {} names cannot be shown", row.hidden) } else { String::new() };
    fields(&[
        ("name", row.name.clone()),
        ("digest", row.digest.clone()),
        ("source", printable(&row.source)),
        ("created", ago(row.created_ms)),
        ("files", format!("{} ({}){hidden}", row.files, show_bytes(row.bytes))),
        ("directories", row.directories.to_string()),
        (
            "index",
            format!(
                "{} in {}, of which {} were new",
                show_bytes(row.index_bytes),
                row.index,
                show_bytes(row.added_bytes)
            ),
        ),
        ("changed files", promise.into()),
    ])
}

fn table(rows: &[SnapshotRow]) -> String {
    let mut table = TextTable::new(&["NAME", "DIGEST", "FILES", "SIZE", "CREATED"]);
    for row in rows {
        table.row([
            row.name.clone(),
            row.digest[..16].into(),
            row.files.to_string(),
            show_bytes(row.bytes),
            ago(row.created_ms),
        ]);
    }
    table.to_string()
}

/// Prints the differences as they are found, because there can be millions.
async fn print_diff(old: &Index, new: &Index, is_json: bool) -> Result<()> {
    let mut out = std::io::BufWriter::new(std::io::stdout());
    let printed = diff(old, new, |difference, entry| {
        let mut path = String::from_utf8_lossy(&entry.path()).into_owned();
        path.extend((entry.node.attr.kind == FileKind::Directory).then_some('/'));
        let letter = match difference {
            Difference::Added => 'A',
            Difference::Removed => 'D',
            Difference::Changed => 'M',
        };
        let line = if is_json {
            json!({ "change": difference, "path": path }).to_string()
        } else {
            format!("{letter} {}", printable(&path))
        };
        // The reader may have had enough, as `head` does.
        writeln!(out, "{line}").map_err(|e| {
            if e.kind() == std::io::ErrorKind::BrokenPipe { Error::new(Kind::Cancelled, "") } else { e.into() }
        })
    });
    match printed.await {
        Err(e) if e.is(Kind::Cancelled) => Ok(()),
        printed => printed.and(out.flush().map_err(Error::from)),
    }
}

pub(crate) async fn run(context: &Context, command: SnapshotCommand) -> Result<()> {
    use SnapshotCommand::{Create, Delete, Diff, List, Show};
    let (Create { of, .. } | List { of } | Show { of, .. } | Diff { of, .. } | Delete { of, .. }) = &command;
    let tasks = TaskGroup::new();
    let _stop = tasks.token().drop_guard();
    let snapshots = Snapshots::open(context, of, &tasks).await?;
    match &command {
        Create { name, full, checksums, .. } => {
            let checksums = match checksums {
                ChecksumsArg::Needed => Checksums::Needed,
                ChecksumsArg::All => Checksums::All,
                ChecksumsArg::None => Checksums::None,
            };
            let reads_acls = of.store.parse()?.acls;
            context.print(&row(Box::pin(snapshots.create(name, !full, reads_acls, checksums)).await?), describe)
        }
        List { .. } => {
            let mut rows = Vec::from_iter(snapshots.list().await?.into_iter().map(row));
            rows.sort_by_key(|row| row.created_ms);
            context.print(&json!({ "snapshots": rows }), |_| table(&rows))
        }
        Show { snapshot, .. } => context.print(&row(snapshots.find(snapshot).await?), describe),
        Diff { old, new, .. } => {
            print_diff(&snapshots.index(old).await?, &snapshots.index(new).await?, context.is_json()).await
        }
        Delete { name, .. } => {
            let freed = snapshots.delete(name).await?;
            let text = format!("snapshot {name} is deleted, which freed {}", show_bytes(freed));
            context.print(&json!({ "deleted": name, "freed_bytes": freed }), |_| text)
        }
    }
}
