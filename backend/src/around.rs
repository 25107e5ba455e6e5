//! One decorator for all interfaces of an origin.
//!
//! Counters, limits, faults, retries and mirrors each implement [`Around`], which wraps one call.
//! [`Decorated`] applies such a policy to every call of an interface, so the policies do not have
//! to implement the interfaces themselves.

mod backend;
mod objects;
mod tree;

use crate::{ByteStream, DynBackend};
use bytes::Bytes;
use efc_common::Result;
use efc_common::node::Node;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Lookup,
    Getattr,
    List,
    Read,
    Create,
    Link,
    Remove,
    Rename,
    Setattr,
    Write,
    Sync,
    Put,
    Part,
    Complete,
    Append,
    Copy,
    Delete,
    Other,
}

impl Request {
    /// Returns whether the request changes the origin.
    pub(crate) fn changes(self) -> bool {
        !matches!(self, Request::Lookup | Request::Getattr | Request::List | Request::Read | Request::Other)
    }
}

/// What a call to an object store's write interface sends, and how long it may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Effort {
    /// The content bytes that the call sends.
    pub(crate) bytes: u64,
    /// How many requests the call may need.
    pub(crate) requests: u32,
    /// How long the store may work in silence, in addition to the timeouts of those requests.
    pub(crate) extra: Duration,
}

/// A call that a policy may run any number of times.
pub(crate) trait Call<T>: FnMut() -> <Self as Call<T>>::Attempt + Send {
    type Attempt: Future<Output = Result<T>> + Send;
}

impl<T, F: FnMut() -> C + Send, C: Future<Output = Result<T>> + Send> Call<T> for F {
    type Attempt = C;
}

/// A policy that wraps calls to an origin, to count, limit, retry or inject faults into them.
pub(crate) trait Around: Send + Sync + 'static {
    /// Runs `call` under the policy. `request` is the kind of call.
    fn around<T: Send>(&self, request: Request, call: impl Call<T>) -> impl Future<Output = Result<T>> + Send;

    /// Like [`Around::around`], but for a call to an object store's write interface.
    fn around_objects<T: Send>(
        &self,
        request: Request,
        _effort: Effort,
        call: impl Call<T>,
    ) -> impl Future<Output = Result<T>> + Send {
        self.around(request, call)
    }

    /// Like [`Around::around`], but for a call that opens a stream of the bytes in `range`.
    fn around_stream(
        self: Arc<Self>,
        _range: Range<u64>,
        open: impl Call<ByteStream>,
    ) -> impl Future<Output = Result<ByteStream>> + Send {
        async move { self.around(Request::Read, open).await }
    }

    /// Like [`Around::around`], but for [`crate::Backend::root`].
    fn around_root(&self, call: impl Call<Node>) -> impl Future<Output = Result<Node>> + Send {
        self.around(Request::Other, call)
    }

    /// Reads from `inner`. Unlike [`Around::around_stream`], this can ask for another range later.
    fn read(
        self: Arc<Self>,
        inner: &DynBackend,
        locator: &Bytes,
        version: &Bytes,
        range: Range<u64>,
    ) -> impl Future<Output = Result<ByteStream>> + Send {
        async move { self.around_stream(range.clone(), || inner.read(locator, version, range.clone())).await }
    }

    /// See [`crate::Backend::take_mirror_bytes`].
    fn take_mirror_bytes(&self) -> Option<[u64; 2]> {
        None
    }

    /// Notifies the policy that an open file's content was read or written.
    fn transferred(&self, _request: Request, _bytes: u64) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// An interface `I` whose calls go through the policy `P`.
pub(crate) struct Decorated<I: ?Sized, P> {
    inner: Arc<I>,
    policy: Arc<P>,
}

impl<I: ?Sized, P> Decorated<I, P> {
    pub(crate) fn new(inner: Arc<I>, policy: Arc<P>) -> Decorated<I, P> {
        Decorated { inner, policy }
    }
}
