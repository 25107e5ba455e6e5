//! Converts the messages of the lease stream between `control.proto` and the types in
//! [`efc_common::lease`].
//!
//! A mount uses this stream to renew its session with the leading master, and to acquire leases
//! (rights to cache or change files) and advisory locks. "Up" refers to a [`ClientMessage`] from
//! the mount, and "down" to a [`ServerMessage`] from the leader.
//!
//! Decoding validates key and list lengths, enum values and required fields. Helpers that end in
//! `_in` decode, and helpers that end in `_out` encode.

use crate::control;
use crate::convert::{corrupt, detached, node_from_wire, node_to_wire, required, valid_name};
use crate::lock;
use bytes::Bytes;
use control::lease_client_message::Kind as ClientMessageKind;
use control::lease_server_message::Kind as ServerMessageKind;
use efc_common::Result;
use efc_common::hint::{HINT_KEYS_MAX, Hint, Renamed};
use efc_common::id::{Incarnation, SessionId, SourceId};
use efc_common::lease::{
    Claim, DirKey, FileKey, GrantNumber, KEY_BYTES_MAX, LeaseNotice, LeaseRequest, LeaseSpec, LeaseTimings, Mode, Peek,
    Peeked, RefusalReason, RequestId, Scope,
};
use efc_common::lock::{LockNotice, LockState};
use efc_common::node::{LOCATOR_BYTES_MAX, Node};
use std::time::Duration;

/// The maximum number of leases requested, cancelled or reclaimed in one message.
pub const LIST_MAX: usize = 2048;
/// The maximum number of files that a directory lease can exclude.
pub const EXCEPTIONS_MAX: usize = 4096;
/// The maximum message size that either side accepts.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The longest accepted lease duration. A longer one is surely a mistake, and the limit keeps time
/// arithmetic from overflowing.
const LEASE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A message from a mount to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientMessage {
    /// Identifies the session. It is sent exactly once, as the first message.
    Hello {
        /// The id of the session.
        session: SessionId,
        /// The session's current incarnation, a number that increases each time the session is
        /// reopened.
        incarnation: Incarnation,
    },
    /// Keeps the session alive.
    Renew {
        /// A sequence number that the reply repeats.
        renewal: u64,
    },
    /// Acquires, cancels, releases or reclaims leases.
    Lease(LeaseRequest),
    /// Reports the advisory locks that one lock owner holds and requests.
    Locks(LockState),
}

/// A message from the leader to a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerMessage {
    /// Accepts the stream. This is always the first message.
    Welcome(Welcome),
    /// Confirms that the master was still the leader after it received a renewal.
    Renewed {
        /// The sequence number of the renewal.
        renewal: u64,
    },
    /// Rejects a renewal because the incarnation has ended or is unknown.
    NotRenewed {
        /// The sequence number of the renewal.
        renewal: u64,
        /// Why the renewal was rejected.
        reason: RefusalReason,
    },
    /// Grants, recalls or refuses a lease.
    Lease(LeaseNotice),
    /// Acknowledges a lock report or delivers the result of a lock request.
    Lock(LockNotice),
    /// Reports that something changed at the origin.
    Hint(Hint),
}

/// The leader epoch and the lease timings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Welcome {
    /// The leader epoch, which increases each time a master starts to lead.
    pub term: u64,
    /// How long a session may go without a renewal before the leader fences (ends) it.
    pub lease: Duration,
    /// How long before the end of `lease` the mount must stop relying on its leases.
    pub margin: Duration,
}

impl Welcome {
    /// Validates the values received in a message.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Corrupt`] if the lease is too long, or does not exceed
    /// the margin.
    pub fn new(term: u64, lease_ms: u64, margin_ms: u64) -> Result<Welcome> {
        let lease = Duration::from_millis(lease_ms);
        let margin = Duration::from_millis(margin_ms);
        if lease > LEASE_MAX || margin >= lease {
            return corrupt("invalid lease timings");
        }
        Ok(Welcome { term, lease, margin })
    }

    /// Returns the timings derived from these values. Timings that each side chooses for itself
    /// keep their defaults.
    pub fn times(&self) -> LeaseTimings {
        let defaults = LeaseTimings::default();
        let again = defaults.resend_interval.min(self.lease / 4);
        LeaseTimings { lease: self.lease, margin: self.margin, resend_interval: again, ..defaults }
    }
}

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

fn mode(exclusive: bool) -> Mode {
    if exclusive { Mode::Exclusive } else { Mode::Shared }
}

fn scope_out(s: &Scope) -> Option<control::LeaseScope> {
    let (kind, file) = match s {
        Scope::Dir(_) => (control::LeaseScopeKind::LeaseScopeDir, Bytes::new()),
        Scope::File(_, f) => (control::LeaseScopeKind::LeaseScopeFile, f.as_bytes().clone()),
        Scope::Subtree(_) => (control::LeaseScopeKind::LeaseScopeSubtree, Bytes::new()),
    };
    Some(control::LeaseScope { kind: kind.into(), dir: s.dir().as_bytes().clone(), file })
}

fn scope_in(s: Option<control::LeaseScope>) -> Result<Scope> {
    let s = required(s, "lease has no scope")?;
    let kind = s.kind();
    let dir = DirKey::from_bytes(detached(&s.dir))?;
    match kind {
        control::LeaseScopeKind::LeaseScopeFile => Ok(Scope::File(dir, FileKey::new(detached(&s.file))?)),
        _ if !s.file.is_empty() => corrupt("directory lease must not name a file"),
        control::LeaseScopeKind::LeaseScopeDir => Ok(Scope::Dir(dir)),
        control::LeaseScopeKind::LeaseScopeSubtree => Ok(Scope::Subtree(dir)),
        control::LeaseScopeKind::LeaseScopeUnknown => corrupt("lease scope has an unknown kind"),
    }
}

fn spec_out(w: &LeaseSpec) -> control::LeaseSpec {
    control::LeaseSpec { scope: scope_out(&w.scope), exclusive: w.mode == Mode::Exclusive }
}

fn spec_in(w: control::LeaseSpec) -> Result<LeaseSpec> {
    let scope = scope_in(w.scope)?;
    let mode = mode(w.exclusive);
    if matches!(scope, Scope::Subtree(_)) && mode == Mode::Shared {
        return corrupt("subtree lease must be exclusive");
    }
    Ok(LeaseSpec { scope, mode })
}

fn specs_in(wants: Vec<control::LeaseSpec>) -> Result<Vec<LeaseSpec>> {
    if wants.len() > LIST_MAX {
        return corrupt("too many leases in one message");
    }
    wants.into_iter().map(spec_in).collect()
}

fn files_out(files: &[FileKey]) -> Vec<Bytes> {
    files.iter().map(|f| f.as_bytes().clone()).collect()
}

fn files_in(files: Vec<Bytes>) -> Result<Vec<FileKey>> {
    if files.len() > EXCEPTIONS_MAX {
        return corrupt("too many exceptions in one lease");
    }
    files.into_iter().map(|file| FileKey::new(detached(&file))).collect()
}

fn exceptions_in(files: Vec<Bytes>, scope: &Scope) -> Result<Vec<FileKey>> {
    if !files.is_empty() && !matches!(scope, Scope::Dir(_)) {
        return corrupt("only a directory lease can have exceptions");
    }
    files_in(files)
}

fn claim_out(c: &Claim) -> control::LeaseClaim {
    control::LeaseClaim {
        scope: scope_out(&c.scope),
        exclusive: c.mode == Mode::Exclusive,
        number: c.number.0,
        exceptions: files_out(&c.exceptions),
        unflushed: c.is_unflushed,
    }
}

fn claim_in(c: control::LeaseClaim) -> Result<Claim> {
    let scope = scope_in(c.scope)?;
    let exceptions = exceptions_in(c.exceptions, &scope)?;
    Ok(Claim { scope, mode: mode(c.exclusive), number: GrantNumber(c.number), exceptions, is_unflushed: c.unflushed })
}

fn reason_out(r: RefusalReason) -> i32 {
    let code = match r {
        RefusalReason::Fenced => control::LeaseReason::Fenced,
        RefusalReason::Unknown => control::LeaseReason::Unknown,
        RefusalReason::QueueFull => control::LeaseReason::QueueFull,
        RefusalReason::TooMany => control::LeaseReason::TooMany,
        RefusalReason::Conflict => control::LeaseReason::Conflict,
    };
    code.into()
}

fn reason_in(code: control::LeaseReason) -> Result<RefusalReason> {
    match code {
        control::LeaseReason::Fenced => Ok(RefusalReason::Fenced),
        control::LeaseReason::Unknown => Ok(RefusalReason::Unknown),
        control::LeaseReason::QueueFull => Ok(RefusalReason::QueueFull),
        control::LeaseReason::TooMany => Ok(RefusalReason::TooMany),
        control::LeaseReason::Conflict => Ok(RefusalReason::Conflict),
        control::LeaseReason::None => corrupt("refusal has no reason"),
    }
}

fn peek_out(Peek { asker, request, answer, .. }: &Peek) -> Option<control::LeasePeek> {
    let attr = if let Some(Peeked::Dirty(attr)) = answer { attr.as_deref().cloned() } else { None };
    let node = attr.map(|attr| node_to_wire(&Node { locator: Bytes::new(), version: Bytes::new(), attr }));
    let is_dirty = answer.as_ref().map(|answer| *answer != Peeked::Flushed);
    Some(control::LeasePeek { asker: asker.0, request: request.0, is_dirty, node })
}

fn peek_in(scope: Option<control::LeaseScope>, peek: control::LeasePeek) -> Result<Peek> {
    let attr = peek.node.map(node_from_wire).transpose()?.map(|node| Box::new(node.attr));
    let answer = peek.is_dirty.map(|is_dirty| if is_dirty { Peeked::Dirty(attr) } else { Peeked::Flushed });
    Ok(Peek { asker: SessionId(peek.asker), request: RequestId(peek.request), scope: scope_in(scope)?, answer })
}

/// Encodes a message from a mount.
pub fn up_to_wire(up: &ClientMessage) -> control::LeaseClientMessage {
    let ask = match up {
        ClientMessage::Hello { session, incarnation } => {
            ClientMessageKind::Hello(control::LeaseHello { session: session.0, incarnation: incarnation.0 })
        }
        ClientMessage::Renew { renewal } => ClientMessageKind::Renew(control::LeaseRenew { renewal: *renewal }),
        ClientMessage::Lease(LeaseRequest::Acquire { request, wants }) => {
            ClientMessageKind::Acquire(control::LeaseAcquire {
                request: request.0,
                requests: wants.iter().map(spec_out).collect(),
            })
        }
        ClientMessage::Lease(LeaseRequest::Cancel { wants }) => {
            ClientMessageKind::Cancel(control::LeaseCancel { requests: wants.iter().map(spec_out).collect() })
        }
        ClientMessage::Lease(LeaseRequest::Release { scope, number, keep_shared, unflushed }) => {
            ClientMessageKind::Release(control::LeaseRelease {
                scope: scope_out(scope),
                number: number.0,
                keep_shared: *keep_shared,
                unflushed: files_out(unflushed),
                ..Default::default()
            })
        }
        // No grant has the number 0, so a master without these messages releases nothing.
        ClientMessage::Lease(ask @ (LeaseRequest::Delay { scope } | LeaseRequest::Split { scope })) => {
            let split = matches!(ask, LeaseRequest::Split { .. });
            ClientMessageKind::Release(control::LeaseRelease { scope: scope_out(scope), split, ..Default::default() })
        }
        ClientMessage::Lease(LeaseRequest::Peek(peek)) => {
            let scope = scope_out(&peek.scope);
            let peek = peek_out(peek);
            ClientMessageKind::Release(control::LeaseRelease { scope, peek, ..Default::default() })
        }
        ClientMessage::Locks(state) => ClientMessageKind::Locks(lock::state_out(state)),
        ClientMessage::Lease(LeaseRequest::Reclaim { request, term, claims, part, parts, locks }) => {
            ClientMessageKind::Reclaim(control::LeaseReclaim {
                request: request.0,
                term: *term,
                claims: claims.iter().map(claim_out).collect(),
                part: u32::try_from(*part).unwrap_or(u32::MAX),
                parts: u32::try_from(*parts).unwrap_or(u32::MAX),
                locks: locks.iter().map(lock::state_out).collect(),
            })
        }
    };
    control::LeaseClientMessage { kind: Some(ask) }
}

/// Decodes and validates a message from a mount.
///
/// # Errors
/// Returns [`Kind::Corrupt`], [`Kind::Invalid`] or [`Kind::NameTooLong`] if the message is invalid.
pub fn up_from_wire(message: control::LeaseClientMessage) -> Result<ClientMessage> {
    Ok(match required(message.kind, "lease message is empty")? {
        ClientMessageKind::Hello(h) => {
            ClientMessage::Hello { session: SessionId(h.session), incarnation: Incarnation(h.incarnation) }
        }
        ClientMessageKind::Renew(r) => ClientMessage::Renew { renewal: r.renewal },
        ClientMessageKind::Locks(s) => ClientMessage::Locks(lock::state_in(s)?),
        ClientMessageKind::Acquire(a) => {
            ClientMessage::Lease(LeaseRequest::Acquire { request: RequestId(a.request), wants: specs_in(a.requests)? })
        }
        ClientMessageKind::Cancel(c) => ClientMessage::Lease(LeaseRequest::Cancel { wants: specs_in(c.requests)? }),
        ClientMessageKind::Release(control::LeaseRelease { scope, peek: Some(peek), .. }) => {
            ClientMessage::Lease(LeaseRequest::Peek(peek_in(scope, peek)?))
        }
        ClientMessageKind::Release(r) if r.number == 0 => {
            let scope = scope_in(r.scope)?;
            ClientMessage::Lease(if r.split { LeaseRequest::Split { scope } } else { LeaseRequest::Delay { scope } })
        }
        ClientMessageKind::Release(r) => ClientMessage::Lease(LeaseRequest::Release {
            scope: scope_in(r.scope)?,
            number: GrantNumber(r.number),
            keep_shared: r.keep_shared,
            unflushed: files_in(r.unflushed)?,
        }),
        ClientMessageKind::Reclaim(r) => {
            if r.claims.len() > LIST_MAX || r.part >= r.parts {
                return corrupt("reclaim has too many claims or an invalid part number");
            }
            let claims = r.claims.into_iter().map(claim_in).collect::<Result<Vec<_>>>()?;
            let request = RequestId(r.request);
            let part = r.part as usize;
            let parts = r.parts as usize;
            let locks = r.locks.into_iter().map(lock::state_in).collect::<Result<Vec<_>>>()?;
            if part > 0 && !locks.is_empty() {
                return corrupt("locks must be reclaimed in the first part");
            }
            ClientMessage::Lease(LeaseRequest::Reclaim { request, term: r.term, claims, part, parts, locks })
        }
    })
}

/// Encodes a hint, which reports a change at the origin.
pub fn hint_to_wire(hint: &Hint) -> control::BucketHint {
    let renamed = hint.renamed.as_ref().map(|r| control::DirRenamed {
        source: Bytes::copy_from_slice(&r.source.0),
        by: r.by,
        from: r.from.clone(),
        to: r.to.clone(),
        dir: r.dir.clone(),
        name: r.name.clone(),
    });
    control::BucketHint { bucket: hint.bucket.clone(), keys: hint.keys.clone(), renamed }
}

/// Decodes and validates a hint.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the hint has too many keys, an oversized key or an invalid rename.
pub fn hint_from_wire(h: control::BucketHint) -> Result<Hint> {
    if h.keys.len() > HINT_KEYS_MAX || h.keys.iter().any(|k| k.len() > KEY_BYTES_MAX) {
        return corrupt("hint has too many keys or an oversized key");
    }
    let renamed = h.renamed.map(|r| {
        let is_long = [&r.from, &r.to, &r.dir].iter().any(|l| l.len() > LOCATOR_BYTES_MAX) || !valid_name(&r.name);
        let source = match <[u8; 16]>::try_from(&r.source[..]) {
            Ok(source) if !is_long => source,
            _ => return corrupt("hint has an invalid directory rename"),
        };
        let [from, to, dir, name] = [r.from, r.to, r.dir, r.name].map(|field| detached(&field));
        Ok(Renamed { source: SourceId(source), by: r.by, from, to, dir, name })
    });
    let keys = h.keys.iter().map(|key| detached(key)).collect();
    Ok(Hint { bucket: h.bucket, keys, renamed: renamed.transpose()? })
}

/// Encodes a message from the leader.
pub fn down_to_wire(down: &ServerMessage) -> control::LeaseServerMessage {
    let notice = match down {
        ServerMessage::Welcome(w) => ServerMessageKind::Welcome(control::LeaseWelcome {
            term: w.term,
            lease_ms: millis(w.lease),
            margin_ms: millis(w.margin),
        }),
        ServerMessage::Renewed { renewal } => ServerMessageKind::Renewed(control::LeaseRenewed { renewal: *renewal }),
        ServerMessage::Lock(notice) => lock::notice_out(notice),
        ServerMessage::Hint(hint) => ServerMessageKind::Hint(hint_to_wire(hint)),
        ServerMessage::NotRenewed { renewal, reason } => {
            ServerMessageKind::NotRenewed(control::LeaseNotRenewed { renewal: *renewal, reason: reason_out(*reason) })
        }
        ServerMessage::Lease(LeaseNotice::Grant {
            request,
            requested: asked,
            scope,
            mode,
            number,
            exceptions,
            unflushed,
            quiet,
        }) => ServerMessageKind::Grant(control::LeaseGrant {
            request: request.0,
            requested: scope_out(asked),
            scope: scope_out(scope),
            exclusive: *mode == Mode::Exclusive,
            number: number.0,
            exceptions: files_out(exceptions),
            unflushed: files_out(unflushed),
            quiet_us: quiet.as_micros() as u64,
        }),
        ServerMessage::Lease(LeaseNotice::Recall { scope, number, keep_shared }) => {
            ServerMessageKind::Recall(control::LeaseRecall {
                scope: scope_out(scope),
                number: number.0,
                keep_shared: *keep_shared,
                peek: None,
            })
        }
        ServerMessage::Lease(LeaseNotice::Peek(peek)) => {
            let scope = scope_out(&peek.scope);
            let peek = peek_out(peek);
            ServerMessageKind::Recall(control::LeaseRecall { scope, peek, ..Default::default() })
        }
        ServerMessage::Lease(LeaseNotice::Refuse { request, requested: asked, reason }) => {
            ServerMessageKind::Refuse(control::LeaseRefuse {
                request: request.0,
                requested: scope_out(asked),
                reason: reason_out(*reason),
            })
        }
    };
    control::LeaseServerMessage { kind: Some(notice) }
}

/// Decodes and validates a message from the leader.
///
/// # Errors
/// See [`up_from_wire`].
pub fn down_from_wire(message: control::LeaseServerMessage) -> Result<ServerMessage> {
    Ok(match required(message.kind, "lease message is empty")? {
        ServerMessageKind::Welcome(w) => ServerMessage::Welcome(Welcome::new(w.term, w.lease_ms, w.margin_ms)?),
        ServerMessageKind::Renewed(r) => ServerMessage::Renewed { renewal: r.renewal },
        ServerMessageKind::Hint(h) => ServerMessage::Hint(hint_from_wire(h)?),
        ServerMessageKind::LockAck(h) => ServerMessage::Lock(lock::ack_in(h)?),
        ServerMessageKind::LockResolved(s) => ServerMessage::Lock(lock::verdict_in(s)?),
        ServerMessageKind::NotRenewed(r) => {
            ServerMessage::NotRenewed { renewal: r.renewal, reason: reason_in(r.reason())? }
        }
        ServerMessageKind::Grant(g) => {
            let scope = scope_in(g.scope)?;
            ServerMessage::Lease(LeaseNotice::Grant {
                request: RequestId(g.request),
                requested: scope_in(g.requested)?,
                exceptions: exceptions_in(g.exceptions, &scope)?,
                unflushed: files_in(g.unflushed)?,
                scope,
                mode: mode(g.exclusive),
                number: GrantNumber(g.number),
                quiet: Duration::from_micros(g.quiet_us),
            })
        }
        ServerMessageKind::Recall(control::LeaseRecall { scope, peek: Some(peek), .. }) => {
            ServerMessage::Lease(LeaseNotice::Peek(peek_in(scope, peek)?))
        }
        ServerMessageKind::Recall(r) => ServerMessage::Lease(LeaseNotice::Recall {
            scope: scope_in(r.scope)?,
            number: GrantNumber(r.number),
            keep_shared: r.keep_shared,
        }),
        ServerMessageKind::Refuse(r) => ServerMessage::Lease(LeaseNotice::Refuse {
            request: RequestId(r.request),
            reason: reason_in(r.reason())?,
            requested: scope_in(r.requested)?,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::SourceId;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    fn dir() -> impl Strategy<Value = DirKey> {
        (any::<[u8; 16]>(), vec(any::<u8>(), 0..40)).prop_map(|(s, k)| DirKey::new(SourceId(s), &k).expect("short"))
    }

    fn file() -> impl Strategy<Value = FileKey> {
        vec(any::<u8>(), 0..40).prop_map(|b| FileKey::new(b.into()).expect("short"))
    }

    fn scope() -> impl Strategy<Value = Scope> {
        prop_oneof![
            dir().prop_map(Scope::Dir),
            (dir(), file()).prop_map(|(d, f)| Scope::File(d, f)),
            dir().prop_map(Scope::Subtree)
        ]
    }

    fn want() -> impl Strategy<Value = LeaseSpec> {
        (scope(), any::<bool>()).prop_map(|(scope, x)| {
            let mode = mode(x || matches!(scope, Scope::Subtree(_)));
            LeaseSpec { scope, mode }
        })
    }

    /// Generates a scope with exceptions (excluded files) that are valid for it.
    fn held() -> impl Strategy<Value = (Scope, Vec<FileKey>)> {
        (scope(), vec(file(), 0..4)).prop_map(|(s, f)| match s {
            Scope::Dir(_) => (s, f),
            s => (s, Vec::new()),
        })
    }

    fn claim() -> impl Strategy<Value = Claim> {
        (held(), any::<bool>(), any::<u64>()).prop_map(|((scope, exceptions), x, n)| Claim {
            scope,
            mode: mode(x),
            number: GrantNumber(n),
            exceptions,
            is_unflushed: n % 2 == 0,
        })
    }

    fn peek() -> impl Strategy<Value = Peek> {
        let attr = Box::new(efc_common::node::Attr::object(7, Default::default()));
        let answers = vec![None, Some(Peeked::Flushed), Some(Peeked::Dirty(None)), Some(Peeked::Dirty(Some(attr)))];
        (any::<(u64, u64)>(), scope(), proptest::sample::select(answers)).prop_map(|((s, r), scope, answer)| Peek {
            asker: SessionId(s),
            request: RequestId(r),
            scope,
            answer,
        })
    }

    fn up() -> impl Strategy<Value = ClientMessage> {
        prop_oneof![
            peek().prop_map(|peek| ClientMessage::Lease(LeaseRequest::Peek(peek))),
            any::<(u64, u64)>()
                .prop_map(|(s, i)| ClientMessage::Hello { session: SessionId(s), incarnation: Incarnation(i) }),
            any::<u64>().prop_map(|renewal| ClientMessage::Renew { renewal }),
            (any::<u64>(), vec(want(), 0..5))
                .prop_map(|(r, wants)| ClientMessage::Lease(LeaseRequest::Acquire { request: RequestId(r), wants })),
            vec(want(), 0..5).prop_map(|wants| ClientMessage::Lease(LeaseRequest::Cancel { wants })),
            scope().prop_map(|scope| ClientMessage::Lease(LeaseRequest::Delay { scope })),
            scope().prop_map(|scope| ClientMessage::Lease(LeaseRequest::Split { scope })),
            (held(), 1..u64::MAX, any::<bool>()).prop_map(|((scope, unflushed), n, keep_shared)| {
                ClientMessage::Lease(LeaseRequest::Release { scope, number: GrantNumber(n), keep_shared, unflushed })
            }),
            (any::<u64>(), any::<u64>(), vec(claim(), 0..4), 0usize..5, 1usize..5).prop_map(
                |(r, term, claims, part, more)| {
                    let request = RequestId(r);
                    ClientMessage::Lease(LeaseRequest::Reclaim {
                        request,
                        term,
                        claims,
                        part,
                        parts: part + more,
                        locks: vec![],
                    })
                }
            ),
            (any::<u64>(), vec(lock::tests::state(), 0..3)).prop_map(|(term, locks)| {
                let request = RequestId(1);
                ClientMessage::Lease(LeaseRequest::Reclaim { request, term, claims: vec![], part: 0, parts: 1, locks })
            }),
            lock::tests::state().prop_map(ClientMessage::Locks),
        ]
    }

    fn reason() -> impl Strategy<Value = RefusalReason> {
        proptest::sample::select(vec![
            RefusalReason::Fenced,
            RefusalReason::Unknown,
            RefusalReason::QueueFull,
            RefusalReason::TooMany,
            RefusalReason::Conflict,
        ])
    }

    fn down() -> impl Strategy<Value = ServerMessage> {
        prop_oneof![
            (any::<u64>(), 1u64..1_000_000, any::<u64>()).prop_map(|(term, lease, margin)| {
                ServerMessage::Welcome(Welcome::new(term, lease, margin % lease).expect("valid timings"))
            }),
            any::<u64>().prop_map(|renewal| ServerMessage::Renewed { renewal }),
            (any::<u64>(), reason()).prop_map(|(renewal, reason)| ServerMessage::NotRenewed { renewal, reason }),
            (any::<(u64, u64, bool)>(), scope(), held()).prop_map(|((r, n, x), asked, (scope, exceptions))| {
                let request = RequestId(r);
                let number = GrantNumber(n);
                let mode = mode(x);
                let unflushed = Vec::from_iter(exceptions.first().cloned());
                ServerMessage::Lease(LeaseNotice::Grant {
                    request,
                    requested: asked,
                    scope,
                    mode,
                    number,
                    exceptions,
                    unflushed,
                    quiet: Duration::from_micros(n),
                })
            }),
            (scope(), any::<u64>(), any::<bool>()).prop_map(|(scope, n, keep_shared)| {
                ServerMessage::Lease(LeaseNotice::Recall { scope, number: GrantNumber(n), keep_shared })
            }),
            (any::<u64>(), scope(), reason()).prop_map(|(r, asked, reason)| {
                ServerMessage::Lease(LeaseNotice::Refuse { request: RequestId(r), requested: asked, reason })
            }),
            peek().prop_map(|peek| ServerMessage::Lease(LeaseNotice::Peek(peek))),
            lock::tests::notice().prop_map(ServerMessage::Lock),
            (any::<String>(), vec(vec(any::<u8>(), 0..30).prop_map(Bytes::from), 0..4))
                .prop_map(|(bucket, keys)| ServerMessage::Hint(Hint { bucket, keys, renamed: None })),
            (any::<[u8; 16]>(), any::<u64>(), "[a-z]{1,9}", "[a-z]{0,9}").prop_map(|(source, by, name, at)| {
                let source = SourceId(source);
                let [name, at] = [name, at].map(Bytes::from);
                let renamed = Renamed { source, by, from: at.clone(), to: name.clone(), dir: at, name };
                ServerMessage::Hint(Hint { renamed: Some(renamed), ..Hint::default() })
            }),
        ]
    }

    proptest! {
        #[test]
        fn messages_round_trip_and_do_not_keep_the_read_buffer(up in up(), down in down()) {
            let buffers = [up_to_wire(&up).encode_to_vec(), down_to_wire(&down).encode_to_vec()].map(Bytes::from);
            let got_up = up_from_wire(Message::decode(buffers[0].clone()).expect("decode")).expect("valid");
            let got_down = down_from_wire(Message::decode(buffers[1].clone()).expect("decode")).expect("valid");
            prop_assert!(buffers.iter().all(Bytes::is_unique));
            prop_assert_eq!((got_up, got_down), (up, down));
        }

        #[test]
        fn corrupted_messages_are_rejected_or_still_valid(up in up(), down in down(), at: usize, byte: u8, cut: usize) {
            for bytes in [up_to_wire(&up).encode_to_vec(), down_to_wire(&down).encode_to_vec()] {
                let mut bytes = bytes;
                if !bytes.is_empty() {
                    let n = bytes.len();
                    bytes[at % n] = byte;
                    bytes.truncate(1 + cut % n);
                }
                // Any message that is accepted must survive a round trip.
                if let Some(up) = control::LeaseClientMessage::decode(&bytes[..]).ok().and_then(|m| up_from_wire(m).ok()) {
                    prop_assert_eq!(up_from_wire(up_to_wire(&up)).expect("round trip"), up);
                }
                if let Some(down) = control::LeaseServerMessage::decode(&bytes[..]).ok().and_then(|m| down_from_wire(m).ok()) {
                    prop_assert_eq!(down_from_wire(down_to_wire(&down)).expect("round trip"), down);
                }
            }
        }
    }

    fn wire_scope(kind: i32, dir: usize, file: usize) -> Option<control::LeaseScope> {
        Some(control::LeaseScope { kind, dir: vec![0; dir].into(), file: vec![0; file].into() })
    }

    #[test]
    fn bounds_are_checked() {
        let release = |scope| {
            let r = control::LeaseRelease { scope, number: 1, ..Default::default() };
            up_from_wire(control::LeaseClientMessage { kind: Some(ClientMessageKind::Release(r)) })
        };
        assert!(
            release(wire_scope(1, 16, 0)).is_ok() && release(wire_scope(2, 16 + KEY_BYTES_MAX, KEY_BYTES_MAX)).is_ok()
        );
        for (kind, dir, file) in [
            (0, 16, 0),
            (4, 16, 0),
            (1, 15, 0),
            (1, 16, 1),
            (3, 16, 1),
            (1, 17 + KEY_BYTES_MAX, 0),
            (2, 16, 1 + KEY_BYTES_MAX),
        ] {
            assert!(release(wire_scope(kind, dir, file)).is_err(), "{kind} {dir} {file}");
        }
        assert!(release(None).is_err());
        let want = |exclusive| control::LeaseSpec { scope: wire_scope(3, 16, 0), exclusive };
        let acquire = |wants| {
            up_from_wire(control::LeaseClientMessage {
                kind: Some(ClientMessageKind::Acquire(control::LeaseAcquire { request: 1, requests: wants })),
            })
        };
        assert!(acquire(vec![want(true); LIST_MAX]).is_ok());
        assert!(acquire(vec![want(true); LIST_MAX + 1]).is_err());
        assert!(acquire(vec![want(false)]).is_err());
        let reclaim = |part, parts| {
            let r = control::LeaseReclaim { part, parts, ..Default::default() };
            up_from_wire(control::LeaseClientMessage { kind: Some(ClientMessageKind::Reclaim(r)) })
        };
        assert!(reclaim(0, 1).is_ok() && reclaim(0, 0).is_err() && reclaim(2, 2).is_err());
        assert!(up_from_wire(control::LeaseClientMessage { kind: None }).is_err());
        assert!(down_from_wire(control::LeaseServerMessage { kind: None }).is_err());
        assert!(Welcome::new(1, 1000, 1000).is_err() && Welcome::new(1, u64::MAX, 0).is_err());
    }
}
