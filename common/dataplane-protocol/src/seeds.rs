//! The seeds that a randomised test runs. The tests of all crates choose them here.

#![expect(clippy::disallowed_methods, reason = "the settings of tests")]

use std::ops::Range;

/// `count` seeds from 0 on. `EBB_SEEDS` sets another count, and `EBB_SEED` replays one seed.
pub fn seeds(count: u64) -> Range<u64> {
    let number = |name| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
    };
    match number("EBB_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("EBB_SEEDS").unwrap_or(count),
    }
}

/// Like [`seeds`], for a slow simulation: `long` seeds if `EBB_LONG` is set, else `short` ones.
/// `scripts/test all` sets it for the tests of the profile `long` in `.config/nextest.toml`.
pub fn seeds_by_form(short: u64, long: u64) -> Range<u64> {
    seeds(if std::env::var_os("EBB_LONG").is_some() { long } else { short })
}

/// Whether [`seeds_by_form`] gives all seeds of the long test run. Only then may a simulation
/// assert that each of its rare events occurred.
pub fn is_long_form() -> bool {
    seeds_by_form(0, u64::MAX).end == u64::MAX
}
