//! Says who may send each request to a worker, and what the sender must own.
//!
//! The match in [`rule`] has no wildcard, so a new message does not compile without a row.
//!
//! Clients share one cache. Each may pin and evict whatever is cached from a source that it has
//! attached, and read what has the store's [`crate::consent`]. [`crate::grant`] decides whose keys
//! fill it. Only tenants, and callers who borrow the worker's keys, are confined to a tree.

use super::{Conn, GrantedSource};
use crate::grant::is_own_user;
use crate::source::AttachedSource;
use crate::store::InsertOptions;
use bytes::Bytes;
use efc_common::source::SourceKind;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Manage, Offer, Place, Read, manage::Action};
use efc_proto::frame::{ITEMS_MAX, Message};
use efc_trust::Role::{self, Admin, Client, ReadOnly, Tenant, Worker};
use futures::future::join_all;
use std::sync::Arc;

/// Mounts and commands read through workers, and so does a worker that warms a dataset up.
const READERS: &[Role] = &[Admin, Worker, Client, Tenant];
/// The roles that may send file data, which takes a worker's space.
pub(super) const WRITERS: &[Role] = &[Client];

/// What the sender of a request must own.
pub(super) enum Owns<'a> {
    Nothing,
    /// The source that it names. [`crate::grant::SourceGrant`] is the only way to attach one.
    Source,
    /// The directory that it names, which [`Conn::slot`] checks.
    Directory,
    /// These files, which [`Conn::slot`] checks too.
    Files(&'a [Read]),
    /// The file, and the right to change how it is cached.
    Caching(&'a Manage),
    /// The secret of the write that has made this version of an object.
    Upload(&'a Offer),
    /// The key that has opened the set, which [`crate::replicas::Replicas::change`] checks.
    ReplicaSet,
    /// The worker's Unix socket.
    Host,
}

/// Returns the roles that may send `message`, and what they must own. A reply has no rule.
pub(super) fn rule(message: &Message) -> Option<(&'static [Role], Owns<'_>)> {
    Some(match message {
        Message::Hello(_) | Message::CacheStat(_) => (&[Admin, Worker, Client, Tenant, ReadOnly], Owns::Nothing),
        Message::Attach(_) => (READERS, Owns::Source),
        Message::List(_) | Message::Scan(_) => (READERS, Owns::Directory),
        Message::Read(read) => (READERS, Owns::Files(std::slice::from_ref(read))),
        Message::ReadMany(many) => (READERS, Owns::Files(&many.items)),
        Message::Prefetch(batch) => (READERS, Owns::Files(&batch.items)),
        // Each source has counts of its own.
        Message::Tally(_) => (READERS, Owns::Source),
        Message::Manage(manage) if manage.action() == Action::Open => (READERS, Owns::Host),
        Message::Manage(manage) => (READERS, Owns::Caching(manage)),
        Message::Offer(offer) => (WRITERS, Owns::Upload(offer)),
        Message::Replicate(_) => (WRITERS, Owns::ReplicaSet),
        // They name data by its hash, which no grant confines.
        Message::Borrow(_) | Message::Put(_) | Message::Consent(_) => (&[Worker], Owns::Nothing),
        Message::Touched(_) => (READERS, Owns::Host),
        Message::Release(_) => (&[Admin, Worker, Client], Owns::Nothing),
        Message::Resize(_) => (&[Admin], Owns::Host),
        Message::EvictAll(_) => (&[Admin], Owns::Nothing),
        Message::Transfer(_) => (&[Admin], Owns::Source),
        Message::Attached(_)
        | Message::Data(_)
        | Message::Listing(_)
        | Message::Managed(_)
        | Message::CacheStats(_)
        | Message::Fail(_) => return None,
    })
}

impl Conn {
    /// Checks that the peer owns what `request` names.
    pub(super) async fn check_ownership(&self, request: &Message) -> Result<()> {
        let refused = |what| Err(self.server.trust.refused_role(&self.peer, what));
        match rule(request).map(|(_, owns)| owns) {
            None | Some(Owns::Nothing | Owns::Source | Owns::Directory | Owns::ReplicaSet) => Ok(()),
            Some(Owns::Files(reads)) if reads.len() > ITEMS_MAX => {
                Err(Error::new(Kind::Invalid, "a batch has too many reads").with("max", ITEMS_MAX))
            }
            Some(Owns::Files(reads)) if self.peer.is_tenant() && reads.iter().any(|read| read.pin.is_some()) => {
                refused("pinning")
            }
            Some(Owns::Files(reads)) => {
                let placed = reads.iter().filter(|read| read.place.is_some());
                join_all(Vec::from_iter(placed.map(|read| self.find_handle(read.slot, &read.locator, &read.place))))
                    .await;
                Ok(())
            }
            Some(Owns::Caching(manage)) => {
                self.find_handle(manage.slot, &manage.locator, &manage.place).await;
                match (manage.action(), self.slot(manage.slot, &manage.locator)?.1.pinned) {
                    // The cache is shared, so a tenant may only pin what its dataset pins anyway.
                    (Action::Stat | Action::Assemble, _) => Ok(()),
                    (Action::Pin, true) if manage.pin.is_none() => Ok(()),
                    _ if self.peer.is_tenant() => refused("pinning, unpinning or evicting"),
                    _ => Ok(()),
                }
            }
            // The worker's own user could write to its tiers anyway.
            Some(Owns::Upload(_) | Owns::Host) if is_own_user(&self.peer) => Ok(()),
            Some(Owns::Upload(offer)) => {
                let file = self.file(&offer.segment.clone().unwrap_or_default())?;
                file.source.check_author(&file.locator, file.content, &offer.secret).await
            }
            Some(Owns::Host) => {
                let text = format!("a worker takes {} only through its unix socket", request.name());
                Err(Error::new(Kind::PermissionDenied, text))
            }
        }
    }

    /// Looks for an NFS file handle, so that [`Conn::slot`] lets it through. After a failure, that
    /// function refuses this file and serves the rest of the batch.
    async fn find_handle(&self, slot: u32, handle: &Bytes, place: &Option<Place>) {
        let unknown = |granted: &&GrantedSource| granted.has_handles() && !self.may_use(granted, handle);
        let source = self.slots.lock().get(&slot).filter(unknown).map(|granted| granted.source.clone());
        if let Some((source, place)) = source.zip(place.as_ref())
            && let Err(e) = self.server.service.handles.find(&source, handle, place).await
        {
            tracing::debug!(peer = %self.peer, error = %e, "cannot find a file handle in its source");
        }
    }

    fn may_use(&self, granted: &GrantedSource, locator: &[u8]) -> bool {
        match (granted.is_confined, granted.has_handles()) {
            (false, _) => true,
            (true, true) => self.server.service.handles.contains(&granted.source, locator),
            (true, false) => granted.source.spec.has_locator(locator),
        }
    }

    /// Returns the source attached under `slot`, after checking that the peer may access `locator`.
    pub(super) fn slot(&self, slot: u32, locator: &[u8]) -> Result<(Arc<AttachedSource>, InsertOptions)> {
        let slots = self.slots.lock();
        let granted = slots.get(&slot).ok_or_else(|| unattached(slot))?;
        if !self.may_use(granted, locator) {
            let text = format!("`{}` is not known to be below {}", locator.escape_ascii(), granted.source.spec.url());
            return Err(Error::new(Kind::PermissionDenied, text));
        }
        Ok((granted.source.clone(), granted.keep))
    }

    /// Returns the source attached under `slot`, for a request that names nothing in it.
    pub(super) fn source(&self, slot: u32) -> Result<Arc<AttachedSource>> {
        self.slots.lock().get(&slot).map(|granted| granted.source.clone()).ok_or_else(|| unattached(slot))
    }
}

fn unattached(slot: u32) -> Error {
    Error::new(Kind::Invalid, "no source is attached under this slot").with("slot", slot)
}

impl GrantedSource {
    fn has_handles(&self) -> bool {
        self.source.spec.kind == SourceKind::Nfs
    }
}
