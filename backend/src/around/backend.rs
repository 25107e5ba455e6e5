//! Applies a policy to a [`Backend`].

use super::{Around, Decorated, Request};
use crate::checksum::Verifier;
use crate::{Backend, ByteStream, Capabilities, FsStats, HttpHeaders, ListPage, Right, SubtreePage};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::Result;
use efc_common::acl::Acls;
use efc_common::id::SourceId;
use efc_common::node::Node;
use std::ops::Range;

#[async_trait]
impl<P: Around> Backend for Decorated<dyn Backend, P> {
    fn source_id(&self) -> SourceId {
        self.inner.source_id()
    }

    fn take_mirror_bytes(&self) -> Option<[u64; 2]> {
        self.policy.take_mirror_bytes()
    }

    fn limit_cache(&self, bytes: u64) {
        self.inner.limit_cache(bytes);
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn lock_server(&self, client: u128) -> Option<std::sync::Arc<dyn crate::locks::LockServer>> {
        self.inner.lock_server(client)
    }

    async fn overlap_with(&self, other: &Bytes) -> Result<crate::Overlap> {
        self.policy.around(Request::Lookup, || self.inner.overlap_with(other)).await
    }

    async fn root(&self) -> Result<Node> {
        self.policy.around_root(|| self.inner.root()).await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.policy.around(Request::Lookup, || self.inner.lookup(dir, name)).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        self.policy.around(Request::Getattr, || self.inner.getattr(locator)).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.policy.around(Request::List, || self.inner.list(dir, from.clone())).await
    }

    async fn list_subtree(&self, dir: &Bytes, from: Option<Bytes>) -> Result<SubtreePage> {
        self.policy.around(Request::List, || self.inner.list_subtree(dir, from.clone())).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        self.policy.clone().read(&self.inner, locator, version, range).await
    }

    async fn read_with_attributes(&self, file: &Node) -> Result<Option<(Node, Vec<Bytes>)>> {
        let found = self.policy.around(Request::Read, || self.inner.read_with_attributes(file)).await?;
        self.policy.transferred(Request::Read, found.as_ref().map_or(0, |_| file.attr.size)).await;
        Ok(found)
    }

    async fn verifier(&self, file: &Node) -> Result<Option<Verifier>> {
        self.policy.around(Request::Other, || self.inner.verifier(file)).await
    }

    async fn parent(&self, dir: &Bytes) -> Result<Node> {
        self.policy.around(Request::Lookup, || self.inner.parent(dir)).await
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.policy.around(Request::Other, || self.inner.readlink(locator)).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        self.policy.around(Request::Other, || self.inner.xattrs(locator)).await
    }

    async fn http_headers(&self, file: &Node) -> Result<HttpHeaders> {
        self.policy.around(Request::Other, || self.inner.http_headers(file)).await
    }

    async fn acls(&self, locator: &Bytes) -> Result<Acls> {
        self.policy.around(Request::Other, || self.inner.acls(locator)).await
    }

    async fn allows(&self, locator: &Bytes, right: Right) -> Result<bool> {
        self.policy.around(Request::Other, || self.inner.allows(locator, right)).await
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.policy.around(Request::Other, || self.inner.statfs()).await
    }
}
