//! Converts advisory lock messages between `control.proto` and the types in [`efc_common::lock`].
//! These messages travel on the lease stream (see [`crate::lease`]).
//!
//! Functions that end in `_out` encode. Functions that end in `_in` decode and validate.

use crate::control;
use crate::convert::{corrupt, detached, required};
use control::lease_server_message::Kind as ServerMessageKind;
use efc_common::Result;
use efc_common::lock::{
    LOCKS_MAX, Lock, LockFile, LockNotice, LockOwner, LockRequest, LockState, SPANS_MAX, Verdict, WaitMode,
};

fn range_out(l: &Lock) -> control::LockRange {
    control::LockRange { start: l.start, end: l.end, exclusive: l.exclusive }
}

fn range_in(l: control::LockRange) -> Result<Lock> {
    if l.end < l.start {
        return corrupt("lock range ends before it starts");
    }
    Ok(Lock { start: l.start, end: l.end, exclusive: l.exclusive })
}

fn request_out(w: &LockRequest) -> control::LockRequest {
    let wait_mode = match w.wait_mode {
        WaitMode::Test => control::LockWaitMode::Test,
        WaitMode::Try => control::LockWaitMode::Try,
        WaitMode::Wait => control::LockWaitMode::Wait,
    };
    control::LockRequest { id: w.id, lock: Some(range_out(&w.lock)), wait_mode: wait_mode.into() }
}

fn request_in(w: control::LockRequest) -> Result<LockRequest> {
    let wait_mode = match control::LockWaitMode::try_from(w.wait_mode) {
        Ok(control::LockWaitMode::Test) => WaitMode::Test,
        Ok(control::LockWaitMode::Try) => WaitMode::Try,
        Ok(control::LockWaitMode::Wait) => WaitMode::Wait,
        Err(_) => return corrupt("lock request has an unknown wait mode"),
    };
    Ok(LockRequest { id: w.id, lock: range_in(required(w.lock, "lock request has no range")?)?, wait_mode })
}

/// Encodes the locks that one owner holds and requests on a file.
pub fn state_out(s: &LockState) -> control::LockState {
    control::LockState {
        file: s.file.as_bytes().clone(),
        owner: s.owner.0,
        pid: s.pid,
        version: s.version,
        is_partial: s.spans.is_some(),
        spans: s.spans.iter().flatten().map(range_out).collect(),
        held: s.held.iter().map(range_out).collect(),
        requests: s.wants.iter().map(request_out).collect(),
    }
}

/// Decodes and validates the locks that one owner holds and requests on a file.
///
/// # Errors
/// Returns [`efc_common::Kind::Corrupt`] if there are too many locks or one of them is invalid.
pub fn state_in(s: control::LockState) -> Result<LockState> {
    if s.held.len().max(s.requests.len()) > LOCKS_MAX || s.spans.len() > SPANS_MAX {
        return corrupt("too many locks for one owner");
    }
    Ok(LockState {
        file: LockFile::from_bytes(detached(&s.file))?,
        owner: LockOwner(s.owner),
        pid: s.pid,
        version: s.version,
        spans: s.is_partial.then(|| s.spans.into_iter().map(range_in).collect()).transpose()?,
        held: s.held.into_iter().map(range_in).collect::<Result<_>>()?,
        wants: s.requests.into_iter().map(request_in).collect::<Result<_>>()?,
    })
}

pub(crate) fn notice_out(notice: &LockNotice) -> ServerMessageKind {
    match notice {
        LockNotice::Acknowledged { file, owner, version, takes_spans } => {
            ServerMessageKind::LockAck(control::LockAck {
                file: file.as_bytes().clone(),
                owner: owner.0,
                version: *version,
                takes_spans: *takes_spans,
            })
        }
        LockNotice::Resolved { file, owner, id, verdict } => {
            let (code, by, pid) = match verdict {
                Verdict::Granted => (control::LockVerdict::Granted, None, 0),
                Verdict::Denied { by, pid } => (control::LockVerdict::Denied, Some(range_out(by)), *pid),
                Verdict::Deadlock => (control::LockVerdict::Deadlock, None, 0),
                Verdict::TooMany => (control::LockVerdict::TooMany, None, 0),
            };
            let file = file.as_bytes().clone();
            let owner = owner.0;
            ServerMessageKind::LockResolved(control::LockResolved {
                id: *id,
                verdict: code.into(),
                by,
                pid,
                file,
                owner,
            })
        }
    }
}

pub(crate) fn ack_in(h: control::LockAck) -> Result<LockNotice> {
    Ok(LockNotice::Acknowledged {
        file: LockFile::from_bytes(detached(&h.file))?,
        owner: LockOwner(h.owner),
        version: h.version,
        takes_spans: h.takes_spans,
    })
}

pub(crate) fn verdict_in(s: control::LockResolved) -> Result<LockNotice> {
    let verdict = match control::LockVerdict::try_from(s.verdict) {
        Ok(control::LockVerdict::Granted) => Verdict::Granted,
        Ok(control::LockVerdict::Denied) => Verdict::Denied {
            by: range_in(required(s.by, "lock denial does not name the conflicting lock")?)?,
            pid: s.pid,
        },
        Ok(control::LockVerdict::Deadlock) => Verdict::Deadlock,
        Ok(control::LockVerdict::TooMany) => Verdict::TooMany,
        Err(_) => return corrupt("unknown lock verdict"),
    };
    Ok(LockNotice::Resolved {
        file: LockFile::from_bytes(detached(&s.file))?,
        owner: LockOwner(s.owner),
        id: s.id,
        verdict,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use efc_common::id::SourceId;
    use efc_common::lock::LOCK_FILE_BYTES_MAX;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn file() -> impl Strategy<Value = LockFile> {
        (any::<[u8; 16]>(), vec(any::<u8>(), 0..40)).prop_map(|(s, k)| LockFile::new(SourceId(s), &k).expect("valid"))
    }

    fn lock() -> impl Strategy<Value = Lock> {
        any::<(u64, u64, bool)>().prop_map(|(a, b, exclusive)| Lock { start: a.min(b), end: a.max(b), exclusive })
    }

    fn want() -> impl Strategy<Value = LockRequest> {
        let wait_mode = proptest::sample::select(vec![WaitMode::Test, WaitMode::Try, WaitMode::Wait]);
        (any::<u64>(), lock(), wait_mode).prop_map(|(id, lock, wait_mode)| LockRequest { id, lock, wait_mode })
    }

    pub(crate) fn state() -> impl Strategy<Value = LockState> {
        (file(), any::<(u64, u32, u64)>(), vec(lock(), 0..4), vec(want(), 0..4)).prop_map(
            |(file, (owner, pid, version), held, wants)| LockState {
                file,
                owner: LockOwner(owner),
                pid,
                version,
                spans: version.is_multiple_of(2).then(|| held.clone()),
                held,
                wants,
            },
        )
    }

    pub(crate) fn notice() -> impl Strategy<Value = LockNotice> {
        let verdict = prop_oneof![
            Just(Verdict::Granted),
            (lock(), any::<u32>()).prop_map(|(by, pid)| Verdict::Denied { by, pid }),
            Just(Verdict::Deadlock),
            Just(Verdict::TooMany)
        ];
        prop_oneof![
            (file(), any::<(u64, u64)>()).prop_map(|(file, (o, version))| LockNotice::Acknowledged {
                file,
                owner: LockOwner(o),
                version,
                takes_spans: o.is_multiple_of(2)
            }),
            (file(), any::<(u64, u64)>(), verdict).prop_map(|(file, (o, id), verdict)| LockNotice::Resolved {
                file,
                owner: LockOwner(o),
                id,
                verdict
            })
        ]
    }

    #[test]
    fn invalid_lock_messages_are_rejected() {
        let good = control::LockState::default();
        assert!(state_in(good.clone()).is_ok());
        let backwards = control::LockRange { start: 2, end: 1, exclusive: false };
        let many = vec![control::LockRange::default(); LOCKS_MAX + 1];
        let bad = [
            control::LockState { file: vec![0; LOCK_FILE_BYTES_MAX + 1].into(), ..good.clone() },
            control::LockState { held: vec![backwards], ..good.clone() },
            control::LockState { held: many, ..good.clone() },
            control::LockState { requests: vec![control::LockRequest::default()], ..good.clone() },
        ];
        assert!(bad.into_iter().all(|s| state_in(s).is_err()));
        assert!(verdict_in(control::LockResolved { verdict: 9, ..Default::default() }).is_err());
        assert!(verdict_in(control::LockResolved { verdict: 1, ..Default::default() }).is_err());
    }
}
