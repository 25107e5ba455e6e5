//! Changes to the origin if it is a bucket. All files are small, so there are no uploads in parts.

use crate::store::{Store, StoreLink, key_in};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::ListPage;
use efc_backend::objects::{
    Body, Condition, MARK, Metadata, ObjectLimits, Objects, OpenUpload, UploadId, UploadedPart,
};
use efc_backend::payload::Payload;
use efc_common::node::{Entry, Node};
use efc_common::{Error, Kind, Result};
use std::ops::Range;

fn check(store: &Store, key: &Bytes, condition: &Condition) -> Result<()> {
    match (condition, store.file(key).and_then(|_| store.node(key))) {
        (Condition::Any, _) | (Condition::Absent, Err(_)) => Ok(()),
        (Condition::Version(version) | Condition::VersionIfPresent(version), Ok(node)) if node.version == version => {
            Ok(())
        }
        _ => Err(Error::new(Kind::Conflict, "the condition failed")),
    }
}

#[async_trait]
impl Objects for StoreLink {
    async fn limits(&self) -> Result<ObjectLimits> {
        Ok(ObjectLimits {
            has_deleted: true,
            copy_bytes_max: u64::MAX,
            metadata_bytes_max: 2048,
            takes_any_key: true,
            part_bytes_min: 5 << 20,
            parts_max: 10_000,
            append: false,
            rename: Default::default(),
            compose: false,
            conditional: true,
            conditional_version: true,
            overlooks_removal: false,
        })
    }

    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
        Ok(key_in(&key_in(dir, name), if directory { b"/" } else { b"" }))
    }

    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        let (metadata, condition) = (metadata.clone(), condition.clone());
        let put = move |s: &mut Store, key: &Bytes| {
            check(s, key, &condition)?;
            s.put(key, body.concat().into(), metadata)
        };
        self.request(("put", locator), put).await
    }

    async fn copy(&self, from: (&Bytes, &Bytes), to: &Bytes, m: Option<&Metadata>, wanted: &Condition) -> Result<Node> {
        let (source, version, metadata, wanted) = (from.0.clone(), from.1.clone(), m.cloned(), wanted.clone());
        let copy = move |s: &mut Store, key: &Bytes| {
            if check(s, &source, &Condition::Version(version)).is_err() {
                return Err(Error::new(Kind::Stale, "the source has changed"));
            }
            check(s, key, &wanted)?;
            let original = s.file(&source)?;
            s.put(key, original.data.clone(), metadata.unwrap_or_else(|| original.metadata.clone()))
        };
        self.request(("copy to", to), copy).await
    }

    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        for key in locators {
            self.request(("delete", key), |s, key| Ok(s.keys.remove(key))).await?;
        }
        Ok(Vec::new())
    }

    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        let mut failed = Vec::new();
        for (i, node) in nodes.iter().enumerate() {
            let unchanged = Condition::Version(node.version.clone());
            let delete = move |s: &mut Store, key: &Bytes| match s.keys.contains_key(key) {
                true => check(s, key, &unchanged).map(|()| s.keys.remove(key)),
                false => Ok(None),
            };
            failed.extend(self.request(("delete", &node.locator), delete).await.err().map(|e| (i, e)));
        }
        Ok(failed)
    }

    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        self.head_marked(locator).await.map(|(node, metadata, _)| (node, metadata))
    }

    async fn head_marked(&self, locator: &Bytes) -> Result<(Node, Metadata, Option<String>)> {
        let head = |s: &mut Store, key: &Bytes| {
            let mut metadata = s.file(key)?.metadata.clone();
            let mark = metadata.other.remove(MARK);
            Ok((s.node(key)?, metadata, mark))
        };
        self.request(("head", locator), head).await
    }

    async fn keys_below(&self, dir: &Bytes, _: Option<Bytes>) -> Result<ListPage> {
        let list = |s: &mut Store, dir: &Bytes| {
            let keys = s.keys.keys().filter(|key| key.starts_with(dir));
            let entries = keys.map(|key| Ok(Entry { name: key.clone(), node: s.node(key)? })).collect::<Result<_>>()?;
            Ok(ListPage { entries, ..ListPage::default() })
        };
        self.request(("list keys", dir), list).await
    }

    async fn open_uploads(&self) -> Result<Vec<OpenUpload>> {
        Ok(Vec::new())
    }

    async fn begin(&self, _: &Bytes, _: &Metadata) -> Result<UploadId> {
        unreachable!()
    }

    async fn part(&self, _: &Bytes, _: &UploadId, _: u32, _: Payload) -> Result<UploadedPart> {
        unreachable!()
    }

    async fn part_copy(
        &self,
        _: &Bytes,
        _: &UploadId,
        _: u32,
        _: (&Bytes, &Bytes),
        _: Range<u64>,
    ) -> Result<UploadedPart> {
        unreachable!()
    }

    async fn complete(&self, _: &Bytes, _: &UploadId, _: &[UploadedPart], _: &Condition) -> Result<Node> {
        unreachable!()
    }

    async fn abort(&self, _: &Bytes, _: &UploadId) -> Result<()> {
        unreachable!()
    }

    async fn append(&self, _: &Bytes, _: u64, _: Body, _: &Metadata) -> Result<Node> {
        unreachable!()
    }
}
