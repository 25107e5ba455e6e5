//! Ends a listing whose pages go in a circle, or stay empty for ever.
//!
//! The state has a fixed size, so that a page token can carry it from call to call. It remembers
//! the pages whose number is a power of two (Brent's method), and finds a circle in three laps.

use efc_common::id::ContentId;
use efc_common::{Error, Kind, Result};

/// A versioned bucket can send many empty pages while it skips deleted objects.
const EMPTY_PAGES_MAX: u32 = 10_000;
/// Starts a token that carries this state. XML cannot hold it, so no store's token does.
const TAG: char = '\x01';

/// How far a listing has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Paging {
    pages: u64,
    landmark: u128,
    empty_pages: u32,
}

impl Paging {
    /// Counts a page that is not the last. No other page of a true listing has the same `mark`.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the listing would never end.
    pub(crate) fn advance(&mut self, mark: &[u8], is_empty: bool) -> Result<()> {
        let mark = u128::from_le_bytes(std::array::from_fn({
            let hash = ContentId::of(&[mark]);
            move |index| hash.0[index]
        }));
        self.pages = self.pages.saturating_add(1);
        self.empty_pages = if is_empty { self.empty_pages + 1 } else { 0 };
        if mark == self.landmark || self.empty_pages > EMPTY_PAGES_MAX {
            return Err(Error::new(Kind::Corrupt, "the server's listing does not advance"));
        }
        if self.pages.is_power_of_two() {
            self.landmark = mark;
        }
        Ok(())
    }

    /// Returns a token that holds this state and the store's own `token`.
    pub(crate) fn wrap(self, token: &str) -> String {
        format!("{TAG}{:x} {:x} {token}", self.pages, self.landmark)
    }

    /// Undoes [`Paging::wrap`]. Any other token begins a listing.
    pub(crate) fn split(token: &str) -> (Paging, &str) {
        let parse = || {
            let (pages, rest) = token.strip_prefix(TAG)?.split_once(' ')?;
            let (landmark, own) = rest.split_once(' ')?;
            let pages = u64::from_str_radix(pages, 16).ok()?;
            Some((Paging { pages, landmark: u128::from_str_radix(landmark, 16).ok()?, empty_pages: 0 }, own))
        };
        parse().unwrap_or((Paging::default(), token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_circle_is_found_across_calls_within_three_laps() {
        for (lead, lap) in [(0, 1), (0, 2), (5, 3), (100, 1000), (1000, 7)] {
            let mut token = String::new();
            let failed = (0..u32::MAX).find(|page| {
                let mark = if *page < lead { *page } else { lead + (page - lead) % lap };
                let mut paging = Paging::split(&token).0;
                let is_stuck = paging.advance(&mark.to_le_bytes(), false).is_err();
                token = paging.wrap("a b");
                is_stuck
            });
            assert!((lead + lap..=3 * (lead + lap)).contains(&failed.unwrap()), "{lead} {lap}: {failed:?}");
            assert_eq!(Paging::split(&token).1, "a b");
        }
    }

    #[test]
    fn empty_pages_have_an_end() {
        let mut paging = Paging::default();
        let failed = (0..u32::MAX).find(|page| paging.advance(&page.to_le_bytes(), true).is_err());
        assert_eq!(failed, Some(EMPTY_PAGES_MAX));
    }
}
