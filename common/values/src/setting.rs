//! Functions for serde's `deserialize_with`. A size or a duration is a number in the field's unit,
//! or a text such as "64MiB" or "5s". A path may begin with `~`.
//!
//! Such fields are still written as plain numbers, which older releases can read.

use crate::units::parse_whole_units;
use crate::{expand_home, parse_bytes, parse_seconds};
use serde::de::{Deserialize, Deserializer, Error, Unexpected, Visitor};
use std::path::PathBuf;
use std::time::Duration;

/// Takes a number as it is, and gives a text to the parser.
struct NumberOrText(fn(&str) -> Result<u64, String>);

impl Visitor<'_> for NumberOrText {
    type Value = u64;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a whole number from 0, or a number and its unit in quotes")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<u64, E> {
        Ok(number)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<u64, E> {
        number.try_into().map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        self.0(text).map_err(E::custom)
    }
}

/// Reads a size in bytes, for a field of the type `u64`, `usize` or `Option<u64>`.
pub fn bytes<'de, D: Deserializer<'de>, T: TryFrom<u64>>(from: D) -> Result<T, D::Error> {
    let bytes = from.deserialize_any(NumberOrText(parse_bytes))?;
    bytes.try_into().map_err(|_| Error::custom("write a smaller size"))
}

/// Reads a duration in milliseconds.
pub fn ms<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(NumberOrText(|text| parse_whole_units(text, Duration::from_millis(1))))
}

/// Reads a duration in seconds.
pub fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(NumberOrText(parse_seconds))
}

/// Reads a path, for a field of the type `PathBuf` or `Option<PathBuf>`.
pub fn path<'de, D: Deserializer<'de>, T: From<PathBuf>>(from: D) -> Result<T, D::Error> {
    Ok(expand_home(PathBuf::deserialize(from)?).into())
}

/// Reads a list of paths.
pub fn paths<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PathBuf>, D::Error> {
    Ok(Vec::<PathBuf>::deserialize(from)?.into_iter().map(expand_home).collect())
}
