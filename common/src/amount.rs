//! Usage, quotas and I/O limits of volumes. A volume is a directory with limits that all mounts
//! enforce together.

use crate::error::Context;
use crate::units::parse_bytes;
use crate::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::ops::{Add, AddAssign, Sub, SubAssign};

/// A number of bytes and files, such as a quota or a usage. Either number may be negative if the
/// value is a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Amount {
    /// The total size of the files.
    pub bytes: i64,
    /// The number of files and directories.
    pub files: i64,
}

impl Amount {
    /// No bytes and no files.
    pub const ZERO: Amount = Amount { bytes: 0, files: 0 };

    /// Applies `f` to the bytes and to the files of two amounts.
    pub fn zip(self, other: Amount, f: impl Fn(i64, i64) -> i64) -> Amount {
        Amount { bytes: f(self.bytes, other.bytes), files: f(self.files, other.files) }
    }

    /// Returns whether `other` fits within this amount. A zero or negative field of `other` always
    /// fits.
    pub fn holds(self, other: Amount) -> bool {
        (other.bytes <= 0 || other.bytes <= self.bytes) && (other.files <= 0 || other.files <= self.files)
    }
}

impl Add for Amount {
    type Output = Amount;
    fn add(self, other: Amount) -> Amount {
        self.zip(other, i64::saturating_add)
    }
}

impl Sub for Amount {
    type Output = Amount;
    fn sub(self, other: Amount) -> Amount {
        self.zip(other, i64::saturating_sub)
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Amount) {
        *self = *self + other;
    }
}

impl SubAssign for Amount {
    fn sub_assign(&mut self, other: Amount) {
        *self = *self - other;
    }
}

/// The lowest bandwidth limit, in bytes per second. Below it, a single write would block an
/// application for too long.
const BANDWIDTH_MIN: u64 = 64 << 10;

/// The I/O limits of a volume. They apply to each mount separately.
///
/// The fields are named after the mount options that set the same limits for a whole source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IoLimits {
    /// Bytes per second, for reads and writes combined. 0 means unlimited.
    pub bandwidth: u64,
    /// Reads and writes per second. 0 means unlimited.
    pub request_rate: u64,
    /// The read-ahead distance in bytes. 0 selects the mount's own setting.
    pub readahead: u64,
}

impl IoLimits {
    /// Parses `value` and stores it in the field called `name`.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if there is no such field, the value is not a number, or the bandwidth is
    /// too low.
    pub fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let field = match name {
            "bandwidth" => &mut self.bandwidth,
            "requestRate" => &mut self.request_rate,
            "readahead" => &mut self.readahead,
            _ => {
                let known = ["bandwidth", "requestRate", "readahead"];
                let cure = crate::spelling::did_you_mean(name, known, &format!("use one of {}", known.join(", ")));
                return Err(Error::new(Kind::Invalid, format!("`{name}` is unknown; {cure}")));
            }
        };
        let number = match name {
            "requestRate" => {
                value.parse().map_err(|e| Error::new(Kind::Invalid, "expected a number, such as 1000").caused_by(e))
            }
            _ => parse_bytes(value),
        };
        let number = number.context(format!("{name} `{value}`"))?;
        if name == "bandwidth" && (1..BANDWIDTH_MIN).contains(&number) {
            let digits = value.trim_end_matches(char::is_alphabetic);
            let text = format!("bandwidth `{value}` is less than 64KiB per second: did you mean {digits}MiB?");
            return Err(Error::new(Kind::Invalid, text));
        }
        *field = number;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_limits_are_set_by_name() {
        let mut limits = IoLimits { readahead: 7, ..IoLimits::default() };
        limits.set("bandwidth", "2MiB").expect("set bandwidth");
        limits.set("requestRate", "100").expect("set requestRate");
        assert_eq!(limits, IoLimits { bandwidth: 2 << 20, request_rate: 100, readahead: 7 });
        for (name, value) in [("iops", "1"), ("readahead", "far"), ("bandwidth", "5"), ("requestRate", "1k")] {
            let e = limits.set(name, value).expect_err("an invalid limit should be rejected");
            assert!(e.is(Kind::Invalid) && e.to_string().contains(name), "{e}");
        }
    }
}
