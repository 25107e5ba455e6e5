//! `efc doctor --try-writes`, which tries everything that a read-write mount asks of a bucket.
//!
//! It works below a new prefix. It writes nothing that it may not delete, and begins no upload
//! that it could neither abort nor complete.

use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::connect::connect_counted;
use efc_backend::objects::{
    Condition, DynObjects, Metadata, NativeRename, ObjectLimits, check_deletable, is_forbidden, new_mark,
};
use efc_common::node::{FileKind, Node};
use efc_common::source::{SourceKind, SourceSpec};
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use serde::Serialize;

const CONTENT: &[u8] = b"0123456789";
const MODE: u32 = 0o100_640;

/// How a check has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Works,
    /// The store lacks the feature, and EFC does without it.
    Lacking,
    /// The credentials lack a permission.
    Refused,
    /// The store gave an error or a wrong answer.
    Failed,
    /// The check needs another one that did not work.
    Skipped,
}

/// One line of the report. It has no secret.
#[derive(Debug, Serialize)]
pub(super) struct Check {
    pub(super) name: &'static str,
    pub(super) verdict: Verdict,
    /// What that means for a mount, unless it works.
    pub(super) consequence: Option<&'static str>,
    /// The permission to grant, if it was refused.
    pub(super) permission: Option<String>,
    /// The store's own words.
    pub(super) error: Option<String>,
}

/// A permission, which each cloud names in its own way.
#[derive(Clone, Copy)]
enum Permission {
    List,
    Read,
    Write,
    Delete,
    Abort,
    ListUploads,
}

impl Permission {
    fn name(self, kind: SourceKind) -> String {
        let [s3, oss, azure] = match self {
            Permission::List => ["ListBucket", "ListObjects", "read"],
            Permission::Read => ["GetObject", "GetObject", "read"],
            Permission::Write => ["PutObject", "PutObject", "write"],
            Permission::Delete => ["DeleteObject", "DeleteObject", "delete"],
            Permission::Abort => ["AbortMultipartUpload", "AbortMultipartUpload", "write"],
            Permission::ListUploads => ["ListBucketMultipartUploads", "ListMultipartUploads", "read"],
        };
        match kind {
            SourceKind::Oss => format!("oss:{oss}"),
            SourceKind::Azure => format!("Microsoft.Storage/storageAccounts/blobServices/containers/blobs/{azure}"),
            _ => format!("s3:{s3}"),
        }
    }
}

/// A check's name, the permission that it is the first to need, and what a mount does without it.
struct Need(&'static str, Permission, &'static str);

const LISTINGS: Need = Need("listings", Permission::List, "nothing can be mounted");
const DELETIONS: Need = Need("deletions", Permission::Delete, "files cannot be removed or renamed");
const UPLOADS: Need = Need("uploads", Permission::Write, "only read-only mounts work");
const RANGES: Need = Need("ranges", Permission::Read, "files cannot be read");
const METADATA: Need = Need("metadata", Permission::Read, "modes, owners, times and links are not kept");
const FOLDERS: Need = Need("folders", Permission::Write, "empty directories are not kept");
const PARTS: Need = Need("parts", Permission::Write, "large files cannot be written");
const ABORTS: Need = Need("aborts", Permission::Abort, "the parts of failed uploads stay, and are billed");
const OPEN_UPLOADS: Need = Need(
    "open uploads",
    Permission::ListUploads,
    "the uploads of a dead host stay until a lifecycle rule removes them",
);
const COPIES: Need = Need("copies", Permission::Write, "files cannot be renamed, and their attributes cannot change");
const NEW_NAMES: Need = Need(
    "conditional creation",
    Permission::Write,
    "a HEAD precedes each new file; only leases keep two writers apart",
);
const VERSIONS: Need = Need(
    "conditional replacement",
    Permission::Write,
    "a HEAD precedes each overwrite; only leases keep two writers apart",
);
const PART_COPIES: Need = Need("copied parts", Permission::Write, "changing a large file sends all of it again");
const RENAMES: Need = Need("atomic renames", Permission::Write, "a rename is a copy and a deletion");
const CLEAN_UP: Need = Need("clean-up", Permission::Delete, "temporary objects are left in the bucket");

struct Examination {
    kind: SourceKind,
    backend: DynBackend,
    objects: DynObjects,
    /// The locator of the temporary prefix.
    dir: Bytes,
    /// Nothing is written until this is known.
    may_delete: bool,
    checks: Vec<Check>,
}

fn expect(is_right: bool, wrong: &'static str) -> Result<()> {
    if is_right { Ok(()) } else { Err(Error::new(Kind::Corrupt, wrong)) }
}

fn offered(has_feature: bool) -> Result<()> {
    if has_feature { Ok(()) } else { Err(Error::new(Kind::Unsupported, "the store does not offer this")) }
}

/// Examines the bucket of `source`.
///
/// # Errors
/// Fails if the source is no bucket that EFC writes to, if the store knows neither it nor the
/// keys, or if a signal interrupts it.
pub(super) async fn examine(source: &SourceSpec) -> Result<Vec<Check>> {
    let path = format!("{}efc-doctor-{}/", source.path, new_mark());
    let spec = SourceSpec { path: path.clone(), mirror: None, ..source.clone() };
    let origin = connect_counted(&spec, None).await?;
    let no_bucket =
        || Error::new(Kind::Invalid, "--try-writes needs a bucket of S3, OSS or Azure that EFC can write to");
    let objects = origin.objects.ok_or_else(no_bucket)?;
    // A wrong key or bucket would make each check blame another permission.
    match origin.backend.root().await {
        Err(e) if !is_forbidden(&e) => return Err(e),
        _ => {}
    }
    let dir = path.into();
    let mut examination =
        Examination { kind: spec.kind, backend: origin.backend, objects, dir, may_delete: false, checks: Vec::new() };
    let stop = efc_fuse::process::stop_signal()?;
    let is_stopped = tokio::select! {
        () = examination.run() => false,
        () = stop => true,
    };
    if examination.may_delete
        && let Err(e) = examination.clean_up(is_stopped).await
    {
        examination.record::<()>(&CLEAN_UP, Some(Err(e.with("prefix", spec.url()))));
    }
    if is_stopped {
        return Err(Error::new(Kind::Cancelled, "interrupted").with("prefix", spec.url()));
    }
    Ok(examination.checks)
}

impl Examination {
    async fn run(&mut self) {
        let listed = self.backend.list(&self.dir, None).await;
        let may_list = self.record(&LISTINGS, Some(listed)).is_some();
        let deleted = async { check_deletable(&*self.objects, &self.key("unused")?).await }.await;
        self.may_delete = self.record(&DELETIONS, Some(deleted)).is_some();
        let uploaded = if self.may_delete { Some(self.upload().await) } else { None };
        let file = self.record(&UPLOADS, uploaded);
        let Some(file) = file else {
            for need in [RANGES, METADATA, FOLDERS, PARTS, ABORTS, OPEN_UPLOADS, COPIES] {
                self.record::<()>(&need, None);
            }
            self.record_limits(None);
            return;
        };
        let may_read = self.record(&RANGES, Some(self.read(&file).await)).is_some();
        self.record(&METADATA, Some(self.compare_metadata(&file).await));
        let folder = if may_list && may_read { Some(self.make_folder().await) } else { None };
        self.record(&FOLDERS, folder);
        // The completion of an upload ends with a HEAD.
        let completed = if may_read { Some(self.upload_part(false).await) } else { None };
        let has_parts = self.record(&PARTS, completed).is_some();
        let aborted = if has_parts { Some(self.upload_part(true).await) } else { None };
        let may_abort = self.record(&ABORTS, aborted).is_some();
        self.record(&OPEN_UPLOADS, Some(self.objects.open_uploads().await));
        // These run the probe of a mount, which begins uploads.
        let may_probe = may_abort && may_read;
        let copied = if may_probe { Some(self.copy(&file).await) } else { None };
        self.record(&COPIES, copied);
        let limits = if may_probe { Some(self.objects.limits().await) } else { None };
        self.record_limits(limits);
    }

    /// Adds a line to the report, and returns the value of a check that has worked. `None` stands
    /// for a check that was not tried.
    fn record<T>(&mut self, need: &Need, outcome: Option<Result<T>>) -> Option<T> {
        let Need(name, permission, consequence) = *need;
        let mut check = Check { name, verdict: Verdict::Skipped, consequence: None, permission: None, error: None };
        let mut value = None;
        match outcome {
            None => {}
            Some(Ok(result)) => {
                check.verdict = Verdict::Works;
                value = Some(result);
            }
            Some(Err(e)) => {
                check.consequence = Some(consequence);
                check.verdict = match e.kind() {
                    Kind::Unsupported => Verdict::Lacking,
                    Kind::PermissionDenied => Verdict::Refused,
                    _ => Verdict::Failed,
                };
                if check.verdict == Verdict::Refused {
                    check.permission = Some(permission.name(self.kind));
                }
                if check.verdict != Verdict::Lacking {
                    check.error = Some(e.to_string());
                }
            }
        }
        self.checks.push(check);
        value
    }

    fn record_limits(&mut self, limits: Option<Result<ObjectLimits>>) {
        let has = |feature: fn(&ObjectLimits) -> bool| match limits.as_ref()? {
            Ok(limits) => Some(offered(feature(limits))),
            Err(e) => Some(Err(e.share())),
        };
        self.record(&NEW_NAMES, has(|limits| limits.conditional));
        self.record(&VERSIONS, has(|limits| limits.conditional_version));
        self.record(&PART_COPIES, has(|limits| limits.compose));
        self.record(&RENAMES, has(|limits| limits.rename != NativeRename::Nothing));
    }

    fn key(&self, name: &str) -> Result<Bytes> {
        let folder = name.strip_suffix('/');
        self.objects.child(&self.dir, folder.unwrap_or(name).as_bytes(), folder.is_some())
    }

    async fn upload(&self) -> Result<Node> {
        let metadata = Metadata { mode: Some(MODE), ..Metadata::default() };
        self.objects.put(&self.key("file")?, vec![CONTENT.into()], &metadata, &Condition::Any).await
    }

    async fn read(&self, file: &Node) -> Result<()> {
        let pieces: Vec<Bytes> = self.backend.read(&file.locator, &file.version, 3..7).await?.try_collect().await?;
        expect(pieces.concat() == CONTENT[3..7], "the store has sent other bytes than it got")
    }

    async fn compare_metadata(&self, file: &Node) -> Result<()> {
        let (_, metadata) = self.objects.head(&file.locator).await?;
        offered(metadata.mode == Some(MODE))
    }

    async fn make_folder(&self) -> Result<()> {
        self.objects.put(&self.key("folder/")?, Vec::new(), &Metadata::default(), &Condition::Any).await?;
        let page = self.backend.list(&self.dir, None).await?;
        let kind_of =
            |name: &str| page.entries.iter().find(|entry| entry.name == name).map(|entry| entry.node.attr.kind);
        expect(kind_of("file") == Some(FileKind::File), "a listing lacks an object that was just written")?;
        offered(kind_of("folder") == Some(FileKind::Directory))
    }

    /// Uploads one part, and then `aborts` or completes the upload. If one of those two fails, the
    /// other still ends it.
    async fn upload_part(&self, aborts: bool) -> Result<()> {
        let key = self.key("parts")?;
        let upload = self.objects.begin(&key, &Metadata::default()).await?;
        let part = self.objects.part(&key, &upload, 1, vec![Bytes::from(CONTENT)].into()).await;
        let complete = async {
            let whole = self.objects.complete(&key, &upload, &[part?], &Condition::Any).await?;
            expect(whole.attr.size == CONTENT.len() as u64, "the object has another size than its part")
        };
        let abort = self.objects.abort(&key, &upload);
        if aborts {
            let Err(refusal) = abort.await else { return Ok(()) };
            return complete.await.and(Err(refusal));
        }
        let Err(failure) = complete.await else { return Ok(()) };
        drop(abort.await);
        Err(failure)
    }

    async fn copy(&self, file: &Node) -> Result<()> {
        let copy = self.objects.copy((&file.locator, &file.version), &self.key("copy")?, None, &Condition::Any).await?;
        self.read(&copy).await
    }

    /// `is_stopped` says that a check was cut short, so that it may have left anything.
    async fn clean_up(&self, is_stopped: bool) -> Result<()> {
        let mut keys =
            ["file", "parts", "copy", "folder/"].into_iter().map(|name| self.key(name)).collect::<Result<Vec<_>>>()?;
        if is_stopped {
            for upload in self.objects.open_uploads().await.unwrap_or_default() {
                self.objects.abort(&upload.locator, &upload.id).await?;
            }
            let listed = self.objects.keys_below(&self.dir, None).await;
            keys.extend(listed.into_iter().flat_map(|page| page.entries).map(|entry| entry.node.locator));
        }
        // A store with real directories has made those that the keys needed.
        keys.push([&self.dir[..], b".efc/"].concat().into());
        keys.push(self.dir.clone());
        match self.objects.delete(&keys).await?.pop() {
            Some((_, e)) => Err(e),
            None => Ok(()),
        }
    }
}

/// Formats the checks for people.
pub(super) fn text(checks: &[Check]) -> String {
    let mut lines = Vec::new();
    for check in checks {
        let word = match check.verdict {
            Verdict::Works => "yes",
            Verdict::Lacking => "no",
            Verdict::Refused => "DENIED",
            Verdict::Failed => "FAILED",
            Verdict::Skipped => "not tried",
        };
        let consequence = check.consequence.map(|text| format!(": {text}")).unwrap_or_default();
        lines.push(format!("  {word:9} {}{consequence}", check.name));
        lines.extend(check.permission.iter().map(|permission| format!("{:12}grant {permission}", "")));
        lines.extend(check.error.iter().map(|error| format!("{:12}{error}", "")));
    }
    lines.join("\n")
}
