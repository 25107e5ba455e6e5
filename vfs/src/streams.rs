//! Detects sequential streams in the reads of one file and decides how far to read ahead. This
//! module does no I/O.
//!
//! The kernel sends no OPEN on a read-only mount, so streams are tracked per inode rather than per
//! file handle. An inode can have several streams, for example one per reading process. Offsets are
//! matched with some tolerance, because the kernel sends the reads of a stream in parallel and
//! slightly out of order. A read that matches no stream fetches only the bytes it needs.
//!
//! A large random read arrives as several requests, and looks like the start of a stream. A new
//! stream is therefore expected to end where the file's other streams did, until it goes further.
//! In the middle of a file it may also be a clip, which the kernel's own read-ahead makes look
//! longer. Beyond its expected end, such a stream gets a window only as large as what its program
//! has surely read.
//!
//! A stream keeps an origin busy only if its read-ahead window covers the bandwidth-delay product.
//! The delay is the time for a whole 4 MiB block, because stores and clouds limit the speed of each
//! connection. As in BBR (Cardwell et al., 2016), the estimate uses the shortest delay seen. Longer
//! delays come from queues, which a larger window would only lengthen.

use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES};
use efc_common::usage::ReadTier;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// The size of a part, which is the unit of read-ahead. Only the last part of a file is shorter.
pub const PART_BYTES: u64 = 1 << 20;
/// The number of streams tracked per inode. The least recently used one is replaced.
const STREAMS_MIN: u64 = 8;
const STREAMS_MAX: u64 = 64;
/// A file gets more streams only as it grows. A random read would otherwise often land near one of
/// them, and look sequential.
const FILE_BYTES_PER_STREAM: u64 = 16 << 20;
/// Reads must return to an earlier part of a file this often before they count as scattered. Any
/// program that follows an index or a footer does so a few times.
const RETURNS_MIN: u64 = 5;
/// Fewer suffice once this much of the file, or a quarter of it, has been read.
const BULK_BYTES: u64 = 16 << 20;
const BULK_RETURNS_MIN: u64 = 2;
/// How far a read may be from the expected offset and still belong to the stream.
const TOLERANCE_BYTES: u64 = 2 << 20;
/// A stream may skip this much, because it then still needs every segment from the origin.
const SKIP_BYTES: u64 = SEGMENT_BYTES as u64;
/// A stream must advance this far before it counts as sequential. A few adjacent requests prove
/// nothing, because the kernel enlarges a random read and splits it around the pages that it has.
const EVIDENCE_BYTES: u64 = 512 << 10;
/// Replaces [`EVIDENCE_BYTES`] at the start of a file, where most sequential readers begin.
const EAGER_BYTES: u64 = 128 << 10;
/// How much the kernel reads around a page fault, and in each step of its own read-ahead.
pub(crate) const KERNEL_WINDOW_BYTES: u64 = 2 << 20;
/// How far the kernel's requests can be ahead of the program.
const KERNEL_AHEAD_BYTES: u64 = 2 * KERNEL_WINDOW_BYTES;
/// The kernel's read-ahead sends larger requests than this once it has come [`EVIDENCE_BYTES`] far.
const SMALL_READ_BYTES: u64 = 128 << 10;
/// A read that starts this soon after a failure is assumed to be the kernel's retry.
const RETRY_WINDOW: Duration = Duration::from_secs(1);
/// The initial size of the read-ahead window.
const WINDOW_MIN_BYTES: u64 = PART_BYTES;
/// The window grows by this many bytes for each byte read. A stream then has its base window after
/// three round trips to the origin, at the price that a reader of only 1 MiB fetches 8 MiB.
const WINDOW_GROWTH: u64 = 4;
/// The window grows to this size without any measurement.
const WINDOW_BASE_BYTES: u64 = 32 << 20;
/// If the origin sends a block within this time, the window may shrink to half of its base size.
/// The data is then more likely to be in the CPU's cache when the application reads it.
const FAST_BLOCK_TIME: Duration = Duration::from_millis(5);
/// The window is this multiple of the bandwidth-delay product, so that the rate has room to rise.
/// A larger window only opens more connections, which costs CPU time.
const WINDOW_GAIN: f64 = 2.0;

/// How much data to fetch for a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadPlan {
    /// Fetch only the requested bytes.
    Random,
    /// The read was announced, and its data is loading. It belongs to no stream.
    Announced,
    /// The read belongs to a stream. Load whole 1 MiB parts and read ahead.
    Sequential {
        /// The range to read ahead, which may be empty. The caller clamps it to the file size.
        ahead: Range<u64>,
    },
}

#[derive(Debug)]
struct SequentialStream {
    /// Where the next read is expected.
    next: u64,
    /// Where the first read began.
    start: u64,
    /// Where the stream will probably end. Read-ahead stops there, until the stream has passed it.
    expected_end: u64,
    /// The offset that the stream must reach to count as sequential.
    proven_at: u64,
    /// Whether a request was large enough to come from the kernel's read-ahead.
    has_large_reads: bool,
    /// The offset up to which read-ahead has been requested.
    ahead: u64,
    /// The size of the read-ahead window. Zero until the stream is known to be sequential.
    window: u64,
    /// Present once the stream has read a whole block over the network.
    estimate: Option<Box<WindowEstimate>>,
    /// The value of `Streams::clock` at the last read.
    used: u64,
}

impl SequentialStream {
    fn length(&self) -> u64 {
        self.next - self.start
    }

    /// Returns whether the stream began behind the file's header. Requests overtake each other, so
    /// the first one of a whole file need not be at 0.
    fn is_excerpt(&self) -> bool {
        self.start >= PART_BYTES
    }

    /// Returns whether the stream counts as sequential.
    fn is_proven(&self) -> bool {
        let may_be_kernel = self.is_excerpt() && self.has_large_reads && self.length() <= KERNEL_AHEAD_BYTES;
        self.window > 0 || self.next >= self.proven_at && !may_be_kernel
    }

    /// Returns the largest window that the stream has earned.
    fn window_earned(&self) -> u64 {
        if !self.is_excerpt() {
            return u64::MAX;
        }
        let surely_read = self.length().saturating_sub(KERNEL_AHEAD_BYTES);
        surely_read.max(self.expected_end.saturating_sub(self.next)).max(WINDOW_MIN_BYTES)
    }
}

/// The window that a stream needs, and the measurements behind it.
#[derive(Debug)]
struct WindowEstimate {
    bytes: u64,
    tier: ReadTier,
    shortest_delay: Duration,
    /// The time and the file offset at which the current measurement of the rate began.
    since: (Instant, u64),
}

/// The streams of one inode.
#[derive(Debug, Default)]
pub struct Streams {
    list: Vec<SequentialStream>,
    clock: u64,
    /// How many streams have started, and how many of them before most of the others.
    starts: (u64, u64),
    /// The time of the last failed read. The next read clears it.
    failed: Option<Instant>,
}

impl Streams {
    /// Records that a read failed.
    pub fn read_failed(&mut self) {
        self.failed = Some(Instant::now());
    }

    /// Returns whether this state can be discarded, because all streams have reached the end of the
    /// file and no retry is expected.
    pub fn are_finished(&self, file_bytes: u64) -> bool {
        self.list.iter().all(|s| s.next >= file_bytes) && self.failed.is_none_or(|at| at.elapsed() >= RETRY_WINDOW)
    }

    /// Returns whether the current read is the kernel's retry of a failed read.
    ///
    /// When its own read-ahead fails, the kernel requests the page again, so one application read
    /// arrives twice. This returns true at most once per failure.
    pub fn is_retry(&mut self) -> bool {
        self.failed.take().is_some_and(|at| at.elapsed() < RETRY_WINDOW)
    }

    /// Returns whether the reads jump back and forth. A scan that skips data does not, even if its
    /// threads overtake each other. In random order, half of all streams start before most others.
    pub fn are_scattered(&self, read_bytes: u64, file_bytes: u64) -> bool {
        let is_bulk = read_bytes >= BULK_BYTES.min(file_bytes / 4);
        self.starts.1 >= (self.starts.0 / 4).max(if is_bulk { BULK_RETURNS_MIN } else { RETURNS_MIN })
    }

    /// Records a read and returns its plan. `window_max_bytes` limits read-ahead, and 0 disables
    /// it.
    pub fn plan(&mut self, read: Range<u64>, file_bytes: u64, window_max_bytes: u64) -> ReadPlan {
        self.clock += 1;
        let clock = self.clock;
        // A stream whose first request was overtaken by its second has only looked like an excerpt.
        if read.start == 0
            && let Some(s) = self.list.iter_mut().find(|s| s.is_excerpt() && s.start == read.end)
        {
            s.start = 0;
        }
        // Scale the tolerance with the read, so that small random reads rarely look like a stream.
        let least = EAGER_BYTES.min(2 * (read.end - read.start));
        let near = |s: &SequentialStream| {
            let tolerance = TOLERANCE_BYTES.min(s.window.max(s.length()).max(least));
            (s.next.saturating_sub(tolerance)..=s.next + tolerance.max(SKIP_BYTES)).contains(&read.start)
        };
        let Some(s) = self.list.iter_mut().filter(|s| near(s)).min_by_key(|s| read.start.abs_diff(s.next)) else {
            return self.start(read, file_bytes, window_max_bytes);
        };
        s.used = clock;
        if read.end <= s.next {
            // This read arrived out of order and does not advance the stream.
            return if s.window > 0 { ReadPlan::Sequential { ahead: 0..0 } } else { ReadPlan::Random };
        }
        s.next = read.end;
        s.has_large_reads |= read.end - read.start > SMALL_READ_BYTES;
        if window_max_bytes == 0 || !s.is_proven() {
            return ReadPlan::Random;
        }
        let needed = s.estimate.as_ref().map_or(WINDOW_BASE_BYTES, |estimate| estimate.bytes);
        let grown = s.window.max(WINDOW_MIN_BYTES) + WINDOW_GROWTH * (read.end - read.start);
        s.window = grown.min(needed).min(s.window_earned()).min(window_max_bytes);
        if s.next <= s.expected_end {
            let ahead = s.ahead.max(s.next)..s.expected_end.min(s.next + s.window);
            s.ahead = s.ahead.max(ahead.end);
            return ReadPlan::Sequential { ahead };
        }
        Self::refill(s)
    }

    /// Records that the read at `offset` got a block that took `delay` to come from `tier`.
    ///
    /// The window size is re-estimated each time the stream has read a full window.
    pub fn measured(&mut self, offset: u64, delay: Duration, tier: ReadTier, now: Instant) {
        let nearest = self.list.iter_mut().min_by_key(|s| offset.abs_diff(s.next));
        let Some(stream) = nearest.filter(|s| s.window > WINDOW_MIN_BYTES) else { return };
        // The window must cover the slowest tier, even if some blocks come from a faster one.
        stream.estimate.take_if(|estimate| estimate.tier < tier);
        if stream.estimate.as_ref().is_some_and(|estimate| estimate.tier > tier) {
            return;
        }
        let first = || WindowEstimate { bytes: WINDOW_BASE_BYTES, tier, shortest_delay: delay, since: (now, offset) };
        let estimate = stream.estimate.get_or_insert_with(|| first().into());
        estimate.shortest_delay = estimate.shortest_delay.min(delay);
        let elapsed = now - estimate.since.0;
        let bytes = offset.saturating_sub(estimate.since.1);
        if bytes >= stream.window.max(WINDOW_BASE_BYTES) {
            let product = bytes as f64 * estimate.shortest_delay.div_duration_f64(elapsed);
            let least = WINDOW_BASE_BYTES / if estimate.shortest_delay < FAST_BLOCK_TIME { 2 } else { 1 };
            estimate.bytes = least.max((WINDOW_GAIN * product) as u64);
            estimate.since = (now, offset);
        }
    }

    fn start(&mut self, read: Range<u64>, file_bytes: u64, window_max_bytes: u64) -> ReadPlan {
        // An application that reads the header of a small file will probably read the rest, so
        // fetch all of it.
        let eager = read.start == 0 && (read.end >= EAGER_BYTES || file_bytes <= PART_BYTES);
        let window = if eager { WINDOW_MIN_BYTES.min(window_max_bytes) } else { 0 };
        let is_return = 2 * self.list.iter().filter(|s| s.start > read.start).count() > self.list.len();
        self.starts = (self.starts.0 + 1, self.starts.1 + u64::from(is_return));
        let streams_max = (file_bytes / FILE_BYTES_PER_STREAM).clamp(STREAMS_MIN, STREAMS_MAX);
        if self.list.len() as u64 >= streams_max
            && let Some(oldest) = self.list.iter().enumerate().min_by_key(|(_, s)| s.used).map(|(i, _)| i)
        {
            self.list.swap_remove(oldest);
        }
        let expected = if read.start == 0 { 0 } else { self.usual_length() * 5 / 4 };
        // Read-ahead loads whole parts, which could double the size of a short read.
        let evidence = if read.start == 0 { EAGER_BYTES } else { expected.clamp(EVIDENCE_BYTES, BLOCK_BYTES as u64) };
        self.list.push(SequentialStream {
            next: read.end,
            start: read.start,
            expected_end: read.start + expected,
            proven_at: read.start + evidence,
            has_large_reads: read.end - read.start > SMALL_READ_BYTES,
            ahead: read.end,
            window,
            estimate: None,
            used: self.clock,
        });
        if window == 0 || read.end >= file_bytes { ReadPlan::Random } else { ReadPlan::Sequential { ahead: 0..0 } }
    }

    /// Returns a length that most streams have not exceeded, or 0 if there are none.
    fn usual_length(&self) -> u64 {
        let mut lengths = Vec::from_iter(self.list.iter().map(SequentialStream::length));
        lengths.sort_unstable();
        lengths.get(lengths.len() * 3 / 4).copied().unwrap_or(0)
    }

    /// Refills the window once a 4 MiB block or half of the window is used up, so that a distant
    /// origin always has requests to work on.
    fn refill(s: &mut SequentialStream) -> ReadPlan {
        let left = s.ahead.saturating_sub(s.next);
        let step = (s.window / 2).min(BLOCK_BYTES as u64);
        if s.window == 0 || left + step > s.window {
            return ReadPlan::Sequential { ahead: 0..0 };
        }
        let from = s.ahead.max(s.next);
        // Align to parts, so that none is requested twice. Once the window is large enough, align
        // to blocks, so that each block takes one request.
        let unit = if s.window >= BLOCK_BYTES as u64 { BLOCK_BYTES as u64 } else { PART_BYTES };
        s.ahead = (s.next + s.window).next_multiple_of(unit).max(from);
        ReadPlan::Sequential { ahead: from..s.ahead }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    const MIB: u64 = 1 << 20;

    #[test]
    fn read_ahead_grows_up_to_the_maximum_window() {
        let mut s = Streams::default();
        let file = 1 << 30;
        let step = 128 << 10;
        let mut ahead_end = 0;
        for i in 0..2000u64 {
            let at = i * step;
            match s.plan(at..at + step, file, 16 * MIB) {
                ReadPlan::Sequential { ahead } => {
                    if !ahead.is_empty() {
                        assert!(ahead.start >= ahead_end, "a range was fetched twice");
                        let whole = ahead.end.is_multiple_of(BLOCK_BYTES as u64);
                        assert!(whole || i < 100, "read-ahead should end on a block boundary: {ahead:?}");
                        ahead_end = ahead.end;
                    }
                    assert!(ahead_end <= at + step + 20 * MIB, "read-ahead is over a block beyond the window");
                    assert!(i < 200 || ahead_end >= at + step + 12 * MIB, "over a block of the window is unfilled");
                }
                other => panic!("read {i} of a sequential reader was taken as {other:?}"),
            }
        }
    }

    /// Reads the first `bytes` of a large file in steps of 256 KiB. Returns how often the reader
    /// waited for a round trip to the origin, and how many MiB it requested.
    fn round_trips_and_mib(bytes: u64) -> (u32, u64) {
        let mut streams = Streams::default();
        let mut requested = MIB;
        let mut arrived = 0;
        let mut trips = 0;
        for at in (0..bytes).step_by(MIB as usize / 4) {
            if let ReadPlan::Sequential { ahead } = streams.plan(at..at + MIB / 4, u64::MAX, 256 * MIB) {
                requested = requested.max(ahead.end);
            }
            if at >= arrived {
                arrived = requested;
                trips += 1;
            }
        }
        (trips, requested / MIB)
    }

    #[test]
    fn many_readers_of_one_large_file_all_get_read_ahead() {
        let mut streams = Streams::default();
        for step in 0..40 {
            for reader in 0..64 {
                let at = reader * 64 * MIB + step * MIB / 4;
                let plan = streams.plan(at..at + MIB / 4, 4096 * MIB, 16 * MIB);
                assert!(step < 16 || plan != ReadPlan::Random, "read {step} of reader {reader}");
            }
        }
    }

    #[test]
    fn a_new_stream_needs_few_round_trips_and_a_short_one_wastes_little() {
        assert_eq!(round_trips_and_mib(32 * MIB).0, 3);
        assert_eq!(round_trips_and_mib(MIB / 4).1, 1);
        assert_eq!(round_trips_and_mib(MIB / 2).1, 3);
        assert_eq!(round_trips_and_mib(MIB).1, 8);
    }

    /// Simulates a reader that is limited by its origin, and returns its final window in MiB. The
    /// rates are in MiB/s, for the whole line and for each connection.
    fn window_for(latency_ms: u64, line_rate: u32, connection_rate: u32) -> u64 {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        let block_at = |rate: u32| Duration::from_secs(BLOCK / MIB) / rate;
        let mut streams = Streams::default();
        let mut now = Instant::now();
        let mut line_free = now;
        let mut fetches = HashMap::new();
        for at in (0..4000 * MIB).step_by(MIB as usize) {
            if let ReadPlan::Sequential { ahead } = streams.plan(at..at + MIB, u64::MAX, 256 * MIB) {
                for block in (ahead.start.next_multiple_of(BLOCK)..ahead.end).step_by(BLOCK as usize) {
                    let first_byte = now + Duration::from_millis(latency_ms);
                    line_free = line_free.max(first_byte) + block_at(line_rate);
                    let arrival = line_free.max(first_byte + block_at(connection_rate));
                    fetches.insert(block, (arrival, arrival - now));
                }
            }
            if let Some((arrival, delay)) = fetches.remove(&(at / BLOCK * BLOCK)) {
                now = now.max(arrival);
                streams.measured(at, delay, ReadTier::Origin, now);
                // A block that another host has already fetched must not shrink the window.
                streams.measured(at, Duration::from_millis(1), ReadTier::RemoteWorker, now);
            }
        }
        streams.list[0].window / MIB
    }

    #[test]
    fn the_window_follows_the_bandwidth_delay_product() {
        assert_eq!(window_for(1, 2000, 2000), 16);
        assert_eq!(window_for(50, 20, 20), 32, "queueing on a slow link should not enlarge the window");
        assert!((100..120).contains(&window_for(50, 1000, 1000)));
        assert_eq!(window_for(200, 1000, 1000), 256);
    }

    #[test]
    fn the_window_grows_when_each_connection_is_slow() {
        // A block takes 60 ms, so filling the line needs a window of 60 MiB.
        assert!((108..132).contains(&window_for(10, 1000, 80)));
    }

    #[test]
    fn random_reads_fetch_nothing_ahead() {
        let mut s = Streams::default();
        let mut x = 12345u64;
        let mut sequential = 0;
        for _ in 0..10_000 {
            x = x.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let at = (x >> 20) % (1 << 30) / 4096 * 4096;
            if !matches!(s.plan(at..at + 4096, 1 << 30, 16 * MIB), ReadPlan::Random) {
                sequential += 1;
            }
        }
        assert!(sequential < 10, "{sequential} of 10,000 random reads taken as sequential");
    }

    #[test]
    fn large_random_reads_fetch_less_than_twice_their_size() {
        for bytes in [MIB, 3 * MIB, 8 * MIB, 40 * MIB] {
            let mut streams = Streams::default();
            let mut fetched = 0;
            for start in (1..=50).map(|n| n * 7919 % 101 * 100 * MIB + 12_288) {
                let mut from = start;
                let mut to = start + bytes;
                for at in (start..start + bytes).step_by(MIB as usize / 4) {
                    if let ReadPlan::Sequential { ahead } = streams.plan(at..at + MIB / 4, u64::MAX, 128 * MIB) {
                        from = from.min(at / MIB * MIB);
                        to = to.max(ahead.end).next_multiple_of(MIB);
                    }
                }
                fetched += to - from;
            }
            assert!(fetched < 2 * 50 * bytes, "reads of {bytes} bytes fetched {} each", fetched / 50);
        }
    }

    #[test]
    fn a_clip_costs_at_most_five_times_its_size() {
        // The shortest clip for which Linux requests so much, if the program reads 64 KiB at once.
        for (clip_kib, requested_kib) in [(384, 1856), (896, 3904), (1920, 5952), (3968, 8000), (8064, 12_096)] {
            for start in (20..40).map(|n| n * 5 * MIB / 4) {
                let mut streams = Streams::default();
                streams.plan(0..16_384, u64::MAX, 128 * MIB);
                let end = start + (requested_kib << 10);
                let mut fetched_to = end;
                for at in (start..end).step_by(MIB as usize / 4) {
                    if let ReadPlan::Sequential { ahead } = streams.plan(at..end.min(at + MIB / 4), u64::MAX, 128 * MIB)
                    {
                        fetched_to = fetched_to.max(ahead.end).next_multiple_of(MIB);
                    }
                }
                let fetched_kib = (fetched_to - start) >> 10;
                assert!(fetched_kib <= 5 * clip_kib, "a clip of {clip_kib} KiB fetched {fetched_kib}");
            }
        }
    }

    #[test]
    fn a_long_stream_from_the_middle_gets_its_whole_window_although_requests_overtake() {
        let mut streams = Streams::default();
        for step in (0..4).chain((4..160).map(|step| step ^ 3)) {
            let at = 100 * MIB + step * MIB / 4;
            streams.plan(at..at + MIB / 4, u64::MAX, 128 * MIB);
        }
        assert_eq!(Vec::from_iter(streams.list.iter().map(|s| s.window)), [WINDOW_BASE_BYTES]);
    }

    #[test]
    fn a_small_read_that_the_kernel_splits_around_cached_pages_is_not_a_stream() {
        let mut streams = Streams::default();
        // A trace of the requests for one random read of a mostly cached file, in pages.
        for (page, pages) in [(15_552, 5), (15_560, 2), (15_563, 1), (15_567, 1), (15_571, 1), (15_574, 2)] {
            assert_eq!(streams.plan(page * 4096..(page + pages) * 4096, 1 << 30, 16 * MIB), ReadPlan::Random);
        }
    }

    #[test]
    fn a_scan_becomes_a_stream_unless_it_skips_segments() {
        let kib_until_stream = |start: u64, stride_kib: usize| {
            let mut streams = Streams::default();
            let is_stream = |at: &u64| streams.plan(*at..at + 4096, 1 << 30, 16 * MIB) != ReadPlan::Random;
            (start..start + 64 * MIB).step_by(stride_kib << 10).find(is_stream).map(|at| (at - start) >> 10)
        };
        assert_eq!(
            [4, 32, 256, 512].map(|stride| kib_until_stream(0, stride)),
            [Some(124), Some(128), Some(256), None]
        );
        assert_eq!(
            [4, 32, 256, 512].map(|stride| kib_until_stream(MIB, stride)),
            [Some(508), Some(512), Some(512), None]
        );
    }

    #[test]
    fn a_scan_of_some_columns_is_not_scattered_but_a_shuffle_is() {
        let is_scattered = |place: fn(u64) -> u64| {
            let mut streams = Streams::default();
            (0..200).map(|n| place(n) * 8 * MIB).for_each(|at| _ = streams.plan(at..at + 4096, 1 << 40, MIB));
            streams.are_scattered(0, 1 << 40)
        };
        assert_eq!(
            [is_scattered(|n| n), is_scattered(|n| n ^ 3), is_scattered(|n| n * 77 % 200)],
            [false, false, true]
        );
    }

    #[test]
    fn slightly_reordered_reads_stay_in_one_stream() {
        let mut s = Streams::default();
        let order = [0u64, 2, 1, 3, 5, 4, 6, 8, 7];
        for i in order {
            let at = i * 256 * 1024;
            assert!(matches!(s.plan(at..at + 256 * 1024, 1 << 30, 16 * MIB), ReadPlan::Sequential { .. }), "{i}");
        }
        assert_eq!(s.list.len(), 1);
    }

    #[test]
    fn a_file_is_read_ahead_at_once_although_its_second_request_overtakes_the_first() {
        for order in [[0, 1, 2, 3], [1, 0, 2, 3], [1, 2, 0, 3]] {
            let mut streams = Streams::default();
            let ahead = order.map(|mib| match streams.plan(mib * MIB..(mib + 1) * MIB, 1 << 30, 16 * MIB) {
                ReadPlan::Sequential { ahead } => ahead.end / MIB,
                _ => 0,
            });
            assert!(ahead[3] >= 12, "{order:?} was read ahead up to {ahead:?} MiB");
        }
    }

    #[test]
    fn two_readers_of_one_file_are_two_streams() {
        let mut s = Streams::default();
        for i in 0..100u64 {
            for base in [0, 512 * MIB] {
                s.plan(base + i * 131072..base + (i + 1) * 131072, 1 << 30, 8 * MIB);
            }
        }
        assert_eq!(s.list.len(), 2);
        assert!(s.list.iter().all(|s| s.window == 8 * MIB));
    }

    #[test]
    fn reading_a_whole_small_file_needs_no_read_ahead() {
        assert_eq!(Streams::default().plan(0..112_000, 112_000, 16 * MIB), ReadPlan::Random);
    }

    #[test]
    fn window_zero_switches_read_ahead_off() {
        let mut s = Streams::default();
        for i in 0..20u64 {
            assert_eq!(s.plan(i * 131072..(i + 1) * 131072, 1 << 30, 0), ReadPlan::Random);
        }
    }
}
