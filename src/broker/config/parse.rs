//! Parsers for values that people type: sizes, durations, times, booleans and paths.
//!
//! The daemon's settings, HTTP parameters and `combctl` share them. Ambiguous input is rejected, never guessed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use comb_storage::types::WallTime;
use jiff::fmt::rfc2822;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{Span, SpanRelativeTo, Timestamp, civil};
use thiserror::Error;

/// The input has none of the accepted forms, which the message lists. The caller names the option and the value.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("expected {expected}")]
pub struct ParseError {
    pub(crate) expected: &'static str,
}

/// Validates the peer address of a cluster node, and returns it without surrounding white space.
///
/// # Errors
/// The text is not a host and a port that another node can dial.
pub fn peer_address(text: &str) -> Result<String, ParseError> {
    let expected = "the node's cluster.address as host:port, such as node1.example.com:6732";
    super::cluster::peer_address(text.trim()).map(|_| text.trim().to_owned()).ok_or(ParseError { expected })
}

/// Parses a size in bytes: `4096`, `64MiB`, `1.5 GB`. `MiB` and `Mi` are powers of 1024; `MB` and `M` are powers of 1000.
///
/// # Errors
/// The text is not a size, or does not fit in 64 bits.
pub fn size(text: &str) -> Result<u64, ParseError> {
    let text = text.trim();
    // `1.000` is a thousand in many locales, and would be read as one byte.
    let is_fraction = text.contains('.') && !text.contains(|c| "kKmMgGtTpP".contains(c));
    let bytes = parse_size::parse_size(text).ok().filter(|_| !is_fraction);
    bytes.ok_or(ParseError { expected: "a size such as 4096, 64MiB or 1GB" })
}

/// Parses a duration with units: `500ms`, `30s`, `1h30m`, `7 days`, `PT30S`. A day is 24 hours.
///
/// # Errors
/// The text has no unit, is negative, counts months or years, or has a comma that may separate thousands.
pub fn duration(text: &str) -> Result<Duration, ParseError> {
    if may_separate_thousands(text) {
        return Err(ParseError { expected: "a duration without a comma, such as 1500s or 1.5s" });
    }
    let span = text.trim().parse::<Span>();
    span.and_then(|span| Duration::try_from(span.to_duration(SpanRelativeTo::days_are_24_hours())?))
        .map_err(|_| ParseError { expected: "a duration such as 500ms, 30s, 1h30m or 7d" })
}

/// Whether a comma stands between a number other than zero and exactly three digits. ISO 8601 reads it as a decimal mark.
fn may_separate_thousands(text: &str) -> bool {
    text.split(',').zip(text.split(',').skip(1)).any(|(before, after)| {
        before.bytes().rev().take_while(u8::is_ascii_digit).any(|digit| digit != b'0')
            && after.bytes().take_while(u8::is_ascii_digit).count() == 3
    })
}

/// Parses a count of `unit`, written as a plain number or as a [`duration`]: for seconds, `120` and `2m` are equal.
///
/// # Errors
/// The text is neither, or is not a whole multiple of `unit`.
pub fn duration_in(text: &str, unit: Duration) -> Result<u64, ParseError> {
    if let Ok(count) = text.trim().parse() {
        return Ok(count);
    }
    let (nanos, unit) = (duration(text)?.as_nanos(), unit.as_nanos());
    let count = nanos.checked_div(unit).filter(|count| count * unit == nanos);
    count
        .and_then(|count| u64::try_from(count).ok())
        .ok_or(ParseError { expected: "a duration that is a whole multiple of the option's unit" })
}

/// Parses an absolute time: ISO 8601 (`2026-12-24`, `2026-12-24 23:07:50`, `2026-12-24T23:07:50+01:00`), the same with
/// slashes in the date, RFC 2822, or Unix time in seconds (10 digits) or milliseconds (13 digits).
///
/// A time without an offset is UTC. Times before 1970 or at the very end of the year 9999 are clamped.
///
/// # Errors
/// The text has none of these forms. `01/02/2026` and `yesterday` are ambiguous.
pub fn timestamp(text: &str) -> Result<WallTime, ParseError> {
    let text = text.trim();
    let micros = unix_micros(text)
        .or_else(|| iso_micros(text))
        .or_else(|| rfc2822_micros(text))
        .ok_or(ParseError { expected: "a time such as 2026-12-24 or 2026-12-24T23:07:50Z" })?;
    let clamped = micros.clamp(0, i128::from(Timestamp::MAX.as_microsecond()));
    Ok(WallTime(u64::try_from(clamped).unwrap_or(0)))
}

/// Parses a [`timestamp`], `now`, or a [`duration`] before `now`: `1h`, `-1h`, `1h ago`.
///
/// # Errors
/// The text has none of these forms.
pub fn time(text: &str, now: WallTime) -> Result<WallTime, ParseError> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("now") {
        return Ok(now);
    }
    timestamp(text).or_else(|_| {
        let age = text.strip_suffix(" ago").or_else(|| text.strip_prefix('-')).unwrap_or(text);
        // `23:07:50` is a time of day and `+1h` is in the future, although both are valid durations.
        let age = duration(age).ok().filter(|_| !text.contains([':', '+'])).ok_or(ParseError {
            expected: "a time such as 2026-12-24, \"2026-12-24 23:07:50\" (UTC) or \
                       2026-12-24T23:07:50+01:00, or an age such as 1h",
        })?;
        Ok(WallTime(now.0.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX))))
    })
}

fn unix_micros(text: &str) -> Option<i128> {
    let scale = match text.len() {
        10 => 1_000_000,
        13 => 1000,
        _ => return None,
    };
    // From 2033 on, Unix time begins with a 2 and looks like a compact date with an hour.
    Some(text.parse::<i128>().ok().filter(|_| text.starts_with('1'))? * scale)
}

fn iso_micros(text: &str) -> Option<i128> {
    let mut text = text.strip_suffix(" UTC").unwrap_or(text).to_owned();
    if text.get(4..5) == Some("/") {
        text = text.replacen('/', "-", 2);
    }
    // `git log --date=iso` and Ruby put a space before the offset.
    let text = text.replacen(" +", "+", 1).replacen(" -", "-", 1);
    let pieces = Pieces::parse(&text).ok()?;
    let offset = match (pieces.to_numeric_offset(), pieces.time_zone_annotation()) {
        (Some(offset), _) => offset,
        (None, None) => Offset::UTC,
        // There is no time zone database to resolve a name with.
        (None, Some(_)) => return None,
    };
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let since_epoch = local.duration_since(civil::date(1970, 1, 1).at(0, 0, 0, 0));
    Some(since_epoch.as_micros() - i128::from(offset.seconds()) * 1_000_000)
}

fn rfc2822_micros(text: &str) -> Option<i128> {
    // The RFC reads an unknown zone name such as CET as UTC.
    let zone = text.rsplit(' ').next()?;
    if !zone.starts_with(['+', '-']) && !["GMT", "UTC"].contains(&zone) {
        return None;
    }
    Some(rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?.as_microsecond().into())
}

/// Parses `true`, `1`, `yes`, `on` and their opposites, in any case.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    let is_any = |words: [&str; 4]| words.iter().any(|word| word.eq_ignore_ascii_case(text.trim()));
    is_any(["true", "1", "yes", "on"])
        .then_some(true)
        .or_else(|| is_any(["false", "0", "no", "off"]).then_some(false))
}

/// Replaces a leading `~` with the home directory. Shells do not do that in `--data=~/comb`, in quotes or in files.
///
/// # Errors
/// The home directory is unknown, or the path has the form `~user`.
pub fn path(path: impl AsRef<Path>) -> Result<PathBuf, ParseError> {
    expand_home(path.as_ref(), std::env::home_dir().as_deref())
}

pub(super) fn expand_home(path: &Path, home: Option<&Path>) -> Result<PathBuf, ParseError> {
    if !path.as_os_str().as_encoded_bytes().starts_with(b"~") {
        return Ok(path.to_owned());
    }
    match (path.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) => Ok(home.join(rest)),
        (Ok(_), None) => Err(ParseError { expected: "a full path, because HOME is not set" }),
        (Err(_), _) if path.exists() => Ok(path.to_owned()),
        (Err(_), _) => Err(ParseError {
            expected: "a full path: ~user is not expanded (write ./~name for a name that begins with ~)",
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: WallTime = WallTime(1_796_040_000_000_000);

    #[test]
    fn sizes_take_binary_and_decimal_units() {
        for (text, bytes) in [("7", 7), ("64MiB", 64 << 20), (" 64 mib ", 64 << 20), ("1.5kB", 1500)] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "-1", "1.000", "1,5MiB", "30s", "99999999999999999999", "64MiBs"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_convert_exactly_or_not_at_all() {
        let seconds = |text| duration_in(text, Duration::from_secs(1));
        for (text, count) in [("9", 9), ("30s", 30), ("1.5h", 5400), ("1h 30m", 5400), ("7d", 604_800)] {
            assert_eq!(seconds(text), Ok(count), "{text}");
        }
        for text in ["", "1.5", "1500ms", "-1s", "1s ago", "1 month", "1M", "64MiB"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_comma_that_may_separate_thousands_is_rejected() {
        for text in ["1,000s", "86,400s", "1,440m", "PT1,000S", "1h 1,500s"] {
            assert!(duration(text).is_err(), "{text}");
        }
        for (text, millis) in [("1,5s", 1500), ("0,250s", 250), ("1.500s", 1500), ("1m, 100s", 160_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn unambiguous_times_are_accepted() {
        let now = WallTime(NOON.0 + 3_600_000_000);
        for text in [
            "2026-11-30 12:00:00",
            "2026/11/30 12:00",
            "2026-11-30 12:00:00 UTC",
            "2026-11-30 13:00:00 +0100",
            "Mon, 30 Nov 2026 12:00:00 GMT",
            "1796040000",
            "1796040000000",
            "1h",
            "-1h",
            "60 minutes ago",
        ] {
            assert_eq!(time(text, now), Ok(NOON), "{text}");
        }
    }

    #[test]
    fn ambiguous_times_are_rejected() {
        let zone = "Mon, 30 Nov 2026 12:00:00 CET";
        for text in ["", "01/02/2026", "yesterday", "23:07:50", "+1h", "2026", "2026113012", zone] {
            assert!(time(text, NOON).is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        let expand = |text| expand_home(Path::new(text), Some(Path::new("/users/a")));
        for (text, path) in [("~", "/users/a"), ("~//comb", "/users/a/comb"), ("./~/x", "./~/x")] {
            assert_eq!(expand(text), Ok(PathBuf::from(path)));
        }
        assert!(expand("~b/comb").is_err());
        assert!(expand_home(Path::new("~/comb"), None).is_err());
    }
}
