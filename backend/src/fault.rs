//! Fault injection, for testing how the rest of EFC copes with an unreliable origin.
//!
//! The source option `fault` configures the faults ([`FaultOptions`]).

#[cfg(test)]
pub(crate) mod script;

use crate::ByteStream;
use crate::around::{Around, Call, Request};
use crate::tree::unsent;
use efc_common::error::Context;
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The settings for random faults. Probabilities are between 0 and 1.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct FaultOptions {
    /// A fixed delay added to every call.
    latency: Duration,
    /// The probability that a call fails before it reaches the origin.
    error: f64,
    /// The probability that a stream ends early without an error.
    short: f64,
    /// The probability that a stream breaks midway or that a call's reply is lost.
    reset: f64,
    /// The probability that a change is applied but its reply is lost.
    lost: f64,
    /// The random seed, for repeatable runs.
    seed: Option<u64>,
}

impl FaultOptions {
    /// Parses a list of settings separated by `,` or `;`, such as
    /// `latency=5ms,error=0.01,short=0.01,reset=0.01,lost=0.01,seed=7`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if a setting is unknown or malformed. The message names it.
    pub(crate) fn parse(text: &str) -> Result<FaultOptions> {
        let mut knobs = FaultOptions::default();
        for part in text.split([',', ';']).map(str::trim).filter(|p| !p.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let chance = || match value.parse::<f64>() {
                Ok(p) if (0.0..=1.0).contains(&p) => Ok(p),
                _ => Err(Error::new(Kind::Invalid, format!("option fault: `{part}` needs a probability from 0 to 1"))),
            };
            match name {
                "latency" => knobs.latency = parse_duration(value).context("option fault")?,
                "error" => knobs.error = chance()?,
                "short" => knobs.short = chance()?,
                "reset" => knobs.reset = chance()?,
                "lost" => knobs.lost = chance()?,
                "seed" => {
                    let seed =
                        value.parse().map_err(|_| Error::new(Kind::Invalid, "option fault: seed must be a number"))?;
                    knobs.seed = Some(seed);
                }
                _ => {
                    let known = "latency, error, short, reset, lost, seed";
                    return Err(Error::new(
                        Kind::Invalid,
                        format!("option fault: `{part}` is unknown; valid settings are {known}"),
                    ));
                }
            }
        }
        Ok(knobs)
    }
}

/// A policy that injects random faults. All interfaces of one origin share it.
pub(crate) struct Faults {
    knobs: FaultOptions,
    chance: Mutex<StdRng>,
}

impl Faults {
    pub(crate) fn new(knobs: FaultOptions) -> Faults {
        let chance = knobs.seed.map_or_else(rand::make_rng, StdRng::seed_from_u64);
        Faults { chance: Mutex::new(chance), knobs }
    }

    fn happens(&self, probability: f64) -> bool {
        probability > 0.0 && self.chance.lock().random_bool(probability)
    }

    /// Injects delays and failures before a call reaches the origin.
    async fn before(&self) -> Result<()> {
        if !self.knobs.latency.is_zero() {
            tokio::time::sleep(self.knobs.latency).await;
        }
        if self.happens(self.knobs.error) {
            return Err(unsent(Error::new(Kind::Unavailable, "injected failure")));
        }
        Ok(())
    }
}

impl Around for Faults {
    async fn around<T: Send>(&self, request: Request, mut call: impl Call<T>) -> Result<T> {
        self.before().await?;
        let answer = call().await?;
        if self.happens(self.knobs.reset) || request.changes() && self.happens(self.knobs.lost) {
            return Err(Error::new(Kind::Unavailable, "injected loss of a reply"));
        }
        Ok(answer)
    }

    async fn around_stream(self: Arc<Self>, range: Range<u64>, mut open: impl Call<ByteStream>) -> Result<ByteStream> {
        self.before().await?;
        let pieces = open().await?;
        let len = range.end.saturating_sub(range.start);
        let end = if self.happens(self.knobs.reset) {
            failure(Kind::Unavailable, "injected break of the stream")
        } else if self.happens(self.knobs.short) {
            stream::empty().boxed()
        } else {
            return Ok(pieces);
        };
        Ok(cut_stream(pieces, self.chance.lock().random_range(0..len.max(1)), end))
    }
}

fn failure(kind: Kind, text: &'static str) -> ByteStream {
    stream::iter([Err(Error::new(kind, text))]).boxed()
}

/// Forwards the first `left` bytes of `pieces` and then continues with `end`. A shorter stream is
/// unaffected.
fn cut_stream(pieces: ByteStream, left: u64, end: ByteStream) -> ByteStream {
    let cut = stream::unfold(Some((pieces, left, end)), |state| async move {
        let (mut pieces, left, mut end) = state?;
        if left == 0 {
            return Some((end.next().await?, None));
        }
        match pieces.next().await? {
            Ok(mut piece) => {
                piece.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                let left = left - piece.len() as u64;
                Some((Ok(piece), Some((pieces, left, end))))
            }
            Err(e) => Some((Err(e), None)),
        }
    });
    cut.boxed()
}
