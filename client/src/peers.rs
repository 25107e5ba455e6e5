//! Presents the workers of a cluster as one cache.
//!
//! The ring assigns each 4 MiB block and each directory listing to an ordered list of workers, its
//! owners. [`Peers`] sends a request to the first owner and fails over to the second. Mounts and
//! admin commands create one `Peers` per source, and it pools [`crate::wire`] connections to each
//! worker.
//!
//! Blocks have owners in each zone (see [`crate::zone`]), and listings only in the whole ring.
//!
//! Invariants:
//! - All data that is copied into this process is verified against the checksums computed when it
//!   was fetched from the origin. A mismatch is counted and causes a failover.
//! - A dead worker costs one timeout in total, not one per read. Its circuit breaker opens and
//!   stays open until a background probe succeeds.
//! - A slow origin does not cause a failover, which would fetch the data twice. A silent worker is
//!   pinged on the same connection, and is abandoned only if the ping also fails.
//! - A read may come from a copy on another worker. Any failure there sends it to the owner.
//! - A worker that lags behind the others costs a fraction of a second, and is then avoided.
//! - Any worker of this protocol version stands in for owners of another.
//! - If no worker is available, the error is [`Kind::Unavailable`] and the caller reads from the
//!   origin itself. Origin errors, such as a stale or missing file, are returned unchanged.

mod admin;
mod backing;
mod exchange;
mod hedge;
mod locations;
mod many;
mod owed;
mod payload;
mod pool;
mod prefetch;
mod read;
mod request;
mod warm;
mod write;

pub use exchange::{Borrowed, Exchange, Lent, Loan};
pub use locations::DirectRead;
pub use many::{ManyStream, ReadItem};
pub use payload::{Chunk, Payload, SharedRun, Tier};
pub use prefetch::{HostCopy, PrefetchItem};
pub use read::ReadStream;
pub use warm::Replicas;

use crate::placement;
use crate::ring::RingWatch;
use crate::wire::{Identity, unexpected};
use crate::zone::{Zone, ZoneWatch};
use bytes::{Bytes, BytesMut};
use efc_common::block::block_of;
use efc_common::checksum::crc32c;
use efc_common::entries::Entries;
use efc_common::hedge::HedgeBudget;
use efc_common::id::{ContentId, SourceId, WorkerId};
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::policy::{CachePolicy, PinMark};
use efc_common::recent::Recent;
use efc_common::ring::{Member, RingKey};
use efc_common::source::{SourceKind, SourceSpec, StaticKeys};
use efc_common::task::TaskGroup;
use efc_common::throttle::{Rates, Throttle};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::entry_from_wire;
use efc_proto::data;
use efc_proto::frame::{Frame, Message};
use futures::future::join_all;
use locations::LocationCache;
use parking_lot::Mutex;
use pool::{KeyedSource, Pool};
use prost::Message as _;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};
use std::time::Duration;
use tokio::sync::Semaphore;

/// The maximum size of a directory listing from a worker.
const LISTING_BYTES_MAX: usize = 1 << 30;
/// The entries that a bucket lists with one request.
const PAGE_ENTRIES: u64 = 1000;
/// More files than a mount prefetches before it reads them.
const PUBLIC_GENERATION: usize = 50_000;

/// Identifies one version of a file for reads from a worker or the origin.
#[derive(Debug, Clone)]
pub struct FileRef {
    /// The hash of the source, `locator`, `version` and `size`. It decides who owns the file.
    pub content: ContentId,
    /// The opaque bytes with which the backend finds the file.
    pub locator: Bytes,
    /// The opaque bytes that identify the file's content.
    pub version: Bytes,
    /// The file size in bytes.
    pub size: u64,
    /// For whom the origin is read. The caller must know that this user may read the file.
    pub reader: Actor,
    /// Where the file is, if the workers need to know. See [`Peers::file`].
    pub place: Option<data::Place>,
    /// The pin for which the file is loaded or pinned.
    pub pin: Option<PinMark>,
}

impl FileRef {
    /// Refers to the version of a file of `source` that `node` describes.
    pub fn new(source: SourceId, node: Node) -> FileRef {
        let content = ContentId::new(source, &node.locator, &node.version, node.attr.size);
        FileRef {
            content,
            locator: node.locator,
            version: node.version,
            size: node.attr.size,
            reader: Actor::default(),
            place: None,
            pin: None,
        }
    }
}

/// The settings of a [`Peers`] client.
#[derive(Debug, Clone)]
pub struct PeersOptions {
    /// The timeout for a call. For a read, it includes all failovers.
    pub deadline: Duration,
    /// How long a worker may be silent before it is pinged. If the ping takes this long too, the
    /// request fails over to the next owner.
    pub silence_max: Duration,
    /// How long a worker must lag before a request is repeated at the next owner.
    pub hedge_after: Duration,
    /// The timeout for connecting, including the handshake.
    pub connect: Duration,
    /// The number of connections per worker that stay open. Load adds more.
    pub connections_per_worker: usize,
    /// The name of this host. Workers on the same host are reached through their Unix socket.
    pub host: String,
    /// The availability zone. If it is empty, the host's zone counts.
    pub zone: String,
    /// The memory for segment locations, which allow direct reads from local workers' memory.
    pub location_bytes: u64,
    /// How workers should cache the data that this client reads.
    pub cache: CachePolicy,
    /// Whether workers should fetch the attributes that the origin's listings omit.
    pub attributes: bool,
    /// Limits what the workers fetch for this client, which then sends them no rate limits. Without
    /// it, each worker applies those of the source by itself.
    pub throttle: Option<Arc<Throttle>>,
}

impl PeersOptions {
    /// Returns the settings of a client that loads, pins or inspects data. It needs the owners
    /// themselves, so avoiding one that lags would fail its requests or misplace the data.
    pub fn for_management() -> Self {
        PeersOptions { hedge_after: Duration::MAX, ..Self::default() }
    }
}

impl Default for PeersOptions {
    fn default() -> Self {
        PeersOptions {
            deadline: Duration::from_secs(60),
            silence_max: Duration::from_secs(2),
            hedge_after: efc_common::hedge::AFTER_DEFAULT,
            connect: Duration::from_secs(1),
            connections_per_worker: 2,
            host: host_name(),
            zone: String::new(),
            location_bytes: 4 << 20,
            cache: CachePolicy::default(),
            attributes: false,
            throttle: None,
        }
    }
}

impl PeersOptions {
    fn is_beside(&self, member: &Member) -> bool {
        member.host == self.host && !member.host.is_empty() && !member.unix.is_empty()
    }
}

/// Returns the host name, or an empty string if it is unavailable. Clients compare host names to
/// detect local workers.
pub fn host_name() -> String {
    fs_err::read_to_string("/proc/sys/kernel/hostname").map(|s| s.trim().to_string()).unwrap_or_default()
}

/// Options for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadFlags {
    /// Whether a cache miss fails with [`Kind::NotFound`] instead of fetching from the origin.
    pub cached_only: bool,
}

/// A directory listing served by a worker.
#[derive(Debug, Clone, Default)]
pub struct SharedListing {
    /// A value that changes whenever an entry changes.
    pub version: u64,
    /// The time since the listing was requested from the origin.
    pub age: Duration,
    /// Whether the caller already has this version. If so, `entries` is empty.
    pub unchanged: bool,
    /// Whether this request caused the worker to list the origin.
    pub from_origin: bool,
    /// All entries, in the origin's order.
    pub entries: Entries,
    /// Names at the origin that cannot be shown as files, each with the reason.
    pub hidden: Vec<(Bytes, String)>,
    /// Whether the directory has a stored mode that may keep some users out.
    pub is_private: bool,
    /// For [`ListAhead::Subtree`], the locator and all entries of each listed directory.
    pub below: Vec<(Bytes, Entries)>,
    /// For [`Peers::scan`], the cursor of the next page.
    pub next: Option<Bytes>,
}

/// A request for listings that nobody needs yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListAhead {
    /// The directory itself, unless it has more than about this many entries.
    UpTo(u32),
    /// As many directories below it as a few requests to the origin yield.
    Subtree,
}

/// A client that reads one source through the cluster's cache workers.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<PeersState>,
}

struct PeersState {
    ring: Arc<RingWatch>,
    zone: ZoneWatch,
    /// See [`SourceSpec::cache_id`].
    source: SourceId,
    /// See [`SourceSpec::id`]. A directory has one owner for all scopes, so that one message
    /// invalidates all its listings.
    origin: SourceId,
    needs_places: bool,
    options: PeersOptions,
    pool: Pool,
    hedges: HedgeBudget,
    /// Whether a copy has failed for a whole deadline. Later copies are then tried only once.
    has_given_up_copy: AtomicBool,
    /// One permit for each byte that may be on its way to a worker. A slow offer delays no replica.
    offers: Semaphore,
    replicas: Semaphore,
    locations: Arc<LocationCache>,
    /// The short ids of the files that workers have lately called public.
    public: Mutex<Recent<u64, ()>>,
    /// Starts the task that reports shared-memory reads to the workers.
    start_reporter: Once,
    tasks: TaskGroup,
}

impl Drop for PeersState {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Peers {
    /// Creates a client that reads `source` through the workers in `ring`, connecting on first use.
    /// If `keys` is given, it is sent to the workers as their credentials for the origin.
    pub fn new(
        ring: Arc<RingWatch>,
        source: SourceSpec,
        keys: Option<StaticKeys>,
        me: Identity,
        options: PeersOptions,
    ) -> Self {
        let source = KeyedSource::new(source, keys, options.cache, &options);
        Peers { inner: PeersState::new(ring, Some(source), me, options) }
    }

    /// Returns a client that reads another source through the same workers.
    pub fn for_source(&self, source: SourceSpec, keys: Option<StaticKeys>) -> Peers {
        let PeersState { ring, pool, options, .. } = &*self.inner;
        Peers::new(ring.clone(), source, keys, pool.identity(), PeersOptions { location_bytes: 0, ..options.clone() })
    }

    /// Returns the [`SourceSpec::cache_id`] of the source that this client reads.
    pub fn source(&self) -> SourceId {
        self.inner.source
    }

    /// Returns its [`SourceSpec::id`].
    pub fn origin(&self) -> SourceId {
        self.inner.origin
    }

    /// Returns whether the workers demand the place of each file, as they do from a tenant on NFS.
    pub fn needs_places(&self) -> bool {
        self.inner.needs_places
    }

    /// Refers to `node`, which has the `path` below the directory with the locator `dir`.
    pub fn file(&self, node: Node, dir: &Bytes, path: &[u8]) -> FileRef {
        let place = self.needs_places().then(|| data::Place { dir: dir.clone(), path: Bytes::copy_from_slice(path) });
        FileRef { place, ..FileRef::new(self.source(), node) }
    }

    /// Changes the credentials and the policy that workers use. `source` may only differ as
    /// [`SourceSpec::is_same_but_for_access`] allows. Requests in flight finish with the old
    /// values.
    pub fn replace_source(&self, source: SourceSpec, keys: Option<StaticKeys>, cache: CachePolicy) {
        self.inner.pool.replace_source(KeyedSource::new(source, keys, cache, &self.inner.options));
    }

    /// Returns whether a recent reply has shown that the stored mode of a file lets everybody read.
    pub fn is_public(&self, content: ContentId) -> bool {
        self.inner.is_public(content)
    }

    /// Records the same for a file that this client has written, so that its offers say so.
    pub fn set_public(&self, content: ContentId) {
        self.inner.public.lock().insert(content.short(), ());
    }

    /// Returns the capacity of the zone's workers in bytes.
    pub fn cache_bytes(&self) -> u64 {
        self.zone().ring.capacity_bytes()
    }

    /// Returns this client's zone, and the workers from which it reads file data.
    pub fn zone(&self) -> Arc<Zone> {
        self.inner.zone.current()
    }

    /// Returns whether the source has a rate limit now, for which prefetches would compete with
    /// reads.
    pub fn is_rate_limited(&self) -> bool {
        self.rates().is_limited()
    }

    /// Returns the rates of [`PeersOptions::throttle`].
    pub fn rates(&self) -> Rates {
        self.throttle().map_or_default(Throttle::rates)
    }

    /// Returns [`PeersOptions::throttle`]. A read does not wait for it, because that wait would
    /// count towards its timeout. It owes what it has fetched instead, and the reader waits.
    pub fn throttle(&self) -> Option<&Throttle> {
        self.inner.options.throttle.as_deref()
    }

    /// Reads `range` directly from a local worker's shared memory, without sending a request.
    /// `take` extracts the data from the payloads, or returns `None` if it has been evicted.
    ///
    /// Returns `None` unless this client has read or prefetched the segments before and they are
    /// still in memory.
    pub fn read_shared<T>(
        &self,
        content: ContentId,
        range: &Range<u64>,
        take: impl FnOnce(Vec<Payload>) -> Option<T>,
    ) -> Option<DirectRead<T>> {
        self.inner.locations.read(content, range, take)
    }

    /// Reports recent direct reads to the workers now. Call this before exiting, so that they do
    /// not count prefetched files as unread.
    pub fn report_reads(&self) {
        self.inner.locations.report();
    }

    /// Returns the first owner of `key` if that worker is currently unreachable.
    pub fn unreachable_owner(&self, key: RingKey) -> Option<WorkerId> {
        let zone = self.zone();
        let owner = placement::first_owner(&zone.ring, key)?;
        self.inner.pool.remote(owner).check_circuit().is_err().then(|| owner.id.clone())
    }

    /// Returns the workers that are unreachable, or have lagged within the last minute.
    pub fn avoided_workers(&self) -> Vec<WorkerId> {
        self.inner.pool.avoided()
    }

    /// Returns a stream that yields the data of `range` in order, as it arrives. No request is sent
    /// until the stream is polled.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the range is empty, or crosses a 4 MiB block boundary or the
    /// end of the file.
    pub fn read(&self, file: &FileRef, range: Range<u64>, flags: ReadFlags) -> Result<ReadStream> {
        check_range(file, &range)?;
        Ok(ReadStream::new(self.inner.clone(), file.clone(), range, flags))
    }

    /// Reads many small ranges with one round trip per owner. Each range must be within one block.
    /// Results arrive in any order.
    pub fn read_many(&self, items: Vec<ReadItem>, flags: ReadFlags) -> ManyStream {
        ManyStream::new(self.inner.clone(), items, flags)
    }

    /// Returns a listing of `dir` that is at most `max_age` old. `known` is the version that the
    /// caller already has, or 0 for none.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no worker is available, or the origin's error.
    pub async fn list(&self, dir: &Bytes, max_age: Duration, known: u64) -> Result<SharedListing> {
        self.list_within(dir, max_age, known, (0, false)).await
    }

    /// Like [`Peers::list`], but a worker fetches at most about `whole_max` entries, unless that
    /// is 0. If the listing `is_brief`, it goes without [`PeersOptions::attributes`].
    ///
    /// # Errors
    /// Also returns [`Kind::TooLarge`].
    pub async fn list_within(
        &self,
        dir: &Bytes,
        max_age: Duration,
        known: u64,
        (whole_max, is_brief): (u32, bool),
    ) -> Result<SharedListing> {
        let attributes = self.inner.options.attributes && !is_brief;
        self.request_listing(dir, max_age, data::List { known, whole_max, attributes, ..Default::default() }).await
    }

    /// Lets any worker fetch one page of `dir` from the origin, or of all keys below it if `flat`
    /// is set. `from` is the origin's cursor.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no worker is available, or the origin's error.
    pub async fn scan(&self, dir: &Bytes, from: Option<Bytes>, flat: bool) -> Result<SharedListing> {
        let key = RingKey::directory(self.inner.origin, &[&dir[..], from.as_deref().unwrap_or_default()].concat());
        self.fetch_listing(key, data::Scan { slot: pool::SLOT, dir: dir.clone(), from, flat }.into()).await
    }

    /// Like [`Peers::list`], for a prefetch.
    ///
    /// # Errors
    /// Also returns [`Kind::Busy`] if the directory is too large.
    pub async fn list_ahead(&self, dir: &Bytes, max_age: Duration, what: ListAhead) -> Result<SharedListing> {
        let request = match what {
            ListAhead::UpTo(entries_max) => data::List { entries_max, ..Default::default() },
            ListAhead::Subtree => data::List { subtree: true, ..Default::default() },
        };
        self.request_listing(dir, max_age, data::List { attributes: self.inner.options.attributes, ..request }).await
    }

    async fn request_listing(&self, dir: &Bytes, max_age: Duration, request: data::List) -> Result<SharedListing> {
        let key = if request.subtree { self.subtrees_key() } else { RingKey::directory(self.inner.origin, dir) };
        let max_age_ms = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
        let message = data::List { slot: pool::SLOT, dir: dir.clone(), max_age_ms, ..request };
        self.fetch_listing(key, message.into()).await
    }

    async fn fetch_listing(&self, key: RingKey, request: Message) -> Result<SharedListing> {
        if let Some(throttle) = self.throttle() {
            throttle.take_requests(0).await;
        }
        let frames = self.inner.request_owners(&self.inner.ring.current(), key, &request, LISTING_BYTES_MAX).await?;
        let mut listing = SharedListing::default();
        for frame in frames {
            add_listing(&mut listing, frame).map_err(|e| no_worker(Some(e)))?;
        }
        if let Some(throttle) = self.throttle().filter(|_| listing.from_origin) {
            throttle.owe(1 + listing.entries.len() as u64 / PAGE_ENTRIES, 0);
        }
        Ok(listing)
    }

    /// Returns the key of all subtree listings. A change must reach those of all its ancestors.
    fn subtrees_key(&self) -> RingKey {
        RingKey::directory(self.inner.origin, b"")
    }

    /// Invalidates the workers' listings of `dir` after a change. If `below` is set, this also
    /// covers all its subdirectories. An unreachable worker keeps serving its old listing until the
    /// listing is older than the `max_age` of a request.
    pub async fn changed(&self, dir: &Bytes, below: bool) {
        let ring = self.inner.ring.current();
        let keys = [RingKey::directory(self.inner.origin, dir), self.subtrees_key()];
        let owners = keys.map(|key| placement::owners(&ring, key)).concat();
        let members = ring.members().iter().filter(|member| below || owners.iter().any(|owner| owner.id == member.id));
        let message = data::List { slot: pool::SLOT, dir: dir.clone(), changed: true, below, ..Default::default() };
        let message = Message::from(message);
        let requests = members.map(|member| self.ask(member, &message));
        for failed in join_all(requests).await.into_iter().filter_map(Result::err) {
            tracing::debug!(error = %failed, "cannot notify a worker that a directory changed");
        }
    }

    /// Sends a request to one worker, unless it is known to be unreachable.
    async fn ask(&self, member: &Member, message: &Message) -> Result<Vec<Frame>> {
        let remote = self.inner.pool.remote(member);
        remote.check_circuit()?;
        self.inner.request_one(&remote, message, 0).await
    }
}

impl PeersState {
    fn new(ring: Arc<RingWatch>, source: Option<KeyedSource>, me: Identity, options: PeersOptions) -> Arc<Self> {
        let tasks = TaskGroup::new();
        Arc::new(PeersState {
            source: source.as_ref().map_or_else(SourceId::default, |source| source.spec.cache_id()),
            origin: source.as_ref().map_or_else(SourceId::default, |source| source.spec.id()),
            needs_places: source.as_ref().is_some_and(|source| source.spec.kind == SourceKind::Nfs)
                && me.trust.own().is_some_and(|own| own.is_tenant()),
            pool: Pool::new(ring.clone(), source, me, options.clone(), tasks.clone()),
            hedges: HedgeBudget::default(),
            has_given_up_copy: AtomicBool::default(),
            offers: Semaphore::new(write::BYTES_IN_FLIGHT),
            replicas: Semaphore::new(write::BYTES_IN_FLIGHT),
            locations: Arc::new(LocationCache::new(options.location_bytes)),
            public: Mutex::new(Recent::new(PUBLIC_GENERATION)),
            start_reporter: Once::new(),
            zone: ZoneWatch::new(ring.clone(), options.zone.clone(), options.host.clone()),
            ring,
            options,
            tasks,
        })
    }

    fn is_public(&self, content: ContentId) -> bool {
        self.public.lock().get(&content.short()).is_some()
    }

    /// Returns the cache of locations, after making sure that reads from it will be reported.
    fn locations(&self) -> &LocationCache {
        self.start_reporter.call_once(|| self.tasks.spawn(self.locations.clone().keep_reporting()));
        &self.locations
    }
}

/// Returns whether the worker caused the error, so that a failover could succeed. An origin error
/// would be the same on every worker.
fn next_owner_may_help(e: &Error) -> bool {
    matches!(e.kind(), Kind::Unavailable | Kind::Exhausted | Kind::Cancelled | Kind::Corrupt | Kind::Unsupported)
}

fn no_worker(last: Option<Error>) -> Error {
    let e = Error::new(Kind::Unavailable, "no cache worker is available");
    match last {
        Some(below) => e.caused_by(below),
        None => e,
    }
}

fn count_error(e: &Error) {
    counter!("efc_peer_errors_total", "kind" => e.kind().name()).increment(1);
}

fn check_range(file: &FileRef, range: &Range<u64>) -> Result<()> {
    let inside = range.start < range.end && range.end <= file.size && block_of(range.start) == block_of(range.end - 1);
    if inside {
        return Ok(());
    }
    Err(Error::new(Kind::Invalid, "a read must be within one 4 MiB block and within the file")
        .with("range", format!("{}..{}", range.start, range.end))
        .with("size", file.size))
}

fn wire_read(file: &FileRef, range: &Range<u64>, flags: ReadFlags) -> data::Read {
    data::Read {
        slot: pool::SLOT,
        locator: file.locator.clone(),
        version: file.version.clone(),
        size: file.size,
        offset: range.start,
        length: (range.end - range.start) as u32,
        fill_only: false,
        cached_only: flags.cached_only,
        by_location: false,
        user: efc_proto::convert::actor_to_wire(&file.reader),
        via: data::Via::Owner.into(),
        place: file.place.clone(),
        pin: file.pin.map(Into::into),
    }
}

/// Returns the maximum payload of the replies to a read of `range`. Workers widen the range to
/// whole granules (the 16 KiB pieces that have checksums).
fn reply_bytes(file: &FileRef, range: &Range<u64>) -> usize {
    let wide = efc_common::block::widen(range.clone(), file.size);
    (wide.end - wide.start) as usize
}

/// Verifies a frame and appends its entries to `listing`.
fn add_listing(listing: &mut SharedListing, frame: Frame) -> Result<()> {
    let head = match frame.message {
        Message::Listing(l) => l,
        m => return Err(unexpected(&Some(m))),
    };
    if crc32c(&frame.bulk) != head.bulk_sum {
        return Err(Error::new(Kind::Corrupt, "listing does not match its checksum"));
    }
    listing.version = head.version;
    listing.age = Duration::from_millis(head.age_ms);
    listing.unchanged = head.unchanged;
    listing.from_origin = head.origin;
    let part =
        data::Entries::decode(frame.bulk).map_err(|e| Error::new(Kind::Corrupt, "malformed listing").caused_by(e))?;
    listing.next = part.next;
    listing.is_private |= part.is_private;
    for e in part.entries {
        listing.entries.push(&entry_from_wire(e)?);
    }
    listing.hidden.extend(part.hidden.into_iter().map(|h| (h.name, h.reason)));
    for data::Directory { dir, entries } in part.below {
        listing.below.push((dir, entries.into_iter().map(entry_from_wire).collect::<Result<_>>()?));
    }
    Ok(())
}

/// Concatenates consecutive chunks. A single chunk is returned without copying.
pub fn concat(chunks: &[Chunk]) -> Bytes {
    if let [one] = chunks {
        return one.bytes.clone();
    }
    let mut out = BytesMut::with_capacity(chunks.iter().map(|c| c.bytes.len()).sum());
    for c in chunks {
        out.extend_from_slice(&c.bytes);
    }
    out.freeze()
}
