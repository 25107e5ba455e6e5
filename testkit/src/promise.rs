//! The only check of an upper bound on real time.

use std::time::Duration;

/// Checks a promise that EFC makes about time, such as the expiry of a lease or a timeout option.
///
/// A slow machine can fail this check. Tests of anything but such a promise therefore count
/// requests or pause the clock.
///
/// # Panics
/// Panics unless `took` is below `limit`. `what` names the promised event in the message.
#[track_caller]
pub fn assert_in_time(what: &str, took: Duration, limit: Duration) {
    if took >= limit {
        panic!("{what} took {took:?}, but the limit is {limit:?}");
    }
}
