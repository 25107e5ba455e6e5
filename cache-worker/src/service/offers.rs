//! Caches what a mount has just uploaded, without asking the store for it (decision 0041).
//!
//! An ETag like S3's follows from the content, so equal uploads of an object have one version. A
//! writer who offered other bytes would thus change earlier snapshots and later uploads too. The
//! worker therefore holds each part back until it matches the ETag, and only then passes it on to
//! its owners. It takes the parts in order, which also proves their offsets.
//!
//! The ETag of a single PUT is the MD5 of its content. That of a multipart upload is the MD5 of the
//! parts' MD5s, a dash and their number ("Checking object integrity", Amazon S3 User Guide).

use super::Service;
use crate::flight::FileVersion;
use crate::store::blocking;
use efc_backend::object::etag_of;
use efc_common::block::{segment_of, segment_range};
use efc_common::checksum;
use efc_common::id::{ContentId, hex};
use efc_common::limit::{ByteBudget, Reservation};
use efc_common::metrics::counter;
use efc_common::source::SourceKind;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Offer, Part, Put};
use futures::{StreamExt, TryStreamExt, stream};
use md5::{Digest, Md5};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// How long a part waits for its next segment.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// What a file costs beyond its data, which is mostly the list of its parts.
const OVERHEAD_BYTES: u64 = 256 << 10;
const CONCURRENT_PUTS: usize = 8;

/// The files that are arriving, by their version and their writer's secret.
#[derive(Default)]
pub(crate) struct Arrivals(Mutex<HashMap<ContentId, Arrival>>);

/// A file of which some segments have arrived.
struct Arrival {
    /// The end and the MD5 of each part that is still unproven.
    parts: VecDeque<(u64, Vec<u8>)>,
    offset: u64,
    md5: Md5,
    held: Vec<Put>,
    touched: Instant,
    _memory: Reservation,
}

fn unproven(why: &str) -> Error {
    Error::new(Kind::Unsupported, format!("the offered data is not cached, because {why}"))
}

fn digest_in(etag: &[u8]) -> Option<Vec<u8>> {
    let byte = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
    let digits = str::from_utf8(etag).ok()?.trim_matches('"').as_bytes();
    (digits.len() == 2 * Md5::output_size()).then(|| digits.chunks(2).map(byte).collect())?
}

/// Returns the end and the MD5 of each part of an object, if `claimed` has the MD5s behind `etag`.
fn parts_of(etag: &str, size: u64, claimed: &[Part]) -> Option<VecDeque<(u64, Vec<u8>)>> {
    if !etag.contains('-') {
        return Some([(size, digest_in(etag.as_bytes())?)].into());
    }
    let mut end = 0_u64;
    let mut all = Md5::new();
    let mut parts = VecDeque::new();
    for part in claimed {
        let digest = digest_in(&part.etag)?;
        all.update(&digest);
        end = end.checked_add(part.bytes)?;
        parts.push_back((end, digest));
    }
    (end == size && etag.eq_ignore_ascii_case(&format!("{}-{}", hex(&all.finalize()), parts.len()))).then_some(parts)
}

impl Arrival {
    fn begin(etag: &str, size: u64, claimed: &[Part], budget: &ByteBudget) -> Result<Arrival> {
        let parts = parts_of(etag, size, claimed).ok_or_else(|| unproven("the ETag is no MD5 of its parts"))?;
        let starts = [0].into_iter().chain(parts.iter().map(|(end, _)| *end));
        let longest = parts.iter().zip(starts).map(|((end, _), start)| end - start).max();
        let bytes = longest.unwrap_or(0) + OVERHEAD_BYTES;
        // Readers keep half of the budget.
        let memory = (budget.used() + bytes <= budget.total() / 2).then(|| budget.try_reserve(bytes)).flatten();
        let _memory = memory.ok_or_else(|| Error::new(Kind::NoSpace, "the worker has no memory for a whole part"))?;
        Ok(Arrival { parts, offset: 0, md5: Md5::new(), held: Vec::new(), touched: Instant::now(), _memory })
    }

    /// Adds the next segment. Returns the segments of the part that it completes, if any.
    fn add(&mut self, offset: u64, segment: Put) -> Result<Vec<Put>> {
        let reached = offset + segment.data.len() as u64;
        let Some((end, digest)) = self.parts.front().filter(|(end, _)| offset == self.offset && reached <= *end) else {
            return Err(Error::new(Kind::Invalid, "the offer is not the next segment of a part"));
        };
        self.md5.update(&segment.data);
        self.held.push(segment);
        self.offset = reached;
        self.touched = Instant::now();
        if reached < *end {
            return Ok(Vec::new());
        }
        if self.md5.finalize_reset()[..] != digest[..] {
            return Err(unproven("it does not match the object's ETag"));
        }
        self.parts.pop_front();
        Ok(std::mem::take(&mut self.held))
    }
}

impl Arrivals {
    /// Drops the parts whose writers have given up.
    pub(crate) fn expire(&self) {
        self.0.lock().retain(|_, arrival| arrival.touched.elapsed() < IDLE_MAX);
    }
}

impl Service {
    /// Takes the segment at `offset` of a file that the caller has uploaded. A caller that
    /// `is_trusted` need not prove the data.
    ///
    /// # Errors
    /// Returns [`Kind::Unsupported`] if the ETag does not prove the data, [`Kind::Corrupt`] if it
    /// is damaged, and [`Kind::NoSpace`] if it is not stored.
    pub(crate) async fn take_upload(
        &self,
        file: FileVersion,
        offset: u64,
        offer: Offer,
        is_trusted: bool,
    ) -> Result<()> {
        let Offer { data, sums, secret, parts, is_public, .. } = offer;
        let index = segment_of(offset);
        if data.is_empty() || segment_range(file.size, index) != (offset..offset.saturating_add(data.len() as u64)) {
            return Err(Error::new(Kind::Invalid, "an offer must be one whole segment of the file"));
        }
        if file.keep.pinned {
            return Err(Error::new(Kind::NoSpace, "a version that nobody reads would stay pinned for good"));
        }
        checksum::verify(&data, &sums)?;
        let ttl_ms = file.keep.ttl.map_or(0, |ttl| ttl.as_millis() as u64);
        let content = file.content.0.to_vec().into();
        let dataset = Some(file.keep.dataset);
        let label = self.fetcher.label(&file);
        let segment = Put { content, index, data, sums, pinned: false, pin: None, ttl_ms, dataset, label, is_public };
        // Azure gives every write an ETag of its own, so no other upload shares the version.
        if is_trusted || file.source.spec.kind == SourceKind::Azure {
            return self.place(&file, segment).await;
        }
        let id = ContentId::of(&[&file.content.0, &secret]);
        let mut known = self.arrivals.0.lock().remove(&id);
        if offset == 0 {
            known = None;
        }
        let mut arrival = match known {
            Some(arrival) => arrival,
            None => Arrival::begin(&etag_of(&file.version).unwrap_or_default(), file.size, &parts, &self.budget)?,
        };
        let (proven, arrival) =
            blocking(move || arrival.add(offset, segment).map(|proven| (proven, arrival))).await??;
        stream::iter(proven).map(Ok).try_for_each_concurrent(CONCURRENT_PUTS, |put| self.place(&file, put)).await?;
        if !arrival.parts.is_empty() {
            self.arrivals.0.lock().insert(id, arrival);
        }
        Ok(())
    }

    /// Stores a segment of `file` at its owner.
    async fn place(&self, file: &FileVersion, segment: Put) -> Result<()> {
        let key = file.key(segment.index);
        let bytes = segment.data.len() as u64;
        let store = self.store.clone();
        match self.fetcher.neighbours.get().and_then(|all| Some((all, all.other_owner(key)?))) {
            Some((neighbours, owner)) => neighbours.give(&owner, segment).await?,
            None => blocking(move || store.import(key, segment)).await??,
        }
        counter!("efc_cache_moved_bytes_total", "how" => "uploaded").increment(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers two-byte segments, and returns what has been proven before the first refusal.
    fn proven(etag: &str, parts: &[(u64, &str)], offered: &[(u64, &'static str)]) -> String {
        let part = |(bytes, text): &(u64, &str)| Part { bytes: *bytes, etag: hex(&Md5::digest(text)).into() };
        let claimed = Vec::from_iter(parts.iter().map(part));
        let budget = ByteBudget::new(1 << 20);
        let Ok(mut arrival) = Arrival::begin(etag, 6, &claimed, &budget) else { return String::new() };
        let add = |(offset, text): &(u64, &'static str)| {
            arrival.add(*offset, Put { data: (*text).into(), ..Put::default() }).ok()
        };
        offered.iter().map_while(add).flatten().map(|put| put.data.escape_ascii().to_string()).collect()
    }

    #[test]
    fn only_bytes_that_give_the_etag_are_proven() {
        let single = hex(&Md5::digest("aabbcc"));
        let multi = format!("{}-2", hex(&Md5::digest([Md5::digest("aabb"), Md5::digest("cc")].concat())));
        let parts = [(4, "aabb"), (2, "cc")];
        let right = [(0, "aa"), (2, "bb"), (4, "cc")];
        assert_eq!(proven(&single.to_uppercase(), &[], &right), "aabbcc");
        assert_eq!(proven(&multi, &parts, &right), "aabbcc");
        assert_eq!(proven(&single, &[], &right[..2]), "", "an unfinished part");
        assert_eq!(proven(&single, &[(6, "aabbxx")], &[(0, "aa"), (2, "bb"), (4, "xx")]), "");
        assert_eq!(proven(&multi, &parts, &[(0, "aa"), (2, "bb"), (4, "xx")]), "aabb");
        assert_eq!(proven(&multi, &[(4, "aaxx"), (2, "cc")], &[(0, "aa"), (2, "xx"), (4, "cc")]), "");
        assert_eq!(proven(&multi, &[(2, "aabb"), (4, "cc")], &[(2, "cc")]), "", "a true part at a false offset");
        assert_eq!(proven("0x8DC5E", &[], &right), "");
    }
}
