//! Keeps the access keys of this node's volumes in files, which their mounts reread.
//!
//! Kubelet publishes every volume again about once a minute, with its current Secret and tokens.
//! The driver then replaces the key in the file.
//!
//! ```text
//! /run/efc/keys/volume-HASH        the key with which a volume was staged
//! /run/efc/keys/SCOPE-TIME/key     the `passwd_file` of one mount
//! /run/efc/keys/SCOPE-TIME/pod-*   for each pod's volume that uses it, the last key from kubelet
//! /run/efc/keys/SCOPE-TIME/due     when to renew the keys of a role, in Unix seconds
//! ```
//! The file's path is a mount option, so volumes share a mount only if they share the file. Whoever
//! can change one volume's key changes it for them all. They must therefore have the same SCOPE: a
//! hash of the namespace, the source, the options, and for a role the service account. A new volume
//! must also prove its access, with the file's current key or with a token that opens the role.
//!
//! Only root can read the files, and they never reach a disk because `/run` is a tmpfs.

use crate::identity::CloudRole;
use crate::pod::Pod;
use crate::volume::{VolumeSpec, with_key};
use efc_backend::object::{AssumedRole, options_from_env};
use efc_common::error::Context;
use efc_common::id::{ContentId, hex};
use efc_common::{Error, Kind, Result};
use efc_fuse::dirs::{create_private, run_dir};
use efc_source::options::{MountOptions, all_but, split};
use efc_source::resolve::resolve_single;
use fs_err as fs;
use parking_lot::Mutex;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;
use tracing::info;

const KEY: &str = "key";
const DUE: &str = "due";
const USER: &str = "pod-";
/// How long a key outlives its last volume. The mount may still be uploading.
const LINGER: Duration = Duration::from_secs(3600);
/// How long the store may take to judge a new key.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Held while a directory is chosen, removed or given a key.
static DIRECTORIES: Mutex<()> = Mutex::new(());

/// What opens a volume's store.
pub(crate) enum Credential {
    /// An access key in the `passwd_file` format.
    Key(String),
    /// A role that the pod's service account may assume.
    Role(CloudRole),
}

impl Credential {
    /// Returns what opens the volume's store: its role, the key from its Secret, or the key in its
    /// attributes. Returns `None` if the source takes no key or `passwd_file` is set.
    pub(crate) fn of(volume: &VolumeSpec, from_secret: Option<String>) -> Option<Credential> {
        if !volume.takes_key() || split(&volume.options).iter().any(|(name, _)| name == "passwd_file") {
            return None;
        }
        volume.role.clone().map(Credential::Role).or(from_secret.or(volume.key.clone()).map(Credential::Key))
    }

    /// Returns the `passwd_file` for the new volume at `target`. Blocks.
    ///
    /// # Errors
    /// Fails if the pod may not assume the role, or if a file cannot be written.
    pub(crate) fn install(&self, volume: &VolumeSpec, pod: Pod<'_>, target: &Path) -> Result<PathBuf> {
        let (identity, key, due) = match self {
            Credential::Key(key) => (String::new(), key.clone(), None),
            Credential::Role(role) => {
                let (key, due) = assume(role, pod)?;
                (format!("{} {role:?}", pod.account()), key, Some(due))
            }
        };
        let options = all_but(&volume.options, "subpath").join(",");
        let scope = hash(&[pod.namespace(), &identity, &volume.source, &options].map(str::as_bytes));
        release(target);
        let _alone = DIRECTORIES.lock();
        let fits = |dir: &PathBuf| due.is_some() || read(&dir.join(KEY)).as_ref() == Some(&key);
        let dir = match entries(&top(), &scope).find(fits) {
            Some(dir) => dir,
            None => top().join(format!("{scope}-{:x}", since_epoch(SystemTime::now()).as_nanos())),
        };
        write(&dir.join(KEY), &key)?;
        if let Some(due) = &due {
            write(&dir.join(DUE), due)?;
        }
        write(&dir.join(user(target)), &key)?;
        Ok(dir.join(KEY))
    }

    /// Gives the mount of the running volume at `target` a newer key, if there is one. Blocks.
    ///
    /// # Errors
    /// Fails if the store or the token service refuses. The mount then keeps its key.
    pub(crate) fn renew(&self, volume: &VolumeSpec, pod: Pod<'_>, target: &Path) -> Result<()> {
        let Some(dir) = entries(&top(), "").find(|dir| dir.join(user(target)).exists()) else { return Ok(()) };
        let file = dir.join(KEY);
        let own = dir.join(user(target));
        match self {
            Credential::Role(role) => {
                let due = read(&dir.join(DUE)).and_then(|text| text.parse().ok());
                if due.is_none_or(|due: u64| due <= since_epoch(SystemTime::now()).as_secs()) {
                    let (key, due) = assume(role, pod)?;
                    let _alone = DIRECTORIES.lock();
                    write(&file, &key)?;
                    write(&dir.join(DUE), &due)?;
                }
            }
            Credential::Key(key) => {
                // Two Secrets may once have had the same key. The mount follows the one that
                // changed last, for as long as a volume has it.
                let current = read(&file).unwrap_or_default();
                let is_changed = read(&own).as_ref() != Some(key);
                let is_wanted = || entries(&dir, USER).any(|user| read(&user).as_ref() == Some(&current));
                if *key != current && (is_changed || !is_wanted()) {
                    Handle::current().block_on(check_successor(volume, &current, key))?;
                    let _alone = DIRECTORIES.lock();
                    write(&file, key)?;
                    info!(source = volume.source, target = %target.display(), "the mount has a new access key");
                }
                if is_changed {
                    write(&own, key)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the role's keys in the `passwd_file` format, and when to renew them. That is after half
/// of their life, so that they survive an outage of kubelet, the driver or the token service.
fn assume(role: &CloudRole, pod: Pod<'_>) -> Result<(String, String)> {
    let AssumedRole { keys, expires } = Handle::current().block_on(role.assume(pod))?;
    let due = (since_epoch(SystemTime::now()) + since_epoch(expires)) / 2;
    Ok((efc_common::passwd::line_for(&keys.id, keys.secret.expose(), keys.token.expose()), due.as_secs().to_string()))
}

/// Fails if the store refuses the `new` key and still accepts the `old` one. A mistake in a Secret
/// must not stop pods that work.
async fn check_successor(volume: &VolumeSpec, old: &str, new: &str) -> Result<()> {
    let open = async |key| {
        let mut options = MountOptions::parse(&volume.options, (0, 0))?;
        options.source.extend(options_from_env(&volume.source, &options.source)?);
        let (spec, keys) = with_key(resolve_single(&volume.source, &options).await?, Some(key));
        efc_backend::connect(&spec, keys.as_ref()).await?.root().await.map(drop)
    };
    match tokio::time::timeout(TRIAL_TIMEOUT, async { tokio::join!(open(old), open(new)) }).await {
        Ok((Ok(()), Err(e))) if e.is(Kind::PermissionDenied) => Err(e).context("the store refuses the Secret's key"),
        _ => Ok(()),
    }
}

/// Records that the volume at `target` is gone, and removes the keys that nobody needs any more.
pub(crate) fn release(target: &Path) {
    let _alone = DIRECTORIES.lock();
    for dir in entries(&top(), "").filter(|path| path.is_dir()) {
        // Errors are ignored, because most directories lack the file and leftovers are harmless.
        let _ = fs::remove_file(dir.join(user(target)));
        let changed = fs::metadata(&dir).and_then(|meta| meta.modified());
        if changed.is_ok_and(|at| at + LINGER < SystemTime::now()) && entries(&dir, USER).next().is_none() {
            let _ = fs::remove_dir_all(dir);
        }
    }
}

/// Saves a volume's key until [`forget_staged`] is called. Kubelet sends this key only once.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn save_staged(volume: &str, key: &str) -> Result<()> {
    write(&staged_path(volume), key)
}

/// Returns the key with which a volume was staged, if any.
pub(crate) fn staged(volume: &str) -> Option<String> {
    read(&staged_path(volume))
}

/// Deletes the saved key of a volume that this node no longer uses.
pub(crate) fn forget_staged(volume: &str) {
    // Most volumes have no saved key.
    let _ = fs::remove_file(staged_path(volume));
}

fn top() -> PathBuf {
    run_dir().join("keys")
}

fn staged_path(volume: &str) -> PathBuf {
    top().join(format!("volume-{}", hash(&[volume.as_bytes()])))
}

fn user(target: &Path) -> String {
    format!("{USER}{}", hash(&[target.as_os_str().as_bytes()]))
}

fn hash(parts: &[&[u8]]) -> String {
    hex(&ContentId::of(parts).0[..16])
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the paths in `dir` whose names start with `prefix`.
fn entries<'a>(dir: &Path, prefix: &'a str) -> impl Iterator<Item = PathBuf> + use<'a> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    all.filter(move |entry| entry.file_name().as_bytes().starts_with(prefix.as_bytes())).map(|entry| entry.path())
}

fn read(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

/// Replaces a file atomically, because a mount may be reading it.
fn write(path: &Path, text: &str) -> Result<()> {
    let replace = || {
        create_private(&top())?;
        path.parent().map(fs::create_dir_all).transpose()?;
        let mut fresh = tempfile::NamedTempFile::new_in(top())?;
        fresh.write_all(text.as_bytes())?;
        fresh.persist(path).map_err(|e| e.error)
    };
    replace().map(drop).map_err(|e| Error::from(e).with("path", path.display()))
}
