//! Keeps cached data from a caller whose keys the store would refuse (decision 0065).
//!
//! A *consent* says that the store has let one identity read a file of one directory. A fetch with
//! the caller's keys gives that for free. Otherwise a worker sends the store one request, and
//! leaves the answer with the directory's owner, where the other workers find it.

use crate::flight::FileVersion;
use crate::neighbours::Neighbours;
use crate::source::AttachedSource;
use bytes::Bytes;
use efc_common::id::ContentId;
use efc_common::metrics::counter;
use efc_common::recent::Recent;
use efc_common::ring::RingKey;
use efc_common::source::SourceKind;
use efc_common::task::TaskGroup;
use efc_common::{Kind, Result};
use efc_proto::data;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, timeout_at};

/// An older consent is checked again at its next use. It holds until the store refuses, so cached
/// data outlasts an outage.
const RECHECK_AFTER: Duration = Duration::from_mins(15);
/// How long workers wait for the one that is asking the store.
const TURN: Duration = Duration::from_secs(1);
/// Two generations take about 9 MiB.
const GENERATION: usize = 100_000;

/// What an identity may do in a directory.
#[derive(Clone, Copy)]
pub(crate) enum Right {
    Read,
    List,
    ListSubtree,
}

/// Names one consent without revealing the identity's keys.
#[derive(Clone, Copy)]
struct Token {
    id: ContentId,
    /// Its owner also keeps the directory's listing.
    keeper: RingKey,
}

impl Token {
    /// Returns `None` for a source that needs no consent.
    fn new(source: &AttachedSource, right: Right, dir: &[u8]) -> Option<Token> {
        // A Hub decides for a whole repository, with all its commits.
        let dir = if source.spec.kind == SourceKind::Hub { &[] } else { dir };
        let id = ContentId::of(&[&source.identity?.0, &[right as u8], dir]);
        Some(Token { id, keeper: RingKey::directory(source.store, dir) })
    }

    fn to_read(file: &FileVersion) -> Option<Token> {
        let end = file.locator.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        Token::new(&file.source, Right::Read, &file.locator[..end])
    }

    fn message(self, is_given: bool) -> data::Consent {
        data::Consent { token: self.id.0.to_vec().into(), is_given }
    }
}

/// The consents that a worker knows.
pub(crate) struct Consents {
    /// When each was last given or checked.
    given: Mutex<Recent<ContentId, Instant>>,
    /// The questions that this worker has under way.
    asking: Mutex<HashMap<ContentId, Arc<OnceCell<()>>>>,
    /// Until when some worker has the turn to ask the store.
    turns: Mutex<Recent<ContentId, Instant>>,
    /// What the store has refused. Waiting for another worker's turn would only delay the error.
    refused: Mutex<Recent<ContentId, ()>>,
    added: Notify,
    neighbours: Arc<OnceLock<Arc<Neighbours>>>,
    tasks: TaskGroup,
}

impl Consents {
    pub(crate) fn new(neighbours: Arc<OnceLock<Arc<Neighbours>>>, tasks: TaskGroup) -> Arc<Consents> {
        Arc::new(Consents {
            given: Mutex::new(Recent::new(GENERATION)),
            asking: Mutex::default(),
            turns: Mutex::new(Recent::new(GENERATION / 16)),
            refused: Mutex::new(Recent::new(GENERATION / 16)),
            added: Notify::new(),
            neighbours,
            tasks,
        })
    }

    /// Returns whether the caller may have `file` without a wait.
    pub(crate) fn allows(self: &Arc<Self>, file: &FileVersion) -> bool {
        Token::to_read(file).is_none_or(|token| {
            self.holds(token, || probe_file(file.source.clone(), file.locator.clone(), file.version.clone()))
        })
    }

    /// Records that the store has sent a part of `file` to its caller's identity.
    pub(crate) fn note_fetch(&self, file: &FileVersion) {
        if let Some(token) = Token::to_read(file) {
            self.give(token);
        }
    }

    /// Records that the identity of `source` has listed `dir` itself.
    pub(crate) fn note_listing(&self, source: &AttachedSource, right: Right, dir: &[u8]) {
        if let Some(token) = Token::new(source, right, dir) {
            self.given.lock().insert(token.id, Instant::now());
        }
    }

    /// Waits until the caller may have `file`.
    ///
    /// # Errors
    /// Returns what the store would answer if the file were not cached.
    pub(crate) async fn confirm(self: &Arc<Self>, file: &FileVersion) -> Result<()> {
        let probe = || probe_file(file.source.clone(), file.locator.clone(), file.version.clone());
        self.obtain(Token::to_read(file), probe).await
    }

    /// Waits until the caller may have a listing of `dir` that other keys have fetched. It must be
    /// able to list its source. Below that, the right to read `sample` will do, which the reads
    /// that follow need anyway.
    ///
    /// # Errors
    /// Returns what the store would answer to the caller's own listing.
    pub(crate) async fn confirm_listing(
        self: &Arc<Self>,
        source: &Arc<AttachedSource>,
        (right, dir): (Right, &Bytes),
        sample: Option<FileVersion>,
    ) -> Result<()> {
        let list = async |right, dir: &Bytes| {
            self.obtain(Token::new(source, right, dir), || probe_listing(source.clone(), right, dir.clone())).await
        };
        if Token::new(source, right, dir).is_none_or(|token| self.given.lock().get(&token.id).is_none())
            && let Some(file) = sample
            && list(Right::List, &source.spec.path.clone().into()).await.is_ok()
            && self.confirm(&file).await.is_ok()
        {
            return Ok(());
        }
        list(right, dir).await
    }

    /// Serves another worker's message, and returns whether the consent is known.
    pub(crate) async fn answer(&self, id: ContentId, is_given: bool) -> bool {
        if is_given {
            self.add(id);
        }
        let is_known = || self.given.lock().get(&id).is_some_and(|at| at.elapsed() < RECHECK_AFTER);
        let turn_end = {
            let mut turns = self.turns.lock();
            let running = turns.get(&id).copied().filter(|end| *end > Instant::now());
            if running.is_none() && !is_known() {
                turns.insert(id, Instant::now() + TURN);
            }
            running
        };
        loop {
            let added = self.added.notified();
            match turn_end {
                Some(end) if !is_known() && timeout_at(end, added).await.is_ok() => {}
                _ => return is_known(),
            }
        }
    }

    fn add(&self, id: ContentId) {
        self.given.lock().insert(id, Instant::now());
        self.added.notify_waiters();
    }

    /// Records the store's own answer, and passes it on unless that has happened recently.
    fn give(&self, token: Token) {
        if self.given.lock().get(&token.id).is_some_and(|at| at.elapsed() < RECHECK_AFTER / 2) {
            return;
        }
        self.add(token.id);
        if let Some(neighbours) = self.neighbours.get().cloned() {
            self.tasks.spawn(async move {
                neighbours.consult(token.keeper, token.message(true)).await;
            });
        }
    }

    /// Returns whether there is a consent, and has an old one checked in the background.
    fn holds<F>(self: &Arc<Self>, token: Token, probe: impl FnOnce() -> F) -> bool
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        match self.given.lock().get(&token.id) {
            None => return false,
            Some(at) if at.elapsed() < RECHECK_AFTER => return true,
            Some(at) => *at = Instant::now(),
        }
        let consents = self.clone();
        let probe = probe();
        self.tasks.spawn(async move {
            if probe.await.is_err_and(|e| e.is(Kind::PermissionDenied)) {
                consents.given.lock().remove(&token.id);
            }
        });
        true
    }

    async fn obtain<F>(self: &Arc<Self>, token: Option<Token>, probe: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let Some(token) = token.filter(|token| !self.holds(*token, &probe)) else { return Ok(()) };
        if self.refused.lock().get(&token.id).is_some() {
            probe().await?;
            self.refused.lock().remove(&token.id);
            self.give(token);
            return Ok(());
        }
        let question = {
            let mut asking = self.asking.lock();
            asking.retain(|_, question| Arc::strong_count(question) > 1);
            asking.entry(token.id).or_default().clone()
        };
        let ask = async || {
            let elsewhere = match self.neighbours.get() {
                Some(neighbours) => neighbours.consult(token.keeper, token.message(false)).await,
                None => None,
            };
            let is_known = match elsewhere {
                Some(is_known) => is_known,
                None => self.answer(token.id, false).await,
            };
            if is_known {
                self.add(token.id);
                return Ok(());
            }
            let answer = probe().await;
            if answer.as_ref().is_err_and(|e| !matches!(e.kind(), Kind::Timeout | Kind::Unavailable)) {
                self.refused.lock().insert(token.id, ());
            }
            answer.map(|()| self.give(token))
        };
        // A refusal may concern only one file, so each waiter then asks for its own.
        question.get_or_try_init(ask).await.copied()
    }
}

/// Asks the store whether the identity of `source` may read a file.
async fn probe_file(source: Arc<AttachedSource>, locator: Bytes, version: Bytes) -> Result<()> {
    counter!("efc_consent_requests_total").increment(1);
    // A mirror serves objects that the source may no longer have.
    if source.spec.mirror.is_none()
        && let Some(objects) = source.objects().await?
        && let Ok((_, metadata)) = objects.head(&locator).await
        && !metadata.needs_key_service()
    {
        return Ok(());
    }
    source.backend.read(&locator, &version, 0..1).await?.try_for_each(async |_| Ok(())).await
}

async fn probe_listing(source: Arc<AttachedSource>, right: Right, dir: Bytes) -> Result<()> {
    counter!("efc_consent_requests_total").increment(1);
    match right {
        Right::ListSubtree => source.backend.list_subtree(&dir, None).await.map(drop),
        Right::List | Right::Read => source.backend.list(&dir, None).await.map(drop),
    }
}
