//! Limits the connections that have not shown a certificate, which anybody can open.
//!
//! Each address may have [`UNAUTHENTICATED_MAX`] of them. One more ends the oldest. Refusing the
//! newest would let a few idle connections lock everybody else at that address out. On the server's
//! own host, each user counts separately.

use crate::local::owner;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

const UNAUTHENTICATED_MAX: usize = 128;

/// An address, and the user there if it is that of this host.
type Source = (IpAddr, Option<u32>);

/// The unauthenticated connections of one process, the oldest first. Dropping a sender ends its
/// connection.
#[derive(Clone, Default)]
pub(crate) struct Strangers(Arc<Mutex<HashMap<Source, VecDeque<oneshot::Sender<()>>>>>);

impl Strangers {
    pub(crate) fn admit(&self, socket: &TcpStream) -> Option<UnauthenticatedPermit> {
        let peer = socket.peer_addr().ok()?;
        let own = socket.local_addr().ok()?;
        let is_here = peer.ip() == own.ip() || crate::files::is_local(peer.ip());
        let source = (peer.ip(), if is_here { owner(peer, own) } else { None });
        let (place, displaced) = oneshot::channel();
        let mut all = self.0.lock();
        let places = all.entry(source).or_default();
        places.push_back(place);
        if places.len() > UNAUTHENTICATED_MAX {
            places.pop_front();
        }
        Some(UnauthenticatedPermit { all: self.clone(), source, displaced: Some(displaced) })
    }
}

/// Counts one unauthenticated connection until it is dropped. As a future, it completes when the
/// connection must make room for a newer one.
pub struct UnauthenticatedPermit {
    all: Strangers,
    source: Source,
    /// `None` once it has completed.
    displaced: Option<oneshot::Receiver<()>>,
}

impl Future for UnauthenticatedPermit {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.displaced.as_mut().is_some_and(|displaced| Pin::new(displaced).poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.displaced = None;
        Poll::Ready(())
    }
}

impl Drop for UnauthenticatedPermit {
    fn drop(&mut self) {
        self.displaced = None;
        let mut all = self.all.0.lock();
        let Some(places) = all.get_mut(&self.source) else { return };
        places.retain(|place| !place.is_closed());
        if places.is_empty() {
            all.remove(&self.source);
        }
    }
}
