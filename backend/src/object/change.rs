//! Implements [`Objects`], the write interface of an object store.
//!
//! Most methods delegate to `put`, `multipart`, `copy`, `delete` or `probe`. Transient errors are
//! not retried here. Some stores list one ETag but expect another in requests, in which case a copy
//! is repeated once (see `listed`).

use super::version::{ParsedLocator, Version, file_locator, parse_locator};
use super::{Cursor, ObjectBackend, PAGE_KEYS, copy, directory, not_a_directory};
use crate::names::KEY_BYTES_MAX;
use crate::objects::{Body, Condition, Metadata, ObjectLimits, Objects, OpenUpload, UploadId, UploadedPart};
use crate::payload::Payload;
use crate::revisions::{HistoryCursor, HistoryPage, Revision};
use crate::{ListPage, names};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::{Entry, Node, split_prefix};
use efc_common::{Error, Kind, Result};
use std::ops::Range;

#[async_trait]
impl Objects for ObjectBackend {
    async fn limits(&self) -> Result<ObjectLimits> {
        self.object_limits().await
    }

    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
        child(dir, name, directory)
    }

    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        self.put_object(locator, body, metadata, condition).await
    }

    async fn begin(&self, locator: &Bytes, metadata: &Metadata) -> Result<UploadId> {
        self.begin_upload(locator, metadata).await
    }

    async fn part(&self, locator: &Bytes, upload: &UploadId, number: u32, body: Payload) -> Result<UploadedPart> {
        self.upload_part(locator, upload, number, body).await
    }

    async fn part_copy(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        if Version::decode(source.1)?.is_link() {
            return self.copy_part_of_link(locator, upload, number, source, range).await;
        }
        let expected = self.listed.version_for_get(source.0, source.1);
        let refusal = match self.copy_part(locator, upload, number, source.0, &expected, range.clone()).await {
            Err(e) if e.is(Kind::Stale) => e,
            answer => return answer,
        };
        let expected = self.find_get_version(source.0, source.1).await.ok_or(refusal)?;
        self.copy_part(locator, upload, number, source.0, &expected, range).await
    }

    async fn complete(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        condition: &Condition,
    ) -> Result<Node> {
        self.complete_upload(locator, upload, parts, condition).await
    }

    async fn abort(&self, locator: &Bytes, upload: &UploadId) -> Result<()> {
        self.abort_upload(locator, upload).await
    }

    async fn open_uploads(&self) -> Result<Vec<OpenUpload>> {
        self.list_uploads().await
    }

    async fn append(&self, locator: &Bytes, position: u64, body: Body, metadata: &Metadata) -> Result<Node> {
        self.append_object(locator, position, body, metadata).await
    }

    async fn copy(
        &self,
        source: (&Bytes, &Bytes),
        target: &Bytes,
        metadata: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node> {
        if Version::decode(source.1)?.is_link() {
            return self.copy_link(source, target, metadata, condition).await;
        }
        if copy::size_of(source.1)? > copy::SINGLE_BYTES_MAX {
            return copy::by_parts(self, source, target, metadata, condition, copy::PART_BYTES).await;
        }
        let expected = self.listed.version_for_get(source.0, source.1);
        let refusal = match self.copy_object(source.0, &expected, target, metadata, condition).await {
            Err(e) if e.is(Kind::Stale) => e,
            answer => return answer,
        };
        let expected = self.find_get_version(source.0, source.1).await.ok_or(refusal)?;
        self.copy_object(source.0, &expected, target, metadata, condition).await
    }

    async fn rename(&self, source: (&Bytes, &Bytes), target: &Bytes, condition: &Condition) -> Result<()> {
        self.rename_natively(source, target, condition).await
    }

    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>> {
        self.delete_objects(locators, &[]).await
    }

    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>> {
        self.delete_versions(nodes).await
    }

    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        self.head_object(locator).await
    }

    fn clock_secs(&self) -> i64 {
        self.client.store_time()
    }

    async fn keeps_versions(&self) -> Result<bool> {
        self.has_versioning().await
    }

    async fn revisions(&self, prefix: &[u8], from: Option<&HistoryCursor>) -> Result<HistoryPage> {
        self.list_revisions(prefix, from).await
    }

    async fn hides_directory(&self, key: &[u8]) -> Result<bool> {
        self.has_hidden_directory(key).await
    }

    async fn metadata_of(&self, revision: &Revision) -> Result<Metadata> {
        self.head_revision(revision).await
    }

    async fn keys_below(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let ParsedLocator::Directory(prefix) = parse_locator(dir) else { return Err(not_a_directory()) };
        let cursor = from.as_deref().map_or(Ok(Cursor::default()), Cursor::decode)?;
        let listing = self.list_keys(prefix, false, PAGE_KEYS, &cursor.token).await?;
        let entry = |object: super::list::Object| {
            let name = Bytes::copy_from_slice(&names::encode(split_prefix(&object.key).1, false));
            Entry { name, node: directory::file_node(object) }
        };
        Ok(ListPage {
            entries: listing.objects.into_iter().map(entry).collect(),
            next: listing.next.map(|token| Cursor { token, ..Cursor::default() }.encode()),
            hidden: listing.unusable.into_iter().map(|(key, why)| (key.into(), why)).collect(),
            is_private: false,
        })
    }
}

fn child(dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes> {
    let ParsedLocator::Directory(prefix) = parse_locator(dir) else { return Err(not_a_directory()) };
    let shown = name.escape_ascii();
    let segment = names::decode(name).ok_or_else(|| {
        let text = format!(
            "`{shown}` is not a valid object name: `%efc-` is reserved for escaping keys that are not valid file names"
        );
        Error::new(Kind::Invalid, text)
    })?;
    if directory && segment.beside_directory {
        return Err(Error::new(
            Kind::Invalid,
            format!("`{shown}` cannot name a directory: the suffix `%efc-file` is reserved for objects"),
        ));
    }
    let mut key = [prefix, &segment.bytes].concat();
    if directory {
        key.push(b'/');
    }
    match key.len() {
        0 => Err(Error::new(Kind::Invalid, format!("an object at the root of a bucket cannot be called `{shown}`"))),
        1..=KEY_BYTES_MAX => Ok(if directory { key.into() } else { file_locator(key) }),
        n => Err(Error::new(
            Kind::NameTooLong,
            format!("the path needs a key of {n} bytes, but object stores allow at most {KEY_BYTES_MAX}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::version::key_of;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_encoded_name_maps_back_to_its_key(
            dir in vec(prop_oneof![Just(b'/'), Just(b'd'), Just(b'.')], 0..5),
            segment in vec(prop_oneof![Just(b'.'), Just(0u8), Just(b'%'), Just(b'a'), Just(0xffu8)], 0..5),
            beside: bool,
        ) {
            let dir: Bytes = if dir.is_empty() { dir.into() } else { [&dir[..], b"/"].concat().into() };
            let key = [&dir[..], &segment].concat();
            prop_assume!(!key.is_empty());
            let locator = child(&dir, &names::encode(&segment, beside), false).expect("a file");
            prop_assert_eq!(parse_locator(&locator), ParsedLocator::File(&key));
            let directory = child(&dir, &names::encode(&segment, false), true).expect("a directory");
            prop_assert_eq!(key_of(&directory).expect("key"), [&key[..], b"/"].concat());
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        let dir = Bytes::from_static(b"d/");
        for name in [&b"x%efc-y"[..], b"", b".", b"..", b"a/b", b"a\0b"] {
            let e = child(&dir, name, false).expect_err("the name should be rejected");
            assert!(e.is(Kind::Invalid), "{e}");
        }
        assert!(child(&dir, b"a%efc-file", true).is_err_and(|e| e.is(Kind::Invalid)));
        assert!(child(&Bytes::new(), b"%efc-empty", false).is_err_and(|e| e.is(Kind::Invalid)));
        assert!(child(&dir, &[b'x'; 1023], false).is_err_and(|e| e.is(Kind::NameTooLong)));
        assert!(child(&dir, &[b'x'; 1022], true).is_err_and(|e| e.is(Kind::NameTooLong)));
        assert_eq!(child(&dir, &[b'x'; 1022], false).expect("1,024 bytes").len(), 1024);
        assert!(child(&Bytes::from_static(b"f"), b"x", false).is_err_and(|e| e.is(Kind::NotADirectory)));
    }
}
