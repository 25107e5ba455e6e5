//! Defines and parses mount options (`-o`).
//!
//! Both `--help` and the parser read the [`OPTIONS`] table. Options marked as live can be changed
//! on a running mount. Changing any other option requires a new mount process.

mod nfs;
mod table;

pub use table::{MountOption, OPTIONS};

use efc_catalog::trace::TraceName;
use efc_common::cli::absolute_path;
use efc_common::error::Context as _;
use efc_common::host::memory_limit_bytes;
use efc_common::passwd::PasswdFile;
use efc_common::policy::Consistency;
use efc_common::source::{self, SecretRef};
use efc_common::spelling::did_you_mean;
use efc_common::throttle::parse_rate;
use efc_common::units::{parse_bytes, parse_duration, show_bytes};
use efc_common::{Error, Kind, Result};
use efc_trust::TrustArgs;
use efc_vfs::Ownership;
use efc_vfs::PassthroughMode;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// The maximum number of request threads.
pub const THREADS_MAX: usize = 256;

/// Returns the default of `threads`.
pub fn default_threads() -> usize {
    efc_common::host::cores().clamp(2, 16 * efc_common::host::scale() as usize)
}

/// Generic options from mount(8) and /etc/fstab, which are accepted and ignored. Some are meant for
/// mount(8) itself, and the others select behavior that is fixed in EFC.
const IGNORED_OPTIONS: &str = "defaults auto noauto nofail _netdev user nouser users owner group exec nosuid nodev \
    atime noatime relatime strictatime nodiratime lazytime";

/// Returns the names of the mount and source options that `--help` lists.
pub fn names() -> impl Iterator<Item = &'static str> {
    let all = OPTIONS.iter().map(|o| (o.name, o.help)).chain(source::OPTIONS.iter().map(|o| (o.name, o.help)));
    all.filter(|(_, help)| !help.is_empty()).map(|(name, _)| name)
}

/// Returns the names of all mount and source options that can be changed on a running mount.
pub fn all_live() -> Vec<&'static str> {
    OPTIONS.iter().filter(|o| o.live).map(|o| o.name).chain(source::RATES).collect()
}

/// Checks that every option in the `-o` arguments is live. Values are not checked.
///
/// # Errors
/// Returns [`Kind::Unsupported`] for an option that requires a new mount process, and
/// [`Kind::Invalid`] for one that no mount accepts.
pub fn check_live(texts: &[String]) -> Result<()> {
    let all = all_live();
    for (name, value) in split(texts) {
        if !all.contains(&name.as_str()) {
            let ours = nfs::translate(vec![(name.clone(), value.clone())])?.options;
            if ours.iter().any(|(name, _)| !is_known(name)) {
                return Err(unknown(&name));
            }
            let option = value.map_or(name.clone(), |v| format!("{name}={v}"));
            let text = format!(
                "option `{name}` needs a new mount process, which briefly pauses the mount; run efc upgrade \
                 MOUNTPOINT --option {option} (live options: {})",
                all.join(", ")
            );
            return Err(Error::new(Kind::Unsupported, text));
        }
    }
    Ok(())
}

/// Parsed options of a mount.
#[derive(Debug, Clone)]
pub struct MountOptions {
    /// The consistency level, if given. The default depends on the dataset, and on whether the
    /// mount is writable.
    pub consistency: Option<Consistency>,
    /// How long metadata of an NFS export is cached if its file has just changed.
    pub ttl_min: Duration,
    /// Replaces the time to live of `consistency`.
    pub ttl_max: Option<Duration>,
    /// Whether the mount is writable.
    pub read_write: bool,
    /// Whether executing programs from the mount is forbidden.
    pub no_exec: bool,
    /// Whether to decline the FUSE features that are newer than Linux 5.10.
    pub baseline_kernel: bool,
    /// When the kernel reads large files that never change from the cache by itself.
    pub passthrough: PassthroughMode,
    /// Whether other users may access the mount.
    pub allow_other: bool,
    /// Whether the kernel checks permissions.
    pub default_permissions: bool,
    /// Overrides for file owners and modes.
    pub ownership: Ownership,
    /// The addresses of the masters. If empty, the mount starts an embedded cluster.
    pub masters: Vec<String>,
    /// The certificate to present to masters and workers.
    pub trust: TrustArgs,
    /// The state directory of the embedded cluster.
    pub data_dir: Option<PathBuf>,
    /// The size of the embedded worker's memory tier.
    pub cache_memory_bytes: u64,
    /// The directory of the embedded worker's disk tier.
    pub cache_dir: Option<PathBuf>,
    /// The size of the embedded worker's disk tier.
    pub cache_size_bytes: u64,
    /// The memory budget of this process.
    pub memory_bytes: u64,
    /// Whether a supervisor runs, so that a new mount process can take over after a crash.
    pub failover: bool,
    /// The only directory to expose. It is bind-mounted from a shared mount of the whole source.
    pub subpath: Option<String>,
    /// The socket through which a sidecar (a container in the user's pod) receives the mount.
    pub sidecar: Option<PathBuf>,
    /// The source name that `mount` shows.
    pub fsname: Option<String>,
    /// The file system type that `mount` shows after `fuse.`.
    pub subtype: String,
    /// The path at which users see the mount, if it differs from the mountpoint.
    pub known_as: Option<PathBuf>,
    /// The labels under which the dashboard shows the mount.
    pub labels: PodLabels,
    /// Whether closed files are flushed in the background.
    pub writeback: bool,
    /// `write_replicas`, or 0.
    pub write_replicas: u32,
    /// `sync`.
    pub is_sync: bool,
    /// `acl` or `noacl`.
    pub acls: bool,
    /// The directory that holds the data of dirty files.
    pub staging: Option<PathBuf>,
    /// The capacity of the staging directory.
    pub staging_bytes: u64,
    /// The maximum read-ahead of a sequential stream.
    pub readahead_bytes: u64,
    /// The availability zone, or empty for that of the host.
    pub zone: String,
    /// The trace in which to record the reads.
    pub record: Option<TraceName>,
    /// The trace to fetch ahead of the reads.
    pub replay: Option<TraceName>,
    /// The snapshot to show: a name, a digest, `latest` or `auto`.
    pub snapshot: Option<String>,
    /// The URL that has the snapshot's index, if the source does not.
    pub index: Option<String>,
    /// Whether the kernel mounts the snapshot as EROFS.
    pub erofs: bool,
    /// The timeout for a read.
    pub read_timeout: Duration,
    /// A log filter that overrides `--log-level`.
    pub log_level: Option<String>,
    /// The number of threads that handle kernel requests.
    pub threads: usize,
    /// Where credentials come from.
    pub secret: SecretRef,
    /// Whether reads must never bypass the workers.
    pub workers_only: bool,
    /// One of the options that only an NFS source takes, if there is any.
    pub(crate) nfs_option: Option<String>,
    /// Whether locks may stay on this host if the NAS cannot keep them (`nolock`, `local_lock`).
    pub(crate) allows_local_locks: bool,
    /// Whether a mount without a cluster relies on the TTL at `open` too (`nocto`).
    pub(crate) skips_cto: bool,
    /// The names of the options that were given, apart from those of the source.
    pub given: BTreeSet<&'static str>,
    /// Options of the source.
    pub source: BTreeMap<String, String>,
}

/// The Kubernetes labels of a workload. Unknown ones are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodLabels {
    /// The namespace of the pod.
    pub namespace: String,
    /// The name of the pod.
    pub pod: String,
    /// The name of the PersistentVolume.
    pub pv: String,
}

impl PodLabels {
    /// Sets one label from the value of the `label` mount option.
    fn set(&mut self, label: &str) -> Result<()> {
        match label.split_once('=') {
            Some(("namespace", value)) => self.namespace = value.into(),
            Some(("pod", value)) => self.pod = value.into(),
            Some(("pv", value)) => self.pv = value.into(),
            _ => return Err(Error::new(Kind::Invalid, "write label=pod=NAME, label=namespace=NAME or label=pv=NAME")),
        }
        Ok(())
    }

    /// Returns the mount options that set these labels.
    pub fn options(&self) -> [String; 3] {
        let labels = [("namespace", &self.namespace), ("pod", &self.pod), ("pv", &self.pv)];
        labels.map(|(name, value)| format!("label={name}={}", escaped(value)))
    }
}

/// Splits `-o` arguments at commas into names and values. `\,` escapes a comma.
pub fn split(texts: &[String]) -> Vec<(String, Option<String>)> {
    let mut out = Vec::new();
    for text in texts {
        let mut item = String::new();
        let mut chars = text.chars().peekable();
        let mut items = Vec::new();
        while let Some(c) = chars.next() {
            match c {
                '\\' if chars.peek() == Some(&',') => item.extend(chars.next()),
                ',' => items.push(std::mem::take(&mut item)),
                c => item.push(c),
            }
        }
        items.push(item);
        out.extend(items.into_iter().filter(|i| !i.is_empty()).map(|i| match i.split_once('=') {
            Some((k, v)) => (k.to_string(), Some(v.to_string())),
            None => (i, None),
        }));
    }
    out
}

/// Splits a list of masters. A mount option has semicolons, because a comma would end the option.
pub fn split_masters(list: &str) -> Vec<String> {
    list.split([',', ';', ' ']).filter(|master| !master.is_empty()).map(Into::into).collect()
}

/// Returns the option that makes a mount join the masters in `list`.
pub fn master_option(list: &str) -> String {
    format!("master={}", split_masters(list).join(";"))
}

/// Returns the option that gives a mount this `trust`, unless that is the default.
pub fn trust_option(trust: &TrustArgs) -> Option<String> {
    let TrustArgs { pki, insecure } = trust;
    pki.as_ref().map(|dir| format!("pki={}", escaped(&dir.to_string_lossy()))).or(insecure.then(|| "insecure".into()))
}

/// The options whose value is a path on this host.
const PATHS: [&str; 6] = ["data_dir", "cache_dir", "staging", "passwd_file", "sidecar", "pki"];

/// Returns the options, one per element. Paths are made absolute, because the mount's other
/// processes have a different working directory.
///
/// # Errors
/// Fails if the working directory no longer exists.
pub fn with_absolute_paths(texts: &[String]) -> Result<Vec<String>> {
    let absolute = |path: &str| Ok::<_, Error>(absolute_path(path)?.to_string_lossy().into_owned());
    let of = |(name, value): (String, Option<String>)| {
        let value = match value {
            Some(path) if PATHS.contains(&name.as_str()) && !path.is_empty() => Some(absolute(&path)?),
            Some(secret) if name == "secret" => Some(match secret.strip_prefix("dir:").filter(|dir| !dir.is_empty()) {
                Some(dir) => format!("dir:{}", absolute(dir)?),
                None => secret,
            }),
            other => other,
        };
        Ok(text(name, value))
    };
    split(texts).into_iter().map(of).collect()
}

/// Returns all options except `name`, one per element.
pub fn all_but(texts: &[String], name: &str) -> Vec<String> {
    let others = split(texts).into_iter().filter(|(n, _)| n != name);
    others.map(|(name, value)| text(name, value)).collect()
}

/// Escapes the commas in an option value.
pub fn escaped(text: &str) -> String {
    text.replace(',', "\\,")
}

/// Formats an option in `-o` syntax. The name is escaped too, because a comma in it would
/// otherwise smuggle a second option past callers that have checked the names.
pub fn text(name: String, value: Option<String>) -> String {
    let name = escaped(&name);
    match value {
        Some(value) => format!("{name}={}", escaped(&value)),
        None => name,
    }
}

/// Appends the options in `new` to `all`, and removes earlier options with the same names.
///
/// `all` holds one option per element. `secret` and `passwd_file` also replace each other, because
/// a mount has only one source of credentials.
pub fn replace(all: &mut Vec<String>, new: &[String]) {
    const CREDENTIALS: [&str; 2] = ["secret", "passwd_file"];
    for (name, value) in split(new) {
        let replaced = if CREDENTIALS.contains(&name.as_str()) { &CREDENTIALS[..] } else { &[name.as_str()] };
        // `label` may be repeated, so keep the earlier ones. The last value of a label wins.
        for name in replaced.iter().filter(|name| **name != "label") {
            *all = all_but(all, name);
        }
        all.push(text(name, value));
    }
}

impl MountOptions {
    /// Parses and validates `-o` arguments. `who` is the uid and gid of the mounting user.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] with the name of the invalid option and how to fix it.
    pub fn parse(texts: &[String], who: (u32, u32)) -> Result<Self> {
        let nfs::Translation { options, example: nfs_option, allows_local_locks, skips_cto } =
            nfs::translate(split(texts))?;
        let tenth = memory_limit_bytes() / 10;
        let mut m = MountOptions {
            consistency: None,
            ttl_min: Duration::from_secs(3),
            ttl_max: None,
            read_write: false,
            no_exec: false,
            baseline_kernel: false,
            passthrough: PassthroughMode::Auto,
            allow_other: who.0 == 0,
            default_permissions: true,
            ownership: Ownership {
                uid: None,
                gid: None,
                fs_group: None,
                file_mode: None,
                dir_mode: None,
                umask: 0,
                mount_uid: who.0,
                mount_gid: who.1,
            },
            masters: Vec::new(),
            trust: TrustArgs::from_env(),
            data_dir: None,
            cache_memory_bytes: tenth.min(1 << 30),
            cache_dir: None,
            cache_size_bytes: 10 << 30,
            memory_bytes: tenth.min((1 << 30) * efc_common::host::scale()),
            staging: None,
            staging_bytes: 10 << 30,
            readahead_bytes: (128 << 20) * efc_common::host::scale(),
            zone: String::new(),
            record: None,
            replay: None,
            snapshot: None,
            index: None,
            erofs: false,
            read_timeout: Duration::from_secs(150),
            log_level: None,
            threads: default_threads(),
            secret: SecretRef::Env,
            workers_only: false,
            failover: true,
            subpath: None,
            sidecar: None,
            fsname: None,
            subtype: "efc".into(),
            known_as: None,
            labels: PodLabels::default(),
            writeback: false,
            write_replicas: 0,
            is_sync: false,
            acls: true,
            nfs_option,
            allows_local_locks,
            skips_cto,
            given: BTreeSet::new(),
            source: BTreeMap::new(),
        };
        for (name, value) in options {
            m.set(&name, value)?;
        }
        if let SecretRef::Passwd(path) = &m.secret {
            PasswdFile::open(path).context("option `passwd_file`")?;
        }
        m.check()?;
        Ok(m)
    }

    fn set(&mut self, name: &str, value: Option<String>) -> Result<()> {
        if source::OPTIONS.iter().any(|o| o.name == name) {
            let value = value.ok_or_else(|| invalid(name, "needs a value"))?;
            if source::RATES.contains(&name) {
                parse_rate(&value).map_err(|e| invalid(name, e.message()))?;
            }
            self.source.insert(name.into(), value);
            return Ok(());
        }
        let Some(known) = OPTIONS.iter().find(|o| o.name == name) else {
            return if is_known(name) { Ok(()) } else { Err(unknown(name)) };
        };
        self.given.insert(known.name);
        // An empty path, often from an unset shell variable, would mean the working directory.
        let value = value.filter(|v| !(v.is_empty() && PATHS.contains(&name)));
        match (known.value.is_empty(), value) {
            (true, None) => self.set_flag(name),
            (true, Some(_)) => return Err(invalid(name, "takes no value")),
            (false, None) => return Err(invalid(name, &format!("needs a value: {name}={}", known.value))),
            (false, Some(v)) => self.set_value(name, &v).map_err(|e| invalid(name, e.message()))?,
        }
        Ok(())
    }

    /// Returns whether the source is spelled as for the kernel's NFS client, `server:/export`.
    pub(crate) fn replaces_kernel_client(&self) -> bool {
        self.fsname.as_ref().is_some_and(|name| name.contains(":/") && !name.contains("://"))
    }

    /// Returns the directory that holds the data of dirty files.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        let own = self.staging.clone().or_else(|| Some(self.data_dir.as_ref()?.join("staging")));
        own.unwrap_or_else(|| crate::dirs::system_or_own("/var/lib/efc/staging", "staging"))
    }

    /// Returns whether the kernel should enforce the ACLs of sources that have them.
    pub fn enforces_acls(&self) -> bool {
        self.acls && self.default_permissions && self.ownership.has_no_overrides()
    }

    fn set_flag(&mut self, name: &str) {
        match name {
            "ro" => self.read_write = false,
            "rw" | "writable" => self.read_write = true,
            "erofs" => self.erofs = true,
            "noexec" => self.no_exec = true,
            "baseline_kernel" => self.baseline_kernel = true,
            "allow_other" => self.allow_other = true,
            "default_permissions" => self.default_permissions = true,
            "no_default_permissions" => self.default_permissions = false,
            "workers_only" => self.workers_only = true,
            "writeback" => self.writeback = true,
            "sync" | "async" => self.is_sync = name == "sync",
            "acl" | "noacl" => self.acls = name == "acl",
            "no_failover" => self.failover = false,
            "insecure" => self.trust = TrustArgs { pki: None, insecure: true },
            _ => {}
        }
    }

    fn set_value(&mut self, name: &str, v: &str) -> Result<()> {
        let octal = || match u32::from_str_radix(v, 8) {
            Ok(m) if m <= 0o7777 => Ok(m),
            _ => Err(Error::new(Kind::Invalid, format!("`{v}` is not an octal mode such as 0644"))),
        };
        let number = || v.parse::<u32>().map_err(|_| Error::new(Kind::Invalid, format!("`{v}` is not a number")));
        match name {
            "consistency" => self.consistency = Some(v.parse()?),
            "write_replicas" => match number()? {
                count @ 1..=16 => self.write_replicas = count,
                _ => return Err(Error::new(Kind::Invalid, format!("`{v}` is not a number from 1 to 16"))),
            },
            "acregmin" => self.ttl_min = parse_duration(v)?,
            "acregmax" => self.ttl_max = Some(parse_duration(v)?),
            "uid" => self.ownership.uid = Some(number()?),
            "gid" => self.ownership.gid = Some(number()?),
            "fs_group" => self.ownership.fs_group = Some(number()?),
            "file_mode" => self.ownership.file_mode = Some(octal()?),
            "dir_mode" => self.ownership.dir_mode = Some(octal()?),
            "umask" => self.ownership.umask = octal()?,
            "master" => self.masters = split_masters(v),
            "pki" => self.trust = TrustArgs { pki: Some(v.into()), insecure: false },
            "subpath" => self.subpath = Some(v.into()),
            "sidecar" => self.sidecar = Some(v.into()),
            "label" => self.labels.set(v)?,
            "known_as" => self.known_as = Some(v.into()),
            "fsname" if v.is_empty() => return Err(Error::new(Kind::Invalid, "must not be empty")),
            "fsname" => self.fsname = Some(v.into()),
            "subtype" if !is_efc(&format!("fuse.{v}")) => {
                return Err(Error::new(
                    Kind::Invalid,
                    "must contain `efc`, which EFC uses to recognize its own mounts",
                ));
            }
            "subtype" => self.subtype = v.into(),
            "data_dir" => self.data_dir = Some(v.into()),
            "cache_memory" => self.cache_memory_bytes = parse_bytes(v)?,
            "cache_dir" => match v.rsplit_once(':') {
                Some((dir, size)) => (self.cache_dir, self.cache_size_bytes) = (Some(dir.into()), parse_bytes(size)?),
                None => self.cache_dir = Some(v.into()),
            },
            "cache_size" => self.cache_size_bytes = parse_bytes(v)?,
            "memory" => self.memory_bytes = parse_bytes(v)?,
            "staging" => self.staging = Some(v.into()),
            "staging_size" => self.staging_bytes = parse_bytes(v)?,
            "readahead" => self.readahead_bytes = parse_bytes(v)?,
            "passthrough" => {
                self.passthrough = match v {
                    "auto" => PassthroughMode::Auto,
                    "on" => PassthroughMode::On,
                    "off" => PassthroughMode::Off,
                    _ => return Err(Error::new(Kind::Invalid, format!("`{v}` is not auto, on or off"))),
                }
            }
            "zone" => self.zone = v.into(),
            "record" => self.record = Some(v.parse()?),
            "replay" => self.replay = Some(v.parse()?),
            "snapshot" => self.snapshot = Some(v.into()),
            "index" => self.index = Some(v.into()),
            "read_timeout" => self.read_timeout = parse_duration(v)?,
            "log_level" => {
                efc_common::log::check_level(v)?;
                self.log_level = Some(v.into());
            }
            "threads" => self.threads = number()? as usize,
            "secret" => self.secret = v.parse()?,
            "passwd_file" => self.secret = SecretRef::Passwd(v.into()),
            _ => unreachable!("every option of the table that takes a value has an arm"),
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        const MEMORY_MIN: u64 = 32 << 20;
        if self.memory_bytes < MEMORY_MIN {
            return Err(invalid("memory", &format!("must be at least {}", show_bytes(MEMORY_MIN))));
        }
        if self.cache_memory_bytes < MEMORY_MIN {
            return Err(invalid("cache_memory", &format!("must be at least {}", show_bytes(MEMORY_MIN))));
        }
        if !(1..=THREADS_MAX).contains(&self.threads) {
            return Err(invalid("threads", &format!("must be 1 to {THREADS_MAX}")));
        }
        if self.read_timeout < Duration::from_secs(1) {
            return Err(invalid("read_timeout", "must be at least 1s"));
        }
        if self.sidecar.is_some() && self.subpath.is_some() {
            let text = "options `sidecar` and `subpath` cannot be combined; append the directory to the source instead";
            return Err(Error::new(Kind::Invalid, text));
        }
        let embedded = self.data_dir.is_some() || self.cache_dir.is_some();
        if embedded && !self.masters.is_empty() {
            return Err(Error::new(
                Kind::Invalid,
                "options `data_dir` and `cache_dir` belong to the embedded cluster and cannot be combined with \
                 `master`",
            ));
        }
        Ok(())
    }
}

/// Returns whether `name` is a mount option, a source option or an ignored one.
fn is_known(name: &str) -> bool {
    let ours = OPTIONS.iter().map(|o| o.name).chain(source::OPTIONS.iter().map(|o| o.name));
    ours.chain(IGNORED_OPTIONS.split(' ')).any(|known| known == name) || name.starts_with("x-")
}

fn unknown(name: &str) -> Error {
    let cure = match name {
        "suid" | "dev" => "EFC mounts are always nosuid and nodev".into(),
        "remount" => "use `efc set` or `efc upgrade`, or unmount and mount again".into(),
        address if address.contains(':') => "write `;` between the addresses of several masters".into(),
        _ => did_you_mean(name, names(), "`efc mount --help` lists all options"),
    };
    Error::new(Kind::Invalid, format!("option `{name}` is unknown; {cure}"))
}

fn invalid(name: &str, what: &str) -> Error {
    Error::new(Kind::Invalid, format!("option `{name}`: {what}"))
}

/// Returns whether `fs_type`, as shown by `mount`, is the type of an EFC mount.
pub fn is_efc(fs_type: &str) -> bool {
    matches!(fs_type.split_once('.'), Some(("fuse" | "fuseblk", subtype)) if subtype.contains("efc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_that_is_not_live_is_told_from_a_misspelt_one() {
        let refusal = |option: &str| check_live(&[option.into()]).err().map(|e| e.kind());
        assert_eq!(refusal("memory=1GiB"), None);
        for valid in ["writeback", "timeo=600", "rsize=1", "nfsvers=4", "noatime"] {
            assert_eq!(refusal(valid), Some(Kind::Unsupported), "{valid}");
        }
        for invalid in ["memroy=1GiB", "nothing_like_it", "sec=krb5"] {
            assert_eq!(refusal(invalid), Some(Kind::Invalid), "{invalid}");
        }
    }

    fn parse(text: &str) -> Result<MountOptions> {
        MountOptions::parse(&[text.to_string()], (1000, 1000))
    }

    #[test]
    fn values_are_parsed_into_their_fields() {
        let m =
            parse("ro,consistency=ttl=5,uid=3,umask=027,master=a:1;b:2,readahead=8MiB,endpoint=http://h:1,region=x")
                .expect("valid");
        assert_eq!(m.consistency, Some(Consistency::Ttl(Duration::from_secs(5))));
        assert_eq!((m.ownership.uid, m.ownership.umask, m.readahead_bytes), (Some(3), 0o027, 8 << 20));
        assert_eq!(m.masters, ["a:1", "b:2"]);
        assert_eq!(m.source["endpoint"], "http://h:1");
        assert!(!m.allow_other);
        let m = parse("cache_dir=/a:b:1GiB").expect("valid");
        assert_eq!((m.cache_dir, m.cache_size_bytes), (Some("/a:b".into()), 1 << 30));
        assert!(parse("cache_dir=/a:1GiBB").is_err(), "a misspelt size must not become part of the name");
        assert_eq!(parse("data_dir=/x\\,y").expect("an escaped comma should parse").data_dir, Some("/x,y".into()));
    }

    #[test]
    fn rewriting_options_never_splits_one_in_two() {
        for option in [r"ro\,secret=process:/bin/sh", r"ro\,insecure", r"ro\\,insecure", r"a=b\\,insecure"] {
            let given = [option.to_string()];
            let mut replaced = Vec::new();
            replace(&mut replaced, &given);
            for rewritten in [replaced, all_but(&given, "rw"), with_absolute_paths(&given).expect("no paths")] {
                assert_eq!(split(&rewritten), split(&given));
            }
        }
    }

    #[test]
    fn replace_overrides_earlier_options() {
        let mut all = Vec::new();
        replace(&mut all, &["readahead=1,log_level=info\\,h2=trace".into(), "ro".into()]);
        assert_eq!(all, ["readahead=1", "log_level=info\\,h2=trace", "ro"]);
        replace(&mut all, &["log_level=warn".into(), "ro".into()]);
        assert_eq!(all, ["readahead=1", "log_level=warn", "ro"]);
        replace(&mut all, &["passwd_file=/a".into()]);
        replace(&mut all, &["secret=dir:/b".into()]);
        assert_eq!(all[3..], ["secret=dir:/b"]);
    }

    #[test]
    fn errors_name_the_invalid_option() {
        for (text, names) in [
            ("nonsense", "nonsense"),
            ("uid", "uid"),
            ("uid=x", "uid"),
            ("ro=1", "ro"),
            ("umask=999", "umask"),
            ("memory=1MiB", "memory"),
            ("consistency=stricter", "consistency"),
            ("secret=dir:relative", "secret"),
            ("threads=0", "threads"),
            ("master=a:1,cache_dir=/x", "cache_dir"),
            ("passwd_file=/nonexistent", "passwd_file"),
            ("endpoint", "endpoint"),
            ("bandwidth=much", "bandwidth"),
        ] {
            let e = parse(text).expect_err(text);
            assert!(e.is(Kind::Invalid) && e.message().contains(names), "{text}: {e}");
        }
    }

    #[test]
    fn empty_paths_are_rejected() {
        for name in PATHS {
            let e = parse(&format!("{name}=")).expect_err(name);
            assert!(e.message().contains(&format!("`{name}`: needs a value")), "{e}");
        }
    }

    #[test]
    fn the_last_of_ro_and_rw_wins() {
        let read_write = |text| parse(text).expect(text).read_write;
        assert_eq!((read_write("uid=1"), read_write("rw"), read_write("rw,ro")), (false, true, false));
    }

    #[test]
    fn every_option_of_the_table_has_an_arm() {
        for o in OPTIONS.iter().filter(|o| !o.value.is_empty()) {
            // The result does not matter. A missing match arm would panic.
            let _ = parse(&format!("{}=x", o.name));
        }
    }

    #[test]
    fn paths_do_not_depend_on_the_working_directory() {
        let texts = ["rw,data_dir=d/1,secret=dir:keys".to_string(), "cache_dir=/c,endpoint=http://h:1".to_string()];
        let here = std::env::current_dir().expect("directory");
        let [data, keys] = ["d/1", "keys"].map(|path| here.join(path).display().to_string());
        let expected = [
            "rw".to_string(),
            format!("data_dir={data}"),
            format!("secret=dir:{keys}"),
            "cache_dir=/c".into(),
            "endpoint=http://h:1".into(),
        ];
        assert_eq!(with_absolute_paths(&texts).expect("absolute"), expected);
    }

    #[test]
    fn a_passwd_file_must_be_private() {
        use std::os::unix::fs::PermissionsExt;
        let f = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(f.path(), ":id:sec:tok\n").expect("write");
        let path = f.path().to_str().expect("utf8");
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644)).expect("chmod");
        assert!(PasswdFile::open(path).is_err_and(|e| e.message().contains("chmod 600")));
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).expect("chmod");
        let k = PasswdFile::open(path).and_then(|file| file.key_for("b")).expect("keys");
        assert_eq!((k.id.as_str(), k.secret.expose(), k.token.expose()), ("id", "sec", "tok"));
    }
}
