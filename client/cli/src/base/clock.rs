//! The wall clock, for the times in tokens and bills, and the argument of `--at`.

use ebb_values::parse_period_s;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The present time, in seconds since 1970.
pub fn now_s() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Parses a time into ms since 1970. It is as in RFC 3339 with optional seconds, a day or
/// "today" (its start in UTC), or a duration with "ago".
pub fn parse_time_ms(text: &str) -> Result<i64, String> {
    unix_ms_of(text.trim(), now_s()).ok_or_else(|| {
        "write a time with its zone (2026-12-28T09:00Z, 2026-12-28T10:00:07+01:00), a day \
         (2026-12-28), or \"2h ago\" with the unit s, m, h, d or w"
            .to_owned()
    })
}

fn unix_ms_of(text: &str, now_s: u64) -> Option<i64> {
    if let Some(duration) = text.strip_suffix("ago") {
        let seconds = now_s.checked_sub(parse_period_s(duration).ok()?)?;
        return i64::try_from(seconds).ok()?.checked_mul(1000);
    }
    if text == "today" {
        return i64::try_from(now_s - now_s % 86_400).ok()?.checked_mul(1000);
    }
    let complete = match text.split_at_checked("2026-12-28T09:00".len()) {
        None => format!("{text}T00:00:00Z"),
        Some((_, rest)) if rest.starts_with(':') => text.to_owned(),
        Some((minute, zone)) => format!("{minute}:00{zone}"),
    };
    let nanos = OffsetDateTime::parse(&complete, &Rfc3339).ok()?.unix_timestamp_nanos();
    i64::try_from(nanos.div_euclid(1_000_000)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-28T09:00:00Z.
    const NINE_S: u64 = 1_798_448_400;

    #[test]
    fn times_parse_as_people_write_them() {
        for (text, ms_after_nine) in [
            ("2026-12-28T09:00:00Z", 0),
            ("2026-12-28T09:00Z", 0),
            ("2026-12-28 10:00+01:00", 0),
            ("2026-12-28T09:00:07.25Z", 7_250),
            ("2026-12-28", -9 * 3_600_000),
            ("today", -9 * 3_600_000),
            ("1 week ago", -7 * 24 * 3_600_000),
            ("2h ago", -2 * 3_600_000),
            ("90s ago", -90_000),
        ] {
            let wanted = NINE_S as i64 * 1000 + ms_after_nine;
            assert_eq!(unix_ms_of(text, NINE_S), Some(wanted), "{text}");
        }
    }

    #[test]
    fn a_time_that_is_unclear_is_refused() {
        let without_zone = ["2026-12-28T09:00", "2026-12-28T09:00:00"];
        let others = ["", "2h", "ago", "2 ago", "99999d ago", "2026-02-30", "2026-12-28T09:0é"];
        for text in without_zone.into_iter().chain(others) {
            assert_eq!(unix_ms_of(text, NINE_S), None, "{text}");
        }
    }
}
