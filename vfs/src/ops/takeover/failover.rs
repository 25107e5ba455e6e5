//! Lets a new mount process (the successor) resume the requests and open files of the previous one
//! (the predecessor). See `docs/design/failover.md`.
//!
//! The kernel resends unanswered requests after a takeover, but some changes must not run twice.
//! [`TrackedRequest::begin`] therefore records each such attempt before it goes to the origin. The
//! reply is also recorded before it is sent.
//!
//! If the successor finds a recorded reply, it sends that reply again. If it finds only an attempt,
//! the request is *in doubt*. The successor repeats the request and checks whether the first
//! attempt explains any error. For example, a repeated MKDIR may find the directory that the first
//! attempt created (see [`efc_backend::tree::Tree::in_doubt`]).

use crate::inodes::Namespace;
use crate::journal::Journal;
use crate::lease::Succession;
use crate::lock::InheritedLocks;
use crate::ops::data::modes::OpenModes;
use crate::ops::data::open::OpenFiles;
use crate::ops::data::uploads::WritePath;
use crate::ops::leases::freshness::Leasing;
use crate::pending::ChangeLog;
use crate::{Caller, Keeper, SourceItem};
use efc_backend::tree::DynTree;
use efc_client::lease::StandIn;
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, SessionId};
use efc_common::{Error, Kind, Result};
use efc_proto::state::{self, attempt};
use std::collections::HashMap;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tracing::{error, warn};

const SESSION_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that lets the mount outlive this process.
pub(crate) struct Journaling {
    /// Records inodes, open files and locks.
    pub(crate) journal: Arc<Journal>,
    pub(crate) keeper: Arc<dyn Keeper>,
}

/// A request that must take effect only once, even if the kernel resends it.
pub(crate) struct TrackedRequest {
    /// The kernel's id for the request.
    pub(crate) unique: u64,
    /// The attempt that the predecessor recorded for this request.
    prior_attempt: Option<state::Attempt>,
}

impl TrackedRequest {
    /// Returns whether the predecessor may already have applied the request.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.prior_attempt.is_some()
    }

    /// Returns the offset at which the predecessor was going to append.
    pub(crate) fn appended_at(&self) -> Option<u64> {
        match self.prior_attempt.as_ref()?.what.as_ref()? {
            attempt::What::Append(a) => Some(a.offset),
            attempt::What::Rename(_) => None,
        }
    }

    /// Records the attempt and returns the tree to run it on. Call this just before the change,
    /// when the request has nothing left to wait for.
    ///
    /// # Errors
    /// Fails if the mount is read-only or there is no memory for the record.
    pub(crate) fn begin(&self, handover: &Handover, what: Option<attempt::What>) -> Result<DynTree> {
        let tree = handover.writes.tree()?;
        if let Some(failover) = &handover.failover {
            failover.keeper.begin(self.unique, state::Attempt { what, ..Default::default() })?;
        }
        let doubtful = if self.is_in_doubt() { tree.in_doubt() } else { None };
        Ok(doubtful.unwrap_or_else(|| tree.clone()))
    }
}

impl Journaling {
    /// Starts the journal of `namespace` and `changes`. After a takeover, it continues from
    /// `inherited`, and `staged` holds the predecessor's staging files.
    pub(crate) fn start(
        keeper: Arc<dyn Keeper>,
        namespace: &mut Namespace,
        changes: &dyn ChangeLog,
        inherited: Option<&state::Checkpoint>,
        staged: HashMap<u64, OwnedFd>,
    ) -> Result<Journaling> {
        let (state, staged) = match inherited {
            Some(state) => (state, staged),
            None => (&changes.checkpoint(namespace.checkpoint()), HashMap::new()),
        };
        let nodes = keeper.clone();
        let keep = move |fd: BorrowedFd<'_>| nodes.keep(SourceItem::Nodes, "", Some(fd));
        let journal = Arc::new(Journal::new(state, Box::new(keep))?);
        changes.preserve(&keeper, &journal, (state, staged))?;
        namespace.set_journal(journal.clone());
        Ok(Journaling { journal, keeper })
    }

    /// Returns the state and callback that carry the lease session across takeovers.
    pub(crate) fn succession(
        &self,
        last: Option<(SessionId, Incarnation)>,
        stand_in: Option<StandIn>,
        locks: Vec<InheritedLocks>,
        is_successor: bool,
    ) -> Succession {
        let keeper = self.keeper.clone();
        let keep = move |session: SessionId, incarnation: Incarnation| {
            if let Err(e) = keeper.keep(SourceItem::Session, &session_text(session, incarnation), None) {
                warn!(error = %e, "cannot save the session in the supervisor; a successor would have to open a \
                    new one");
            }
        };
        let has_unleased_cache = is_successor && last.is_none();
        Succession { last, stand_in, keep: Box::new(keep), journal: self.journal.clone(), locks, has_unleased_cache }
    }
}

/// Encodes a session and its incarnation for the supervisor.
fn session_text(session: SessionId, incarnation: Incarnation) -> String {
    format!("{} {}", session.0, incarnation.0)
}

/// Parses the session and incarnation that the supervisor has kept.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the text is malformed.
pub(crate) fn session_from(text: &str) -> Result<(SessionId, Incarnation)> {
    let numbers = text.split_once(' ').and_then(|(s, i)| Some((s.parse().ok()?, i.parse().ok()?)));
    let (session, incarnation) =
        numbers.ok_or_else(|| Error::new(Kind::Corrupt, "cannot parse the session of the previous mount process"))?;
    Ok((SessionId(session), Incarnation(incarnation)))
}

/// Gives up the predecessor's pending removals unless its session is alive. Once its leases have
/// ended, another mount may have written the same bytes under the same names.
pub(crate) async fn check_inherited_removals(
    master: &MasterClient,
    (session, incarnation): (SessionId, Incarnation),
    changes: &dyn ChangeLog,
) {
    let master = master.with_deadline(SESSION_CHECK_TIMEOUT);
    if !changes.pending().is_empty() && master.keep_session(session, incarnation).await.is_err() {
        changes.lose_leases();
    }
}

/// Records what a successor needs in order to take over.
pub(crate) struct Handover {
    /// `None` disables failover.
    pub(crate) failover: Option<Journaling>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) modes: Arc<OpenModes>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
}

impl Handover {
    /// Starts tracking a request. For a resent request, loads the predecessor's attempt.
    pub(crate) fn track(&self, by: &Caller) -> TrackedRequest {
        let failover = if by.resent { self.failover.as_ref() } else { None };
        TrackedRequest { unique: by.unique, prior_attempt: failover.and_then(|f| f.keeper.begun_before(by.unique)) }
    }

    /// Returns all journaled state except the inodes.
    fn snapshot(&self) -> state::Checkpoint {
        let (mut handles, hidden) = self.files.checkpoint();
        handles.extend(self.modes.checkpoint());
        let locks = self.leasing.locks().map_or_default(|tracker| tracker.checkpoint());
        let empty = state::Checkpoint { has_ended_opens: self.modes.has_ended(), ..self.namespace.empty_checkpoint() };
        self.writes.changes.checkpoint(state::Checkpoint { handles, silly_renamed: hidden, locks, ..empty })
    }

    /// Commits the journal, and compacts it if necessary. Call this before a reply, so that a
    /// successor knows everything that the kernel knows.
    pub(crate) fn commit_journal(&self) {
        let Some(failover) = &self.failover else { return };
        let written = match failover.journal.commit() {
            Ok(true) => failover.journal.compact(&*self.namespace, || self.snapshot()),
            other => other.map(drop),
        };
        if let Err(e) = written {
            error!(error = %e, "cannot write the journal; the mount would not survive a crash of this process");
        }
    }

    /// Passes the descriptor of an open file to the supervisor before the file is unlinked. A
    /// successor could not reopen the file by name.
    pub(crate) fn keep_file(&self, node: u64) {
        let (Some(failover), Some(file)) = (&self.failover, self.files.any(node)) else { return };
        if let Some(fd) = file.descriptor()
            && self.files.keep(node)
            && let Err(e) = failover.keeper.keep(SourceItem::File(node), "", Some(fd))
        {
            warn!(node, error = %e, "cannot pass an unlinked open file to the supervisor; it would not survive \
                a takeover");
        }
    }

    /// Asks the supervisor to close the descriptor that [`Handover::keep_file`] passed to it.
    pub(crate) fn drop_file(&self, node: u64) {
        if let Some(failover) = &self.failover
            && let Err(e) = failover.keeper.discard(SourceItem::File(node))
        {
            warn!(node, error = %e, "a removed file stays open in the supervisor");
        }
    }
}
