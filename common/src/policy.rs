//! The consistency and cache retention policies of datasets and mounts.

use crate::units::parse_duration;
use crate::{Error, Kind, Result};
use std::str::FromStr;
use std::time::Duration;

/// Determines how long cached names and attributes stay valid. The text form is `strict`,
/// `strict=DURATION`, `cto`, `cto=DURATION`, `ttl=DURATION` or `immutable`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Leases invalidate cached metadata as soon as another mount in the cluster changes it.
    /// Changes that bypass EFC become visible after the given time.
    Strict(Duration),
    /// Close-to-open: like `Ttl`, but opening a file always asks the origin for its version.
    CloseToOpen(Duration),
    /// Cached metadata is valid for the given time.
    Ttl(Duration),
    /// The data is assumed never to change.
    Immutable,
}

/// The default time to live of cached metadata.
const TTL: Duration = Duration::from_secs(60);

impl Default for Consistency {
    fn default() -> Self {
        Consistency::Ttl(TTL)
    }
}

impl FromStr for Consistency {
    type Err = Error;
    fn from_str(s: &str) -> Result<Self> {
        let known = match s.split_once('=') {
            None if s == "immutable" => Some(Consistency::Immutable),
            None if s == "strict" => Some(Consistency::strict()),
            Some(("strict", time)) => parse_duration(time).ok().map(Consistency::Strict),
            None if s == "cto" => Some(Consistency::CloseToOpen(TTL)),
            Some(("cto", time)) => parse_duration(time).ok().map(Consistency::CloseToOpen),
            Some(("ttl", time)) => parse_duration(time).ok().map(Consistency::Ttl),
            _ => None,
        };
        known.ok_or_else(|| {
            let text =
                format!("consistency `{s}` is unknown; use strict[=SECONDS], cto[=SECONDS], ttl=SECONDS or immutable");
            Error::new(Kind::Invalid, text)
        })
    }
}

impl Consistency {
    /// Returns strict consistency with the default time to live for changes that bypass EFC.
    pub fn strict() -> Consistency {
        Consistency::Strict(TTL)
    }

    /// Returns whether leases govern cached metadata.
    pub fn is_strict(self) -> bool {
        matches!(self, Consistency::Strict(_))
    }

    /// Returns the same level with another time to live.
    pub fn with_ttl(self, ttl: Duration) -> Consistency {
        match self {
            Consistency::Strict(_) => Consistency::Strict(ttl),
            Consistency::CloseToOpen(_) => Consistency::CloseToOpen(ttl),
            Consistency::Ttl(_) | Consistency::Immutable => Consistency::Ttl(ttl),
        }
    }

    /// Returns the maximum time for which cached metadata is valid.
    pub fn ttl(self) -> Duration {
        match self {
            Consistency::Strict(t) | Consistency::CloseToOpen(t) | Consistency::Ttl(t) => t,
            Consistency::Immutable => Duration::from_secs(30 * 86400),
        }
    }
}

/// Determines how workers retain a dataset's cached data. If datasets overlap, each segment (a 256
/// KiB piece of a file) gets the policy of the dataset that read it first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CachePolicy {
    /// A segment expires this long after it was stored. With `None`, it stays until its space is
    /// needed.
    pub ttl: Option<Duration>,
    /// Exempts segments from eviction and from `ttl`.
    pub pin: bool,
    /// The id of the dataset whose secret encrypts the segments on disk, or 0 if there is no
    /// dataset.
    pub dataset: u64,
    /// The revision of that dataset.
    pub revision: u64,
}

/// Parses the time after which a dataset's cached data expires. 0 stands for never.
///
/// # Errors
/// Returns [`Kind::Invalid`] if `text` is no duration.
pub fn parse_ttl_seconds(text: &str) -> Result<u64> {
    // Rounded down, half a second would mean for ever.
    Ok(parse_duration(text)?.as_secs_f64().ceil() as u64)
}

/// Says which pin holds a segment (decision 0067).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PinMark {
    /// The pin's number, or 0 if no pin of the masters manages the segment.
    pub tag: u16,
    /// The latest round that has found the segment in one of the pin's files, or 0.
    pub round: u16,
}

impl PinMark {
    /// The pins of paths have tags below this one, and those of datasets have the others.
    pub const DATASET_TAGS: u16 = 0x8000;

    /// Returns the mark of a pinned dataset. Two datasets whose ids are 32,768 apart share it.
    /// Their rounds then unpin each other's data, which stays cached.
    pub fn of_dataset(id: u64) -> PinMark {
        PinMark { tag: if id == 0 { 0 } else { id as u16 | Self::DATASET_TAGS }, round: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consistency_is_parsed_from_text() {
        let good = [
            ("immutable", Consistency::Immutable),
            ("ttl=0", Consistency::Ttl(Duration::ZERO)),
            ("strict", Consistency::strict()),
            ("cto=5", Consistency::CloseToOpen(Duration::from_secs(5))),
            ("strict=5", Consistency::Strict(Duration::from_secs(5))),
        ];
        for (text, want) in good {
            assert_eq!(text.parse::<Consistency>().expect(text), want);
        }
        assert_eq!("ttl=90s".parse::<Consistency>().expect("unit").ttl(), Duration::from_secs(90));
        for bad in ["", "strictly", "strict=", "ttl", "ttl=", "ttl=-1", "immutable=1", "TTL=1"] {
            assert!(bad.parse::<Consistency>().is_err_and(|e| e.is(Kind::Invalid)), "{bad}");
        }
    }
}
