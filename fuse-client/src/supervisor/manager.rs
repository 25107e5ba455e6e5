//! A supervisor's client for its service manager, which is systemd or `efc supervisor`
//! ([`super::node`]).
//!
//! The supervisor keeps the descriptors and texts ([`Item`]s) that a new mount process needs to
//! take over a mount. The manager stores a copy of each. A new supervisor can therefore resume the
//! mount even if both the supervisor and the mount process die.
//!
//! Items are stored through sd_notify(3) with `FDSTORE=1` and returned through sd_listen_fds(3).
//! Text items are wrapped in a memfd. Each descriptor is named `efc-COUNT-ITEM`. A new value is
//! stored before the old one is removed, so if an item appears twice, the higher COUNT wins.

use super::KeptItems;
use super::channel::{FailoverHistory, Item};
use efc_common::{Error, Kind, Result};
use efc_vfs::SourceItem;
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use tracing::{debug, warn};

/// The environment variable with the address of the manager's socket.
pub(super) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// The environment variable with the number of returned descriptors, which start at [`FIRST_FD`].
pub(super) const LISTEN_FDS: &str = "LISTEN_FDS";
/// The environment variable with the names of those descriptors, separated by colons.
pub(super) const LISTEN_FDNAMES: &str = "LISTEN_FDNAMES";
const LISTEN_PID: &str = "LISTEN_PID";
/// The environment variable with the capacity of the descriptor store. systemd sets it since
/// version 254.
pub(super) const FDSTORE: &str = "FDSTORE";
/// The variables that a manager sets for its own service. Unrelated children must not inherit them.
pub const MANAGER_ENV_VARS: [&str; 5] = [NOTIFY_SOCKET, LISTEN_FDS, LISTEN_FDNAMES, LISTEN_PID, FDSTORE];
/// The first descriptor that a manager passes to its service.
pub(super) const FIRST_FD: RawFd = 3;
/// The key that reports the pid of the mount process. It is an EFC extension that systemd ignores.
pub(super) const SERVER: &str = "X_EFC_SERVER";
/// The key that reports the [`efc_common::error::Gist`] of an error, as JSON. systemd ignores it.
pub(super) const GIST: &str = "X_EFC_GIST";
/// The maximum length of a text item. Valid items are shorter, because each arrived in one message.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// The supervisor's own state, which it saves with the manager.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SupervisorState {
    /// The program that serves the mount. `None` means the program that the manager starts.
    pub(super) program: Option<String>,
    /// Options that were set after mounting and override the original ones.
    pub(super) options: Vec<String>,
    pub(super) past: FailoverHistory,
}

struct Stored {
    name: String,
    /// The file's device and inode number. The manager ignores a file that it already has. Storing
    /// the same file under a new name and then removing the old name would therefore lose it.
    file: (u64, u64),
}

/// A connection to the service manager.
#[derive(Default)]
pub(super) struct Manager {
    /// `None` if no manager started this process. Nothing is sent or stored then.
    socket: Option<(UnixDatagram, UnixAddr)>,
    /// Whether the manager advertises a descriptor store through [`FDSTORE`]. If not, the manager
    /// receives only status updates, even if it has a store. A mount process whose supervisor dies
    /// checks the same variable to decide whether the manager will restart the mount.
    stores: bool,
    stored: BTreeMap<Item, Stored>,
    count: u64,
}

fn address() -> Option<UnixAddr> {
    let path = std::env::var_os(NOTIFY_SOCKET)?;
    let address = match path.as_encoded_bytes() {
        [b'@', name @ ..] => UnixAddr::new_abstract(name),
        _ => UnixAddr::new(Path::new(&path)),
    };
    address.inspect_err(|e| warn!(error = %e, "{NOTIFY_SOCKET} is not a valid address")).ok()
}

/// Takes the named descriptors that the manager passed to this process.
fn take_passed_fds() -> Vec<(String, OwnedFd)> {
    let var = |name| std::env::var(name).ok();
    // A manager may omit LISTEN_PID if it knows that no other process inherits the variables.
    let is_ours = var(LISTEN_PID).is_none_or(|pid| pid == std::process::id().to_string());
    let count = if is_ours { var(LISTEN_FDS).and_then(|n| n.parse::<RawFd>().ok()).unwrap_or(0) } else { 0 };
    let names = var(LISTEN_FDNAMES).unwrap_or_default();
    let numbers = FIRST_FD..FIRST_FD.saturating_add(count);
    let named = numbers.zip(names.split(':')).filter(|(_, name)| name.starts_with("efc-"));
    // SAFETY: The manager opened these descriptors for this process only. They are taken once,
    // before any threads exist.
    named.map(|(fd, name)| (name.to_string(), unsafe { OwnedFd::from_raw_fd(fd) })).collect()
}

/// Returns whether the manager passed this process the connection of an existing mount.
pub fn has_inherited_mount() -> bool {
    let names = std::env::var(LISTEN_FDNAMES).unwrap_or_default();
    names.split(':').any(|n| item_of(n).is_some_and(|(_, item)| item == Item::Connection))
}

/// Returns whether a running manager will restart this mount after its processes die.
pub(super) fn will_restart() -> bool {
    let connect = || -> Option<()> {
        let socket = UnixDatagram::unbound().ok()?;
        nix::sys::socket::connect(socket.as_raw_fd(), &address()?).ok()
    };
    stores() && connect().is_some()
}

fn stores() -> bool {
    std::env::var(FDSTORE).is_ok_and(|n| n != "0")
}

fn name_of(count: u64, item: Item) -> String {
    let item = match item {
        Item::Connection => "connection".into(),
        Item::Init => "init".into(),
        Item::Duplicates => "outcomes".into(),
        Item::Sources => "sources".into(),
        Item::Of(source, part) => match part {
            SourceItem::Nodes => format!("nodes-{source}"),
            SourceItem::Session => format!("session-{source}"),
            SourceItem::File(node) => format!("file-{source}-{node}"),
            SourceItem::Staging => format!("staging-{source}"),
            SourceItem::Staged(number) => format!("staged-{source}-{number}"),
            SourceItem::Volumes => format!("volumes-{source}"),
        },
        Item::Lifeline => "lifeline".into(),
        Item::DataDir => "data_dir".into(),
        Item::Cluster => "cluster".into(),
        Item::Memory => "memory".into(),
    };
    format!("efc-{count}-{item}")
}

pub(super) fn item_of(name: &str) -> Option<(u64, Item)> {
    let (count, item) = name.strip_prefix("efc-")?.split_once('-')?;
    let item = match item.split_once('-') {
        Some((part, of)) => {
            let (source, number) = of.split_once('-').map_or((of, None), |(source, number)| (source, Some(number)));
            let part = match (part, number) {
                ("nodes", None) => SourceItem::Nodes,
                ("session", None) => SourceItem::Session,
                ("file", Some(node)) => SourceItem::File(node.parse().ok()?),
                ("staging", None) => SourceItem::Staging,
                ("staged", Some(number)) => SourceItem::Staged(number.parse().ok()?),
                ("volumes", None) => SourceItem::Volumes,
                _ => return None,
            };
            Item::Of(source.parse().ok()?, part)
        }
        None => match item {
            "connection" => Item::Connection,
            "init" => Item::Init,
            "outcomes" => Item::Duplicates,
            "sources" => Item::Sources,
            "lifeline" => Item::Lifeline,
            "data_dir" => Item::DataDir,
            "cluster" => Item::Cluster,
            "memory" => Item::Memory,
            _ => return None,
        },
    };
    Some((count.parse().ok()?, item))
}

fn is_text(item: Item) -> bool {
    matches!(item, Item::Init | Item::Sources | Item::Of(_, SourceItem::Session) | Item::Cluster | Item::Memory)
}

/// Creates a memfd that contains `text`.
pub(super) fn in_memory(text: &str) -> Result<OwnedFd> {
    let fd = memfd_create("efc-kept", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
    let file = File::from(fd);
    file.write_all_at(text.as_bytes(), 0)?;
    Ok(file.into())
}

fn text_of(fd: OwnedFd) -> Result<String> {
    let file = File::from(fd);
    let length = file.metadata()?.len();
    if length > TEXT_BYTES_MAX {
        return Err(Error::new(Kind::Corrupt, "a text stored by the service manager is too long"));
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0)?;
    String::from_utf8(bytes)
        .map_err(|e| Error::new(Kind::Corrupt, "a text stored by the service manager is not valid UTF-8").caused_by(e))
}

fn file_of(fd: BorrowedFd<'_>) -> Result<(u64, u64)> {
    let meta = File::from(fd.try_clone_to_owned()?).metadata()?;
    Ok((meta.dev(), meta.ino()))
}

impl Manager {
    /// Returns the manager that started this process, if any, and the items that it stored. Call
    /// this only once, before any threads exist.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if a stored item is invalid.
    pub(super) fn of_this_process() -> Result<(Manager, KeptItems)> {
        let Some(address) = address() else { return Ok(Default::default()) };
        let socket = Some((UnixDatagram::unbound()?, address));
        let mut manager = Manager { socket, stores: stores(), ..Manager::default() };
        let mut newest: BTreeMap<Item, (u64, String, OwnedFd)> = BTreeMap::new();
        for (name, fd) in take_passed_fds() {
            rustix::io::fcntl_setfd(&fd, rustix::io::FdFlags::CLOEXEC).map_err(std::io::Error::from)?;
            let Some((count, item)) = item_of(&name) else { continue };
            manager.count = manager.count.max(count);
            let old = match newest.get(&item) {
                Some((other, ..)) if *other > count => Some(name),
                _ => newest.insert(item, (count, name, fd)).map(|(_, name, _)| name),
            };
            if let Some(old) = old {
                manager.remove(&old);
            }
        }
        let mut kept = KeptItems::new();
        for (item, (_, name, fd)) in newest {
            manager.stored.insert(item, Stored { name, file: file_of(fd.as_fd())? });
            let entry = if is_text(item) { (text_of(fd)?, None) } else { (String::new(), Some(fd)) };
            kept.insert(item, entry);
        }
        Ok((manager, kept))
    }

    /// Stores an item with the manager, replacing its previous value.
    pub(super) fn keep(&mut self, item: Item, text: &str, fd: Option<BorrowedFd<'_>>) {
        if self.stores
            && let Err(e) = self.store(item, text, fd)
        {
            warn!(error = %e, ?item, "cannot store an item with the service manager; it will be lost if both \
                processes of the mount die");
        }
    }

    fn store(&mut self, item: Item, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        let made = if fd.is_none() { Some(in_memory(text)?) } else { None };
        let Some(fd) = fd.or(made.as_ref().map(AsFd::as_fd)) else { return Ok(()) };
        let file = file_of(fd)?;
        if self.stored.get(&item).is_some_and(|s| s.file == file) {
            return Ok(());
        }
        self.count += 1;
        let name = name_of(self.count, item);
        self.notify(&format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}"), Some(fd));
        if let Some(old) = self.stored.insert(item, Stored { name, file }) {
            self.remove(&old.name);
        }
        Ok(())
    }

    /// Removes an item from the manager's store.
    pub(super) fn drop_item(&mut self, item: Item) {
        if let Some(old) = self.stored.remove(&item) {
            self.remove(&old.name);
        }
    }

    fn remove(&self, name: &str) {
        self.notify(&format!("FDSTOREREMOVE=1\nFDNAME={name}"), None);
    }

    /// Reports that the mount is ready.
    pub(super) fn ready(&self) {
        self.notify("READY=1\nSTATUS=serves", None);
    }

    /// Reports the pid of the mount process.
    pub(super) fn served_by(&self, pid: u32) {
        self.notify(&format!("{SERVER}={pid}"), None);
    }

    /// Reports the error with which the mount failed.
    pub(super) fn failed(&self, e: &Error) {
        let status = e.to_string().replace('\n', " ");
        let gist = serde_json::json!(e.gist());
        self.notify(&format!("STATUS={status}\n{GIST}={gist}"), None);
    }

    fn notify(&self, text: &str, fd: Option<BorrowedFd<'_>>) {
        let Some((socket, address)) = &self.socket else { return };
        let raw: Vec<RawFd> = fd.iter().map(AsRawFd::as_raw_fd).collect();
        let control: &[ControlMessage<'_>] = if raw.is_empty() { &[] } else { &[ControlMessage::ScmRights(&raw)] };
        let parts = [IoSlice::new(text.as_bytes())];
        if let Err(e) = sendmsg(socket.as_raw_fd(), &parts, control, MsgFlags::MSG_NOSIGNAL, Some(address)) {
            debug!(error = %e, text, "cannot notify the service manager");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_round_trip_through_their_names() {
        for item in [
            Item::Connection,
            Item::Init,
            Item::Duplicates,
            Item::Sources,
            Item::Of(0, SourceItem::Nodes),
            Item::Of(1, SourceItem::Session),
            Item::Of(2, SourceItem::File(7)),
            Item::Of(3, SourceItem::Staging),
            Item::Of(4, SourceItem::Volumes),
            Item::Of(5, SourceItem::Staged(8)),
            Item::Lifeline,
            Item::DataDir,
            Item::Cluster,
            Item::Memory,
        ] {
            let name = name_of(3, item);
            // These are systemd's rules for descriptor names.
            assert!(name.len() < 256 && name.bytes().all(|b| b.is_ascii_graphic() && b != b':'), "{name}");
            assert_eq!(item_of(&name), Some((3, item)));
        }
        for name in
            ["efc-3", "efc-x-init", "efc-3-other", "efc-3-file-1", "efc-3-nodes-1-2", "efc-3-other-3", "stored", ""]
        {
            assert_eq!(item_of(name), None, "{name}");
        }
    }

    #[test]
    fn text_is_kept_in_memory() {
        assert_eq!(text_of(in_memory("kept").expect("memfd")).expect("read"), "kept");
        let fd = in_memory("").expect("memfd");
        rustix::fs::ftruncate(&fd, TEXT_BYTES_MAX + 1).expect("grow the memfd");
        assert!(text_of(fd).is_err_and(|e| e.is(Kind::Corrupt)));
    }
}
