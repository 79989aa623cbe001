//! Parses sizes and durations. Each error says which forms are accepted.

use std::time::Duration;

/// The largest size. Sums of many such sizes still fit in a `u64`.
const SIZE_BYTES_MAX: u128 = 1_000_000_000_000_000;

/// The names of each unit of time, and its milliseconds. Capitals are refused, because `M` may mean
/// months.
const TIME_UNITS: [(&[&str], u64); 6] = [
    (&["ms"], 1),
    (&["s", "sec", "second", "seconds"], 1_000),
    (&["m", "min", "minute", "minutes"], 60_000),
    (&["h", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
    (&["w", "week", "weeks"], 604_800_000),
];

/// Splits a text into its leading decimal number, and the rest without white space around it.
fn split_number(text: &str) -> (&str, &str) {
    let text = text.trim();
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    (&text[..text.len() - rest.len()], rest.trim_start())
}

/// Multiplies a decimal number by `factor`, and rounds down. A float would make 4.35 s 4,349 ms.
fn multiply(number: &str, factor: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    Some(digits.checked_mul(factor)? / 10_u128.checked_pow(fraction.len().try_into().ok()?)?)
}

/// Parses a size into bytes: "4096", "64KiB", "3Gi", "1.5g", "10 MB". `K`, `Ki` and `KiB` are 1,024
/// bytes, and `KB` is 1,000. Fails above 1,000 TB.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let (number, unit) = split_number(text);
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "ki" | "kib" => 1 << 10,
        "m" | "mi" | "mib" => 1 << 20,
        "g" | "gi" | "gib" => 1 << 30,
        "t" | "ti" | "tib" => 1 << 40,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return Err(format!("unknown unit {unit:?}: use KiB, MiB, GiB, TiB")),
    };
    match multiply(number, factor) {
        Some(bytes @ ..=SIZE_BYTES_MAX) => Ok(bytes as u64),
        Some(_) => Err("out of range: a size is at most 1000TB".into()),
        None => Err(format!("{number:?} is not a number: write a size such as 64MiB")),
    }
}

/// Parses a duration: "500ms", "90s", "1.5h", "1h30m", "2 weeks". A number without a unit counts
/// in `bare_unit`, and is refused if that is `None`.
pub fn parse_duration(text: &str, bare_unit: Option<Duration>) -> Result<Duration, String> {
    let nanos = match split_number(text) {
        (number, "") => bare_unit.and_then(|unit| multiply(number, unit.as_nanos())),
        _ => sum_nanos(text),
    };
    let nanos = nanos.filter(|nanos| *nanos <= Duration::MAX.as_nanos());
    let advice = "write a duration with its unit, such as 500ms, 90s, 15m, 8h, 30d or 1w";
    nanos.map(Duration::from_nanos_u128).ok_or_else(|| advice.into())
}

/// Adds the parts of a duration such as "1h30m". Each part needs a unit.
fn sum_nanos(mut text: &str) -> Option<u128> {
    let mut nanos: u128 = 0;
    while !text.is_empty() {
        let (number, rest) = split_number(text);
        text = rest.trim_start_matches(char::is_alphabetic);
        let unit = &rest[..rest.len() - text.len()];
        let (_, ms) = TIME_UNITS.iter().find(|(names, _)| names.contains(&unit))?;
        nanos = nanos.checked_add(multiply(number, u128::from(*ms) * 1_000_000)?)?;
    }
    Some(nanos)
}

/// Parses a duration into a count of `unit`, which is also the unit of a bare number. Refuses a
/// fraction of `unit`, because rounding could give 0, which often means "off".
pub(crate) fn parse_whole_units(text: &str, unit: Duration) -> Result<u64, String> {
    let nanos = parse_duration(text, Some(unit))?.as_nanos();
    if !nanos.is_multiple_of(unit.as_nanos()) {
        return Err(format!("write a multiple of {unit:?}"));
    }
    (nanos / unit.as_nanos()).try_into().map_err(|_| "write a shorter duration".into())
}

/// Parses a duration into seconds: "90", "90s", "15m". Fails for a fraction of a second.
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    parse_whole_units(text, Duration::from_secs(1))
}

/// Like [`parse_seconds`], for a period that is often days long, such as a token's lifetime. So the
/// text needs its unit, and 0 is refused.
pub fn parse_period_s(text: &str) -> Result<u64, String> {
    if parse_duration(text, None)?.is_zero() {
        return Err("write a duration of at least 1s".into());
    }
    parse_seconds(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_as_people_write_them() {
        for text in ["3G", "3Gi", "3GiB", "3 gib", " 3072Mi ", "3221225472", "3.0g"] {
            assert_eq!(parse_bytes(text), Ok(3 << 30), "{text}");
        }
        assert_eq!(parse_bytes("1.5g"), Ok(3 << 29));
        assert_eq!(parse_bytes("4.35MB"), Ok(4_350_000));
        for text in ["", "ten", "GiB", "5 parsecs", "-1", "1.2.3", "1,5G", "1001TB", "1e3"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_parse_as_people_write_them() {
        for text in ["5400", "5400s", "90m", "90 min", "1.5h", "1h30m", " 1 hour 30 minutes "] {
            assert_eq!(parse_seconds(text), Ok(5_400), "{text}");
        }
        assert_eq!(parse_period_s("1w"), Ok(7 * 86_400));
        assert_eq!(parse_seconds(&u64::MAX.to_string()), Ok(u64::MAX));
        assert_eq!(parse_whole_units("4.35s", Duration::from_millis(1)), Ok(4_350));
    }

    #[test]
    fn a_duration_that_is_unclear_or_too_long_is_refused() {
        let huge = [format!("{}w", u64::MAX), "9".repeat(50), format!("0.{}1s", "0".repeat(50))];
        let unclear = ["", " ", "s", "6M", "1h30", "-5s", "500ms", "0.5", "5 é", "5s!"];
        for text in unclear.into_iter().chain(huge.iter().map(String::as_str)) {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
        assert!(parse_period_s("30").is_err() && parse_period_s("0s").is_err());
    }
}
