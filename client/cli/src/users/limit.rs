//! Parses and formats quota limits. `u64::MAX` stands for no limit.

use ebb_values::parse_bytes;

/// Returns `limit`, or `None` if it is `u64::MAX`, which stands for no limit.
pub(crate) fn none_if_unlimited(limit: u64) -> Option<u64> {
    (limit != u64::MAX).then_some(limit)
}

pub(crate) fn parse_byte_limit(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(u64::MAX) } else { parse_bytes(text) }
}

pub(crate) fn parse_count_limit(text: &str) -> Result<u64, String> {
    let wrong = |_| "a whole number, or \"none\"".to_owned();
    if text == "none" { Ok(u64::MAX) } else { text.parse().map_err(wrong) }
}
