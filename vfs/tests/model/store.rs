//! The origin in memory, and a mount process's slow connection to it.

use crate::chance::{event, one_of};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::{Backend, ByteStream, Capabilities, FsStats, ListPage};
use efc_common::id::SourceId;
use efc_common::node::{Attr, Entry, FileKind, Node, Time};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

/// The key of the mounted directory.
pub(crate) const TOP: &str = "m/";
const PAGE_ENTRIES: usize = 3;

pub(crate) struct StoredFile {
    pub(crate) data: Bytes,
    pub(crate) metadata: Metadata,
    pub(crate) changed: Time,
    /// When its data has last changed.
    written: Time,
}

/// A bucket or a NAS. The key of a directory ends with a slash. A locator is the key in a bucket.
/// On a NAS it is the number, which is also followed by a slash for a directory.
#[derive(Default)]
pub(crate) struct Store {
    pub(crate) is_nas: bool,
    /// Whether a NAS drops a file with its last name, as an NFSv3 server does.
    pub(crate) drops_removed: bool,
    pub(crate) keys: BTreeMap<Bytes, usize>,
    /// All files that have ever existed.
    pub(crate) files: Vec<StoredFile>,
    /// Each key that has got a new file, with that file's number.
    pub(crate) published: Vec<(Bytes, usize)>,
    /// Whether all requests fail.
    pub(crate) is_down: bool,
    /// The mounts whose writes to a NAS take effect, but get no reply for now.
    pub(crate) stalled: Vec<usize>,
}

pub(crate) fn missing() -> Error {
    Error::new(Kind::NotFound, "no such name")
}

pub(crate) fn key_in(dir: &[u8], name: &[u8]) -> Bytes {
    [dir, name].concat().into()
}

pub(crate) fn part_of(data: &Bytes, range: Range<u64>) -> Bytes {
    data.slice(data.len().min(range.start as usize)..data.len().min(range.end as usize))
}

impl Store {
    /// Makes `key` name a new file.
    pub(crate) fn put(&mut self, key: &Bytes, data: Bytes, metadata: Metadata) -> Result<Node> {
        self.keys.insert(key.clone(), self.files.len());
        self.published.push((key.clone(), self.files.len()));
        self.files.push(StoredFile { data, metadata, changed: Time::now(), written: Time::now() });
        self.node(key)
    }

    /// Changes a file in place.
    pub(crate) fn change(&mut self, number: usize, change: impl FnOnce(&mut StoredFile)) -> Node {
        let file = &mut self.files[number];
        let before = file.data.clone();
        change(file);
        file.changed = Time::now();
        if file.data != before {
            file.written = file.changed;
        }
        self.nas_node(number)
    }

    pub(crate) fn file(&self, key: &[u8]) -> Result<&StoredFile> {
        Ok(&self.files[*self.keys.get(key).ok_or_else(missing)?])
    }

    /// Returns the node at `key`. That of an object lacks its metadata, and its version depends
    /// only on its content.
    pub(crate) fn node(&self, key: &Bytes) -> Result<Node> {
        if key.ends_with(b"/") {
            let exists = self.keys.keys().any(|other| other.starts_with(key));
            let number = self.keys.get(key).filter(|_| self.is_nas);
            let locator = number.map_or(key.clone(), |number| format!("{number}/").into());
            let attr = Attr { fileid: number.map_or(0, |number| *number as u64), ..Attr::prefix(Time::default()) };
            let node = Node { locator, version: Bytes::new(), attr };
            return exists.then_some(node).ok_or_else(missing);
        }
        let file = self.file(key)?;
        if self.is_nas {
            return Ok(self.nas_node(self.keys[key]));
        }
        let attr = Attr::object(file.data.len() as u64, Time { nanos: 0, ..file.changed });
        let version = format!("etag:{:016x}", xxhash_rust::xxh3::xxh3_64(&file.data)).into();
        Ok(Node { locator: key.clone(), version, attr })
    }

    pub(crate) fn nas_node(&self, number: usize) -> Node {
        let StoredFile { data, metadata, changed, written } = &self.files[number];
        let is_link = metadata.mode.is_some_and(|mode| mode & libc::S_IFMT == libc::S_IFLNK);
        let attr = Attr {
            kind: if is_link { FileKind::Symlink } else { FileKind::File },
            mode: metadata.mode.map(|mode| mode & 0o7777),
            fileid: number as u64,
            nlink: self.keys.values().filter(|other| **other == number).count() as u32,
            ctime: *changed,
            ..Attr::object(data.len() as u64, *written)
        };
        let version = format!("{number}:{}.{}", changed.secs, changed.nanos).into();
        Node { locator: number.to_string().into(), version, attr }
    }

    /// Returns whether a NAS has had a file with this content, and has dropped it.
    pub(crate) fn has_dropped(&self, data: &Bytes) -> bool {
        let number = self.files.iter().position(|file| self.is_nas && file.data == data);
        number.is_some_and(|number| self.nas_node(number).attr.nlink == 0)
    }

    /// Returns a file that has lost its last name, if the server happens to still have it open.
    fn lingering(&self, locator: &Bytes) -> Option<Node> {
        let number = String::from_utf8_lossy(locator).parse().ok()?;
        (self.drops_removed && rand::random()).then(|| self.nas_node(number))
    }

    /// Returns the key of the node at `locator`, or of a name that follows a directory's locator.
    pub(crate) fn key(&self, locator: &Bytes) -> Result<Bytes> {
        let text = String::from_utf8_lossy(locator);
        let (first, name) = text.split_once('/').unwrap_or((&text, ""));
        let Ok(number) = first.parse::<usize>() else { return Ok(locator.clone()) };
        let found = self.keys.iter().find(|(_, other)| **other == number);
        found
            .map(|(key, _)| key_in(key, name.as_bytes()))
            .ok_or_else(|| Error::new(Kind::Stale, "the file was removed"))
    }

    fn entries(&self, dir: &Bytes) -> BTreeMap<Bytes, Node> {
        let below = self.keys.keys().filter_map(|key| key.strip_prefix(&dir[..]));
        let names = below.filter_map(|rest| rest.split_inclusive(|byte| *byte == b'/').next());
        let entry = |name: &[u8]| {
            let mut node = self.node(&key_in(dir, name)).expect("a listed key");
            node.attr.partial = !self.is_nas;
            (Bytes::copy_from_slice(name.strip_suffix(b"/").unwrap_or(name)), node)
        };
        names.map(entry).collect()
    }
}

/// One mount process's connection to the origin.
#[derive(Clone)]
pub(crate) struct StoreLink {
    pub(crate) mount: usize,
    pub(crate) store: Arc<Mutex<Store>>,
    /// The tasks of the process, which stop when it dies.
    pub(crate) process: TaskGroup,
    /// Whether replies may be held back.
    pub(crate) is_erratic: Arc<AtomicBool>,
    /// Whether a change may be the repetition of one that has taken effect.
    pub(crate) is_in_doubt: bool,
}

impl StoreLink {
    /// Sends a request, which takes effect even if its sender is gone by then. It arrives within
    /// the time that a successor allows for that, but its reply can take seconds.
    pub(crate) async fn request<T: Send + 'static>(
        &self,
        (verb, key): (&'static str, &Bytes),
        effect: impl FnOnce(&mut Store, &Bytes) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if self.process.is_stopped() {
            return std::future::pending().await;
        }
        let is_held = self.is_erratic.load(Relaxed) && rand::random_bool(0.15);
        let there = rand::random_range(1..20);
        let back = rand::random_range(1..if is_held { one_of(&[100, 400, 1500]) } else { 5 });
        let (mount, store, key) = (self.mount, self.store.clone(), key.clone());
        let request = async move {
            sleep(Duration::from_millis(there)).await;
            let is_down = store.lock().is_down;
            let reply = if is_down {
                Err(Error::new(Kind::Unavailable, "the store is down"))
            } else {
                effect(&mut store.lock(), &key)
            };
            let (outcome, held) =
                (reply.as_ref().map(drop).map_err(Error::kind), if is_held { "holds back" } else { "" });
            event!("    origin: {verb} {key:?} from m{mount}, sent {there} ms ago: {outcome:?}; {held} {back} ms");
            sleep(Duration::from_millis(back)).await;
            reply
        };
        let Ok(reply) = tokio::spawn(request).await else { return std::future::pending().await };
        if self.process.is_stopped() { std::future::pending().await } else { reply }
    }
}

#[async_trait]
impl Backend for StoreLink {
    fn source_id(&self) -> SourceId {
        SourceId::of(&[b"model"])
    }

    fn capabilities(&self) -> Capabilities {
        let is_bucket = !self.store.lock().is_nas;
        let (shared_listing, path_locators, posix_attr) = (is_bucket, is_bucket, !is_bucket);
        Capabilities { shared_listing, path_locators, posix_attr, ..Capabilities::default() }
    }

    async fn root(&self) -> Result<Node> {
        self.getattr(&TOP.into()).await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let (dir, name) = (dir.clone(), Bytes::copy_from_slice(name));
        self.request(("lookup", &key_in(&dir, &name)), move |s, _| {
            s.entries(&s.key(&dir)?).remove(&name).ok_or_else(missing)
        })
        .await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        let getattr = |s: &mut Store, locator: &Bytes| {
            let node = s.key(locator).and_then(|key| s.node(&key)).or_else(|e| s.lingering(locator).ok_or(e))?;
            Ok(s.file(locator).map_or(node.clone(), |object| object.metadata.apply(node)))
        };
        self.request(("getattr", locator), getattr).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let list = move |s: &mut Store, dir: &Bytes| {
            let dir = &s.key(dir)?;
            s.node(dir)?;
            let mut rest = s.entries(dir).into_iter().filter(|(name, _)| Some(name) > from.as_ref());
            let entries = Vec::from_iter(rest.by_ref().take(PAGE_ENTRIES).map(|(name, node)| Entry { name, node }));
            let next = rest.next().and(entries.last()).map(|last| last.name.clone());
            Ok(ListPage { entries, next, ..ListPage::default() })
        };
        self.request(("list", dir), list).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        let version = version.clone();
        let read = move |s: &mut Store, locator: &Bytes| {
            let key = s.key(locator)?;
            match s.node(&key) {
                Ok(node) if node.version == version => Ok(part_of(&s.file(&key)?.data, range)),
                _ => Err(Error::new(Kind::Stale, "the file has changed")),
            }
        };
        Ok(futures::stream::iter([Ok(self.request(("read", locator), read).await?)]).boxed())
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.request(("readlink", locator), |s, locator| Ok(s.file(&s.key(locator)?)?.data.clone())).await
    }

    async fn xattrs(&self, _: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        unreachable!()
    }

    async fn statfs(&self) -> Result<FsStats> {
        unreachable!()
    }
}
