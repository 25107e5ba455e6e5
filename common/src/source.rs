//! Parses and describes sources.
//!
//! A *source* is a directory tree at an *origin*, which is the NFS export, bucket or local
//! directory that holds the data. `efc mount SOURCE`, datasets and the ATTACH message from a mount
//! to a worker all use a [`SourceSpec`].
//!
//! A source never contains a secret. Its [`SecretRef`] only says where to find the credentials.
//! Literal keys are passed separately as [`StaticKeys`].

pub mod amazon;
mod options;

pub use options::{OPTIONS, SourceOption};

use crate::fair::CallerId;
use crate::id::{COMMIT_CHARS, SourceId};
use crate::spelling::did_you_mean;
use crate::{Error, Kind, Result};
use options::ANY;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Protocol of an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SourceKind {
    /// A local directory that is the same on every host.
    File,
    /// NFS in user space.
    Nfs,
    /// Alibaba Cloud OSS, native API.
    Oss,
    /// S3 and compatible stores.
    S3,
    /// Azure Blob Storage.
    Azure,
    /// Google Cloud Storage.
    Google,
    /// A repository on the Hugging Face Hub.
    Hub,
}

/// Returns whether `text` has the form of a commit's name.
pub fn is_commit(text: &str) -> bool {
    text.len() == COMMIT_CHARS && text.bytes().all(|b| b.is_ascii_hexdigit())
}

impl SourceKind {
    /// Returns the URL scheme.
    pub fn scheme(self) -> &'static str {
        match self {
            SourceKind::File => "file",
            SourceKind::Nfs => "nfs",
            SourceKind::Oss => "oss",
            SourceKind::S3 => "s3",
            SourceKind::Azure => "az",
            SourceKind::Google => "gs",
            SourceKind::Hub => "hf",
        }
    }

    /// Returns whether this is an object store, which has flat keys and no owners or modes.
    pub fn is_object_store(self) -> bool {
        self.is_like_s3() || matches!(self, SourceKind::Azure | SourceKind::Google)
    }

    /// Returns whether the store has S3's calls, such as a listing that starts at any key.
    pub fn is_like_s3(self) -> bool {
        matches!(self, SourceKind::Oss | SourceKind::S3)
    }

    /// Returns whether requests can carry credentials.
    pub fn takes_keys(self) -> bool {
        self.is_object_store() || self == SourceKind::Hub
    }

    /// Returns whether this is a file server, whose file handles reveal no path.
    pub fn is_nas(self) -> bool {
        self == SourceKind::Nfs
    }

    /// Returns whether a process that opens such a source reads the files of its own host.
    pub fn is_local(self) -> bool {
        self == SourceKind::File
    }
}

/// Returns the kind of origin that `url` names, or `None` if its scheme is not that of an origin.
pub fn kind_of(url: &str) -> Option<SourceKind> {
    let (scheme, _) = url.split_once("://")?;
    ANY.iter().copied().find(|kind| kind.scheme() == scheme)
}

/// Returns the name and the path in `dataset://NAME[@SNAPSHOT][/PATH]`, or `None` for other
/// schemes.
pub fn dataset_of(url: &str) -> Option<(&str, &str)> {
    let (name, path) = url.strip_prefix("dataset://").map(|rest| rest.split_once('/').unwrap_or((rest, "")))?;
    Some((crate::snapshot::split(name).0, path))
}

/// Returns the snapshot in `dataset://NAME@SNAPSHOT[/PATH]`.
pub fn snapshot_of(url: &str) -> Option<&str> {
    crate::snapshot::split(url.strip_prefix("dataset://")?.split('/').next()?).1
}

/// Specifies where the credentials of a source come from. Each variant shows its text form in
/// parentheses. The mount process loads the keys and sends them to the workers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum SecretRef {
    /// Literal keys (`keys`). They are sent to workers in ATTACH and only kept in memory.
    Keys,
    /// The file of the mount option `passwd_file`. The mount process reloads it when it changes.
    /// Other processes receive the keys themselves, so this is serialized as `keys`.
    Passwd(String),
    /// The store's standard environment variables (`env`). The mount process reads them and sends
    /// them like `Keys`.
    #[default]
    Env,
    /// A mounted secret directory (`dir:/path`) with the files `akId`/`akSecret`/`securityToken` or
    /// `access-key-id`/`access-key-secret`/`session-token`. It is reloaded when it changes.
    Dir(String),
    /// Files with the access key id, the secret and an optional session token
    /// (`files:/id:/secret[:/token]`). The mount process reloads them when they change, and sends
    /// the keys like `Keys`.
    Files([String; 3]),
    /// A program that prints credentials as JSON (`process:/path args`).
    Process(String),
    /// The ECS RAM role or EC2 instance profile of the node (`role` or `role:NAME`).
    Role(String),
    /// OIDC federation: RRSA on ACK, IRSA on EKS (`oidc`), from the usual environment variables.
    Oidc,
    /// Requests are not signed (`anonymous`).
    Anonymous,
}

impl fmt::Display for SecretRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SecretRef::Keys => f.write_str("keys"),
            SecretRef::Passwd(path) => write!(f, "passwd_file={path}"),
            SecretRef::Env => f.write_str("env"),
            SecretRef::Dir(d) => write!(f, "dir:{d}"),
            SecretRef::Files([id, secret, token]) if token.is_empty() => write!(f, "files:{id}:{secret}"),
            SecretRef::Files(files) => write!(f, "files:{}", files.join(":")),
            SecretRef::Process(p) => write!(f, "process:{p}"),
            SecretRef::Role(r) if r.is_empty() => f.write_str("role"),
            SecretRef::Role(r) => write!(f, "role:{r}"),
            SecretRef::Oidc => f.write_str("oidc"),
            SecretRef::Anonymous => f.write_str("anonymous"),
        }
    }
}

impl From<SecretRef> for String {
    fn from(s: SecretRef) -> String {
        if let SecretRef::Passwd(_) = s { SecretRef::Keys } else { s }.to_string()
    }
}

impl TryFrom<String> for SecretRef {
    type Error = Error;
    fn try_from(s: String) -> Result<Self> {
        s.parse()
    }
}

impl std::str::FromStr for SecretRef {
    type Err = Error;
    fn from_str(s: &str) -> Result<Self> {
        let (head, tail) = s.split_once(':').unwrap_or((s, ""));
        match (head, tail) {
            ("keys", "") => Ok(SecretRef::Keys),
            ("env", "") => Ok(SecretRef::Env),
            ("dir", d) if d.starts_with('/') => Ok(SecretRef::Dir(d.into())),
            ("files", f) if matches!(f.split(':').count(), 2 | 3) && f.split(':').all(|path| path.starts_with('/')) => {
                let mut files = f.split(':').map(String::from);
                Ok(SecretRef::Files(std::array::from_fn(|_| files.next().unwrap_or_default())))
            }
            ("process", p) if p.starts_with('/') => Ok(SecretRef::Process(p.into())),
            ("role", r) => Ok(SecretRef::Role(r.into())),
            ("oidc", "") => Ok(SecretRef::Oidc),
            ("anonymous", "") => Ok(SecretRef::Anonymous),
            _ => Err(Error::new(
                Kind::Invalid,
                format!(
                    "secret `{s}` is unknown; use env, dir:/path, files:/id:/secret, process:/command, \
                     role[:NAME], oidc or anonymous"
                ),
            )),
        }
    }
}

/// A secret string that is never printed, not even by `Debug`.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Wraps a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Secret(text.into())
    }

    /// Returns the secret. Only use it to sign requests or to build an ATTACH message.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "Secret(empty)" } else { "Secret(***)" })
    }
}

/// Literal access keys.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StaticKeys {
    /// Access key id.
    pub id: String,
    /// Access key secret.
    pub secret: Secret,
    /// Session (STS) token, empty if none.
    #[serde(default)]
    pub token: Secret,
}

impl StaticKeys {
    /// Parses a line of a [passwd file](crate::passwd) that names no bucket.
    pub fn parse(line: &str) -> Option<StaticKeys> {
        crate::passwd::parse_line(line).filter(|(bucket, _)| bucket.is_empty()).map(|(_, keys)| keys)
    }
}

/// The location, options and credential reference of a directory tree at an origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceSpec {
    /// The origin's protocol.
    pub kind: SourceKind,
    /// `http[s]://host[:port][/path]` for object stores, `host:port` for NFS, and empty for `file`.
    pub endpoint: String,
    /// The bucket of an object store, or a repository such as `org/model`. Empty for other kinds.
    pub bucket: String,
    /// The root of the tree, as a key prefix, an export path or a directory. A key prefix has no
    /// leading slash, and ends in `/` unless it is empty.
    pub path: String,
    /// Options by name, see [`OPTIONS`].
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// Where the credentials come from.
    #[serde(default)]
    pub secret: SecretRef,
    /// A bucket with copies of file versions, from which readers take what it has. Only a dataset
    /// can name one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<Box<SourceSpec>>,
}

/// The option that every reader of a snapshot has. Like [`RATES`], it is each reader's own.
pub const OLD_VERSIONS: &str = "old_versions";

/// The option that names who shares a source's cached data. See [`SourceSpec::cache_id`].
pub const CACHE_SCOPE: &str = "cache_scope";

/// Marks a `ca_file` option that holds the certificates themselves, instead of their path.
pub const PEM_START: &str = "-----BEGIN CERTIFICATE-----";

/// The rate limit options. They do not affect which data a source contains, so each mount may set
/// its own.
pub const RATES: [&str; 2] = ["request_rate", "bandwidth"];

impl SecretRef {
    /// Returns whether this reference may be stored in the definition of a dataset or a volume.
    pub fn is_recordable(&self) -> bool {
        !matches!(self, SecretRef::Keys | SecretRef::Passwd(_) | SecretRef::Files(_) | SecretRef::Process(_))
    }
}

impl SourceSpec {
    /// Parses `SCHEME://bucket/prefix`, `hf://org/model[@revision]/dir`,
    /// `nfs://host[:port]/export/path` or `file:///dir`, and checks the option names.
    ///
    /// # Errors
    /// [`Kind::Invalid`], with a message that names the bad URL part or option and explains the
    /// fix.
    pub fn parse(url: &str, options: BTreeMap<String, String>, secret: SecretRef) -> Result<Self> {
        let invalid = |what: String| Err(Error::new(Kind::Invalid, what));
        let Some((scheme, rest)) = url.split_once("://") else {
            let schemes = "oss://, s3://, az://, gs://, hf://, nfs://, file:// or dataset://";
            let kernels = "only `mount -t efc` takes SERVER:/EXPORT";
            return invalid(format!("source `{url}` has no scheme; use {schemes} ({kernels})"));
        };
        let Some(kind) = kind_of(url) else {
            return invalid(format!(
                "source scheme `{scheme}` is unknown; use oss, s3, az, gs, hf, nfs, file or dataset"
            ));
        };
        for name in options.keys() {
            match OPTIONS.iter().find(|o| o.name == name) {
                None => {
                    let known = OPTIONS.iter().filter(|o| !o.help.is_empty()).map(|o| o.name);
                    let cure = did_you_mean(name, known, "`efc mount --help` lists all options");
                    return invalid(format!("option `{name}` is unknown; {cure}"));
                }
                Some(o) if !o.kinds.contains(&kind) => {
                    return invalid(format!("option `{name}` does not apply to {scheme}:// sources"));
                }
                Some(_) => {}
            }
        }
        let (host, path) = rest.split_once('/').map_or((rest, ""), |(h, p)| (h, p));
        let [endpoint, bucket] = Default::default();
        let mut spec = SourceSpec { kind, endpoint, bucket, path: String::new(), options, secret, mirror: None };
        match kind {
            SourceKind::File => {
                if !host.is_empty() {
                    return invalid(format!("source `{url}` names a host; use file:///dir for a local directory"));
                }
                spec.path = format!("/{}", path.trim_end_matches('/'));
            }
            SourceKind::Nfs => {
                if host.is_empty() {
                    return invalid(format!("source `{url}` has no host; use nfs://host[:port]/export"));
                }
                // Also accept the mount(8) style, `nfs://host:/export`.
                let host = host.strip_suffix(':').unwrap_or(host);
                let port = spec.options.get("nfs_port").map_or("2049", String::as_str);
                spec.endpoint = if has_port(host) { host.into() } else { format!("{host}:{port}") };
                spec.path = format!("/{}", path.trim_end_matches('/'));
            }
            SourceKind::Hub => spec.set_repository(rest)?,
            _ if host.is_empty() => {
                return invalid(format!("source `{url}` has no bucket; use {scheme}://bucket/prefix"));
            }
            _ => (spec.bucket, spec.path) = (host.into(), as_prefix(path)),
        }
        if kind.takes_keys() {
            spec.endpoint = spec.object_endpoint()?;
        }
        Ok(spec)
    }

    /// Takes the repository, its revision and the path from what follows `hf://`.
    fn set_repository(&mut self, rest: &str) -> Result<()> {
        let invalid = |what: &str| Err(Error::new(Kind::Invalid, format!("source `hf://{rest}` {what}")));
        let count = if rest.starts_with("datasets/") || rest.starts_with("spaces/") { 3 } else { 2 };
        let parts = Vec::from_iter(rest.splitn(count + 1, '/'));
        let named = parts[..count.min(parts.len())].join("/");
        let path = parts.get(count).unwrap_or(&"");
        let (repository, revision) = named.split_once('@').map_or((&*named, None), |(a, b)| (a, Some(b)));
        let is_name = |name: &str| {
            name.bytes().any(|b| b != b'.') && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        if repository.split('/').count() != count || !repository.split('/').all(is_name) || revision == Some("") {
            return invalid("has no repository; use hf://ORG/MODEL[@REVISION] or hf://datasets/ORG/NAME[@REVISION]");
        }
        if let Some(revision) = revision.map(|revision| revision.replace("%2F", "/"))
            && self.options.insert("revision".into(), revision.clone()).is_some_and(|other| other != revision)
        {
            return invalid("and the option `revision` name different revisions");
        }
        self.bucket = repository.into();
        self.path = as_prefix(path);
        Ok(())
    }

    fn object_endpoint(&self) -> Result<String> {
        let region = self.option("region");
        let text = match (self.option("endpoint"), self.kind, region) {
            (Some(e), _, _) => e.trim_end_matches('/').to_string(),
            (None, SourceKind::Google, _) => "https://storage.googleapis.com".into(),
            (None, SourceKind::Hub, _) => "https://huggingface.co".into(),
            (None, SourceKind::Azure, _) => {
                let missing =
                    || Error::new(Kind::Invalid, "an az:// source needs `-o account=NAME` or `-o endpoint=URL`");
                format!("https://{}.blob.core.windows.net", self.option("account").ok_or_else(missing)?)
            }
            (None, SourceKind::S3, region) => {
                let service =
                    amazon::zone_of_bucket(&self.bucket).map_or("s3".into(), |zone| format!("s3express-{zone}"));
                amazon::endpoint(&service, region.unwrap_or("us-east-1"))
            }
            (None, _, Some(r)) => format!("https://oss-{}.aliyuncs.com", r.trim_start_matches("oss-")),
            (None, _, None) => {
                return Err(Error::new(
                    Kind::Invalid,
                    "an oss:// source needs `-o endpoint=https://oss-REGION.aliyuncs.com` or `-o region=REGION`",
                ));
            }
        };
        let text = if text.contains("://") { text } else { format!("https://{text}") };
        let host = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
        match host {
            Some(h) if !h.is_empty() && !h.starts_with('/') && !h.contains(['?', '#']) => Ok(text),
            _ => Err(Error::new(Kind::Invalid, format!("endpoint `{text}` must be http[s]://host[:port][/path]"))),
        }
    }

    /// Returns whether requests to the origin are signed.
    pub fn needs_keys(&self) -> bool {
        self.kind.takes_keys() && self.secret != SecretRef::Anonymous
    }

    /// Returns whether a mount waits for this origin without a limit, like a hard mount in nfs(5).
    pub fn is_hard(&self) -> bool {
        self.kind.is_nas() && self.option("retry_timeout").is_none()
    }

    /// Returns the commit of a repository, if the source names that instead of a branch or a tag.
    pub fn named_commit(&self) -> Option<&str> {
        self.option("revision").filter(|revision| is_commit(revision))
    }

    /// Returns the value of an option, if it is set.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// Decodes the JSON source of a dataset or a volume.
    ///
    /// Processes on other hosts load this source's credentials as root. The source's author could
    /// abuse `process:` to run a program there, or `files:` to send any file to a store. Both are
    /// therefore rejected.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if the JSON is malformed, or if the credentials are `keys`, `files:` or
    /// `process:`.
    pub fn from_record(json: &str) -> Result<SourceSpec> {
        let malformed = |e| Error::new(Kind::Invalid, "the source is malformed, or from a newer version").caused_by(e);
        let spec: SourceSpec = serde_json::from_str(json).map_err(malformed)?;
        if !spec.secret.is_recordable() || spec.mirror.as_ref().is_some_and(|mirror| !mirror.secret.is_recordable()) {
            let text = "a dataset or a volume cannot hold literal keys, files: or process:; use env, dir:/path, role \
                        or oidc, or give each mount its own -o secret=";
            return Err(Error::new(Kind::Invalid, text));
        }
        Ok(spec)
    }

    /// Encodes the source for [`SourceSpec::from_record`].
    ///
    /// # Errors
    /// [`Kind::Invalid`] if a path in it is not UTF-8.
    pub fn to_record(&self) -> Result<String> {
        let failed = |e| Error::new(Kind::Invalid, format!("cannot encode source {}", self.url())).caused_by(e);
        serde_json::to_string(self).map_err(failed)
    }

    /// Checks that parsing the URL and options yields this value, so that each source has only one
    /// spelling.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if the fields are invalid or contradict each other.
    pub fn check_canonical(&self) -> Result<()> {
        let url = self.url();
        let parsed = SourceSpec::parse(&url, self.options.clone(), self.secret.clone())?;
        if (SourceSpec { mirror: self.mirror.clone(), ..parsed }) == *self {
            return self.mirror.as_ref().map_or(Ok(()), |mirror| mirror.check_canonical());
        }
        let text = format!("the source is inconsistent: its kind, endpoint, bucket or path does not match {url}");
        Err(Error::new(Kind::Invalid, text))
    }

    /// Returns how many bytes of a directory, tree or large file may be prefetched but unread.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if the `prefetch` option is malformed.
    pub fn prefetch_bytes(&self) -> Result<u64> {
        match self.option("prefetch").unwrap_or("auto") {
            "auto" => Ok(u64::MAX),
            "off" => Ok(0),
            size => crate::units::parse_bytes(size).map_err(|_| {
                Error::new(
                    Kind::Invalid,
                    format!("option `prefetch`: `{size}` is not auto, off or a size such as 256MiB"),
                )
            }),
        }
    }

    /// Copies the rate limit options ([`RATES`]) from `options` into this source.
    pub fn take_rates(&mut self, options: &BTreeMap<String, String>) {
        let rates = options.iter().filter(|(name, _)| RATES.contains(&name.as_str()));
        self.options.extend(rates.map(|(name, value)| (name.clone(), value.clone())));
    }

    /// Replaces some of the [`RATES`]. `0` removes one.
    pub fn set_rates<'a>(&mut self, rates: impl IntoIterator<Item = (&'a str, &'a str)>) {
        for (name, rate) in rates {
            match rate {
                "0" => self.options.remove(name),
                _ => self.options.insert(name.into(), rate.into()),
            };
        }
    }

    /// Returns this source without its [`RATES`].
    pub fn without_rates(mut self) -> SourceSpec {
        self.options.retain(|name, _| !RATES.contains(&name.as_str()));
        self
    }

    /// Returns whether `other` differs at most in what a running mount can change: its credentials
    /// and its [`RATES`].
    pub fn is_same_but_for_access(&self, other: &SourceSpec) -> bool {
        SourceSpec { secret: other.secret.clone(), ..self.clone() }.without_rates() == other.clone().without_rates()
    }

    /// Makes reads find the versions that a snapshot names, if the origin keeps them.
    pub fn allow_old_versions(&mut self) {
        self.options.extend(self.kind.is_like_s3().then(|| (OLD_VERSIONS.into(), "true".into())));
    }

    /// Returns the id of the origin. All sources in one store have the same id, regardless of their
    /// paths and options. Leases, locks and quotas go by it.
    pub fn id(&self) -> SourceId {
        SourceId::of(&[self.kind.scheme().as_bytes(), self.usual_endpoint().as_bytes(), self.bucket.as_bytes()])
    }

    /// Returns one endpoint for all those through which a cloud serves the same bucket. Mounts that
    /// reach it in different ways must still share their leases.
    fn usual_endpoint(&self) -> String {
        let internal = self.endpoint.strip_suffix("-internal.aliyuncs.com");
        match (self.kind, internal) {
            (SourceKind::S3, _) => amazon::partition_of(&self.endpoint).unwrap_or_else(|| self.endpoint.clone()),
            (SourceKind::Oss, Some(start)) if start.starts_with("https://oss-") && !start.contains('.') => {
                format!("{start}.aliyuncs.com")
            }
            _ => self.endpoint.clone(),
        }
    }

    /// Returns whether the URL means the same bucket to every account. On other stores, each
    /// account can have its own bucket of that name.
    pub fn has_unique_name(&self) -> bool {
        match self.kind {
            SourceKind::S3 => self.endpoint.ends_with(".amazonaws.com") || self.endpoint.ends_with(".amazonaws.com.cn"),
            SourceKind::Oss => self.endpoint.ends_with(".aliyuncs.com"),
            SourceKind::Azure | SourceKind::Google => true,
            _ => false,
        }
    }

    /// Returns whether this is a directory bucket of Amazon S3 (S3 Express).
    pub fn is_directory_bucket(&self) -> bool {
        self.kind == SourceKind::S3
            && self.endpoint.contains("s3express-")
            && amazon::zone_of_bucket(&self.bucket).is_some()
    }

    /// Returns the id under which this source's data and listings are cached (decision 0063).
    /// Readers with the same id get each other's bytes without asking the store.
    pub fn cache_id(&self) -> SourceId {
        match self.cache_scope() {
            scope if scope.is_empty() => self.id(),
            scope => SourceId::of(&[b"scope", &self.id().0, scope.as_bytes()]),
        }
    }

    /// Returns the name of the part of the cache that this source uses, which is empty for the
    /// common part. A mirror's bytes need not be those of the source, so they have a part too.
    pub fn cache_scope(&self) -> String {
        let named = self.option(CACHE_SCOPE).unwrap_or_default();
        match &self.mirror {
            Some(mirror) => format!("{named} mirror {} {}", mirror.id(), mirror.path),
            None => named.into(),
        }
    }

    /// Returns whose share pays for requests to this source. All sources of a scope have one share,
    /// because whoever defines them could define any number. So have all other sources of a store,
    /// because they fall silent together.
    pub fn caller(&self) -> CallerId {
        match self.option(CACHE_SCOPE) {
            Some(scope) => CallerId::of(scope),
            None => CallerId::of(self.id()),
        }
    }

    /// Returns the components of the path, starting at the root of the store.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.path.split('/').filter(|name| !name.is_empty())
    }

    /// Returns whether `inner` is this source, or lies below it.
    pub fn contains(&self, inner: &SourceSpec) -> bool {
        let mut names = inner.names();
        (self.kind, &self.endpoint, &self.bucket) == (inner.kind, &inner.endpoint, &inner.bucket)
            && self.names().all(|name| names.next() == Some(name))
    }

    /// Returns the canonical path. Quotas and rate limits are looked up by path, so a mount could
    /// otherwise evade them with `..` or a symbolic link.
    pub fn canonical_path(&self) -> String {
        match self.kind {
            // A missing directory is reported later, with the path that the user gave.
            SourceKind::File => fs_err::canonicalize(&self.path)
                .ok()
                .and_then(|path| path.into_os_string().into_string().ok())
                .unwrap_or_else(|| self.path.clone()),
            SourceKind::Nfs => {
                let mut names = Vec::new();
                for name in self.path.split('/') {
                    match name {
                        "" | "." => {}
                        ".." => drop(names.pop()),
                        name => names.push(name),
                    }
                }
                format!("/{}", names.join("/"))
            }
            _ => self.path.clone(),
        }
    }

    /// Returns the source as a URL, without options.
    pub fn url(&self) -> String {
        match self.kind {
            SourceKind::File => format!("file://{}", self.path),
            SourceKind::Nfs => format!("nfs://{}{}", self.endpoint, self.path),
            _ => format!("{}://{}/{}", self.kind.scheme(), self.bucket, self.path),
        }
    }
}

fn as_prefix(path: &str) -> String {
    let path = path.trim_end_matches('/');
    if path.is_empty() { String::new() } else { format!("{path}/") }
}

fn has_port(host: &str) -> bool {
    match host.rsplit_once(']') {
        Some((_, after)) => after.starts_with(':'),
        None => host.contains(':'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opts(list: &[(&str, &str)]) -> BTreeMap<String, String> {
        list.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect()
    }

    fn parse(url: &str, list: &[(&str, &str)]) -> Result<SourceSpec> {
        SourceSpec::parse(url, opts(list), SecretRef::Env)
    }

    #[test]
    fn source_urls_are_parsed() {
        let s = parse("s3://b/a/b/", &[("endpoint", "http://127.0.0.1:9000/")]).expect("s3");
        assert_eq!((s.endpoint.as_str(), s.bucket.as_str(), s.path.as_str()), ("http://127.0.0.1:9000", "b", "a/b/"));
        let n = parse("nfs://nas/export/x/", &[]).expect("nfs");
        assert_eq!((n.endpoint.as_str(), n.path.as_str()), ("nas:2049", "/export/x"));
        assert_eq!(parse("nfs://nas:/export", &[]).expect("nfs").endpoint, "nas:2049");
        assert_eq!(parse("nfs://[::1]:12049/e", &[]).expect("v6").endpoint, "[::1]:12049");
        assert_eq!(parse("file:///data/", &[]).expect("file").path, "/data");
        assert_eq!(
            parse("oss://b", &[("region", "cn-hangzhou")]).expect("oss").endpoint,
            "https://oss-cn-hangzhou.aliyuncs.com"
        );
        assert_eq!(
            parse("s3://b", &[("region", "cn-north-1")]).expect("China").endpoint,
            "https://s3.cn-north-1.amazonaws.com.cn"
        );
        for url in ["bucket/x", "ftp://x", "s3:///x", "nfs:///x", "file://host/x", "oss://b"] {
            assert!(parse(url, &[]).is_err_and(|e| e.is(Kind::Invalid)), "{url}");
        }
    }

    #[test]
    fn prefixes_of_one_bucket_share_the_identity() {
        let a = parse("s3://b/x", &[]).expect("a");
        let b = parse("s3://b/y", &[("request_rate", "5")]).expect("b");
        assert_eq!(a.id(), b.id());
        assert_ne!(a.id(), parse("s3://c/x", &[]).expect("c").id());
    }

    #[test]
    fn unknown_or_misplaced_options_are_refused_by_name() {
        assert!(parse("s3://b", &[("nonsense", "1")]).is_err_and(|e| e.message().contains("nonsense")));
        assert!(parse("file:///d", &[("region", "x")]).is_err_and(|e| e.message().contains("region")));
        assert!(parse("s3://b", &[("endpoint", "ftp://x")]).is_err());
    }

    #[test]
    fn secrets_do_not_print_and_refs_round_trip() {
        assert_eq!(format!("{:?}", Secret::new("hunter2")), "Secret(***)");
        for text in [
            "keys",
            "env",
            "dir:/etc/x",
            "files:/a:/b",
            "files:/a:/b:/c",
            "process:/bin/p a",
            "role",
            "role:r",
            "oidc",
            "anonymous",
        ] {
            assert_eq!(text.parse::<SecretRef>().expect(text).to_string(), text);
        }
        for text in ["dir:relative", "files:/a", "files:/a:b", "files:/a:/b:/c:/d"] {
            assert!(text.parse::<SecretRef>().is_err(), "{text}");
        }
        assert_eq!(String::from(SecretRef::Passwd("/a".into())), "keys", "a worker never learns of the file");
    }

    #[test]
    fn only_parsed_sources_are_canonical() {
        let spec = parse("s3://b/x", &[]).expect("source");
        spec.check_canonical().expect("canonical");
        let odd = SourceSpec { bucket: "b/c".into(), ..spec };
        assert!(odd.check_canonical().is_err_and(|e| e.is(Kind::Invalid)));
    }
}
