//! Changes to the origin if it is a NAS.

use crate::store::{Store, StoreLink, StoredFile, key_in, missing, part_of};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::tree::{Allocate, Change, DynTree, NewKind, NewNode, OpenFile, RenameMode, Tree};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use std::ops::Range;
use std::sync::Arc;

fn apply(change: Change, file: &mut StoredFile) {
    file.metadata.mode = change.mode.or(file.metadata.mode);
    let mut data = file.data.to_vec();
    data.resize(change.size.map_or(data.len(), |size| size as usize), 0);
    file.data = data.into();
}

#[async_trait]
impl Tree for StoreLink {
    fn keeps_removed(&self) -> bool {
        !self.store.lock().drops_removed
    }

    fn in_doubt(&self) -> Option<DynTree> {
        Some(Arc::new(StoreLink { is_in_doubt: true, ..self.clone() }))
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        let (end, type_bits, data) = match &new.kind {
            NewKind::Directory => ("/", 0, Bytes::new()),
            NewKind::Symlink(target) => ("", libc::S_IFLNK, target.clone()),
            _ => ("", 0, Bytes::new()),
        };
        let metadata = Metadata { mode: Some(type_bits | new.mode), ..Metadata::default() };
        let is_in_doubt = self.is_in_doubt;
        let create = move |s: &mut Store, key: &Bytes| match s.node(key).or_else(|_| s.node(&key_in(key, b"/"))) {
            Ok(node) if is_in_doubt => Ok(node),
            Ok(_) => Err(Error::new(Kind::AlreadyExists, "the name exists")),
            Err(_) => s.put(&key_in(key, end.as_bytes()), data, metadata),
        };
        self.request(("create", &key_in(dir, name)), move |s, key| create(s, &s.key(key)?)).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], is_dir: bool) -> Result<()> {
        let (key, is_in_doubt) = (key_in(&key_in(dir, name), if is_dir { b"/" } else { b"" }), self.is_in_doubt);
        let remove = move |s: &mut Store, key: &Bytes| {
            let key = &s.key(key)?;
            if is_dir && s.keys.keys().any(|other| other != key && other.starts_with(key)) {
                return Err(Error::new(Kind::NotEmpty, "the directory has entries"));
            }
            (s.keys.remove(key).is_some() || is_in_doubt).then_some(()).ok_or_else(missing)
        };
        self.request(("remove", &key), remove).await
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), _: RenameMode) -> Result<Node> {
        let (from, is_in_doubt) = (key_in(from.0, from.1), self.is_in_doubt);
        let rename = move |s: &mut Store, key: &Bytes| {
            let (from, key) = (s.key(&from)?, &s.key(key)?);
            let (old_dir, new_dir) = (key_in(&from, b"/"), key_in(key, b"/"));
            for (old, number) in s.keys.clone() {
                let Some(rest) = old.strip_prefix(&old_dir[..]) else { continue };
                s.keys.remove(&old);
                s.keys.insert(key_in(&new_dir, rest), number);
            }
            let Some(number) = s.keys.remove(&from) else {
                return s.node(&new_dir).or_else(|e| if is_in_doubt { s.node(key) } else { Err(e) });
            };
            s.keys.insert(key.clone(), number);
            Ok(s.change(number, |_| {}))
        };
        self.request(("rename to", &key_in(to.0, to.1)), rename).await
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        let change = *change;
        let set = move |s: &mut Store, locator: &Bytes| Ok(s.change(s.keys[&s.key(locator)?], |f| apply(change, f)));
        self.request(("set attributes", locator), set).await
    }

    async fn open(&self, locator: &Bytes, _: bool) -> Result<Arc<dyn OpenFile>> {
        let number = String::from_utf8_lossy(locator).parse().expect("the locator of a file");
        Ok(Arc::new(NasFile { link: self.clone(), number }))
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let file = file.clone();
        let link = move |s: &mut Store, key: &Bytes| {
            let (number, key) = (s.keys[&s.key(&file)?], s.key(key)?);
            s.keys.insert(key, number);
            Ok(s.change(number, |_| {}))
        };
        self.request(("link", &key_in(dir, name)), link).await
    }

    async fn set_xattr(&self, _: &Bytes, _: &[u8], _: &[u8], _: i32) -> Result<()> {
        unreachable!()
    }

    async fn remove_xattr(&self, _: &Bytes, _: &[u8]) -> Result<()> {
        unreachable!()
    }
}

struct NasFile {
    link: StoreLink,
    number: usize,
}

impl NasFile {
    async fn request<T: Send + 'static>(
        &self,
        verb: &'static str,
        effect: impl FnOnce(&mut Store, usize) -> T + Send + 'static,
    ) -> Result<T> {
        let number = self.number;
        let checked = move |s: &mut Store, locator: &Bytes| {
            if s.drops_removed {
                s.key(locator)?;
            }
            Ok(effect(s, number))
        };
        self.link.request((verb, &number.to_string().into()), checked).await
    }
}

#[async_trait]
impl OpenFile for NasFile {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        self.request("read", |s, number| part_of(&s.files[number].data, range)).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        let write = move |file: &mut StoredFile| {
            let (mut all, end) = (file.data.to_vec(), offset as usize + data.len());
            all.resize(all.len().max(end), 0);
            all[offset as usize..end].copy_from_slice(&data);
            file.data = all.into();
        };
        let written = self.request("write", |s, number| s.change(number, write)).await;
        while self.link.store.lock().stalled.contains(&self.link.mount) {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        written
    }

    async fn sync(&self, _: bool) -> Result<Node> {
        self.attr().await
    }

    async fn attr(&self) -> Result<Node> {
        self.request("getattr", |s, number| s.nas_node(number)).await
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        let change = *change;
        self.request("set attributes", move |s, number| s.change(number, |file| apply(change, file))).await
    }

    async fn allocate(&self, _: Range<u64>, _: Allocate) -> Result<Node> {
        unreachable!()
    }

    async fn copy(&self, _: &dyn OpenFile, _: Range<u64>, _: u64) -> Result<(u64, Node)> {
        unreachable!()
    }

    async fn seek(&self, _: u64, _: bool) -> Result<u64> {
        unreachable!()
    }

    fn as_any(&self) -> &dyn std::any::Any {
        self
    }
}
