//! Applies a policy to a [`Tree`] and its open files.

use super::{Around, Decorated, Request};
use crate::tree::{Allocate, Change, NewNode, OpenFile, RenameMode, Tree};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::{Attr, Node};
use efc_common::{Error, Kind, Result};
use std::any::Any;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

#[async_trait]
impl<P: Around> Tree for Decorated<dyn Tree, P> {
    fn has_holes(&self) -> bool {
        self.inner.has_holes()
    }

    fn keeps_removed(&self) -> bool {
        self.inner.keeps_removed()
    }

    fn child(&self, dir: &Bytes, name: &[u8]) -> Option<Bytes> {
        self.inner.child(dir, name)
    }

    fn changed_dir(&self, dir: &Bytes) -> Option<Node> {
        self.inner.changed_dir(dir)
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        self.policy.around(Request::Create, || self.inner.create(dir, name, new)).await
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.policy.around(Request::Link, || self.inner.link(file, dir, name)).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        self.policy.around(Request::Remove, || self.inner.remove(dir, name, directory)).await
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node> {
        self.policy.around(Request::Rename, || self.inner.rename(from, to, mode)).await
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        self.policy.around(Request::Setattr, || self.inner.set_attr(locator, change)).await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        self.policy.around(Request::Setattr, || self.inner.set_xattr(locator, name, value, flags)).await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        self.policy.around(Request::Setattr, || self.inner.remove_xattr(locator, name)).await
    }

    async fn sync(&self, dir: Option<&[u8]>) -> Result<()> {
        self.policy.around(Request::Sync, || self.inner.sync(dir)).await
    }

    async fn open(&self, locator: &Bytes, write: bool) -> Result<Arc<dyn OpenFile>> {
        let inner = self.policy.around(Request::Other, || self.inner.open(locator, write)).await?;
        Ok(Arc::new(Decorated::new(inner, self.policy.clone())))
    }

    async fn hold(&self, locator: &Bytes, seen: &Attr, write: bool) -> Result<Arc<dyn OpenFile>> {
        let inner = self.policy.around(Request::Other, || self.inner.hold(locator, seen, write)).await?;
        Ok(Arc::new(Decorated::new(inner, self.policy.clone())))
    }

    fn reopen(&self, fd: OwnedFd, locator: &Bytes) -> Option<Arc<dyn OpenFile>> {
        Some(Arc::new(Decorated::new(self.inner.reopen(fd, locator)?, self.policy.clone())))
    }
}

#[async_trait]
impl<P: Around> OpenFile for Decorated<dyn OpenFile, P> {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let data = self.policy.around(Request::Read, || self.inner.read(range.clone())).await?;
        self.policy.transferred(Request::Read, data.len() as u64).await;
        Ok(data)
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        let node = self.policy.around(Request::Write, || self.inner.write(offset, data.clone())).await?;
        self.policy.transferred(Request::Write, data.len() as u64).await;
        Ok(node)
    }

    async fn write_durably(&self, writes: &[(u64, Bytes)]) -> Result<Node> {
        let node = self.policy.around(Request::Write, || self.inner.write_durably(writes)).await?;
        self.policy.transferred(Request::Write, writes.iter().map(|(_, data)| data.len() as u64).sum()).await;
        Ok(node)
    }

    async fn sync(&self, data_only: bool) -> Result<Node> {
        self.policy.around(Request::Sync, || self.inner.sync(data_only)).await
    }

    async fn close(&self) -> Result<Option<Node>> {
        self.policy.around(Request::Sync, || self.inner.close()).await
    }

    fn opened_node(&self) -> Option<&Node> {
        self.inner.opened_node()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.inner.descriptor()
    }

    async fn attr(&self) -> Result<Node> {
        self.policy.around(Request::Getattr, || self.inner.attr()).await
    }

    async fn set_xattr(&self, name: &[u8], value: &[u8]) -> Result<()> {
        self.policy.around(Request::Setattr, || self.inner.set_xattr(name, value)).await
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        self.policy.around(Request::Setattr, || self.inner.set_attr(change)).await
    }

    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node> {
        self.policy.around(Request::Write, || self.inner.allocate(range.clone(), how)).await
    }

    async fn copy(&self, source: &dyn OpenFile, from: Range<u64>, offset: u64) -> Result<(u64, Node)> {
        let Some(source) = source.as_any().downcast_ref::<Self>() else {
            return Err(Error::new(Kind::Unsupported, "the files belong to different origins"));
        };
        self.policy.around(Request::Write, || self.inner.copy(&*source.inner, from.clone(), offset)).await
    }

    async fn seek(&self, offset: u64, hole: bool) -> Result<u64> {
        self.policy.around(Request::Other, || self.inner.seek(offset, hole)).await
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
