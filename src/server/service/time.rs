//! Times in requests.

use comb_broker::config::parse::{duration, time, timestamp};
use comb_storage::types::WallTime;

use super::error::clip;
use super::{Error, Service};

/// An absolute time in a request. A `+` that was decoded as a space is put back.
pub(crate) fn instant(text: &str) -> Option<WallTime> {
    timestamp(text).ok().or_else(|| {
        let (time, zone) = text.rsplit_once(' ')?;
        timestamp(&format!("{time}+{zone}")).ok()
    })
}

impl Service {
    pub(crate) fn wall_time(&self) -> Result<WallTime, Error> {
        Ok(WallTime(self.handle()?.ids().wall_us()))
    }
}

/// An absolute time, or an age such as `2h`.
pub(crate) fn time_or_age(key: &str, text: &str, now: WallTime) -> Result<WallTime, Error> {
    instant(text)
        .or_else(|| time(text, now).ok())
        .ok_or_else(|| Error::bad_request(format!("{}, or an age like 2h", bad_time(key, text).into_text())))
}

/// A time in the future: an absolute one, or a duration such as `30m`.
pub(crate) fn deadline(key: &str, text: &str, now: WallTime) -> Result<WallTime, Error> {
    let after = || {
        // `18:00:00` is a time of day, although it is a valid duration.
        let length = duration(text).ok().filter(|_| !text.contains(':'))?;
        let end = jiff::Timestamp::from_microsecond(now.0.cast_signed()).ok()?.checked_add(length).ok()?;
        Some(WallTime(end.as_microsecond().cast_unsigned()))
    };
    instant(text).or_else(after).filter(|end| *end > now).ok_or_else(|| {
        let text = clip(text, 100);
        Error::bad_request(format!(
            "{key} is {text:?}, it must be a future ISO timestamp or a duration like 30m"
        ))
    })
}

/// A time that is none.
pub(crate) fn bad_time(key: &str, text: &str) -> Error {
    let text = clip(text, 100);
    Error::bad_request(format!("{key} is {text:?}, it must be an ISO timestamp like 2026-11-30T12:00:00Z"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::json::wire_time;

    #[test]
    fn instants() {
        let noon = Some("2026-11-30T12:00:00.000Z");
        let (first, last) = (Some("1970-01-01T00:00:00.000Z"), Some("9999-12-30T22:00:00.999Z"));
        for (text, shown) in [
            ("2026-11-30T12:00:00Z", noon),
            ("2026-11-30 12:00:00", noon),
            ("2026-11-30T12:00", noon),
            ("20261130T120000Z", noon),
            ("2026-11-30T14:00:00+02:00", noon),
            ("2026-11-30T14:00:00 02:00", noon),
            ("2026-11-30 14:00:00 02:00", noon),
            ("2026-11-30T06:30:00-05:30", noon),
            ("2026-12-01T02:00:00+14:00", noon),
            ("2026-11-30T13:00:00+01:00[Europe/Berlin]", noon),
            ("2026-11-30", Some("2026-11-30T00:00:00.000Z")),
            ("2026-11-30T12:00:00.123456789Z", Some("2026-11-30T12:00:00.123Z")),
            ("2016-12-31T23:59:60Z", Some("2016-12-31T23:59:59.000Z")),
            ("9999-12-30T21:59:59Z", Some("9999-12-30T21:59:59.000Z")),
            ("9999-12-31T23:59:59Z", last),
            ("9999-12-31T23:59:59.999999", last),
            ("9999-12-31T23:59:59-23:00", last),
            ("1970-01-01T00:00:00+01:00", first),
            ("1960-01-01T00:00:00Z", first),
            ("0001-01-01T00:00:00Z", first),
            ("-009999-01-01T00:00:00+23:00", first),
            ("2026-11-30T12:00:00[Europe/Berlin]", None),
            ("2026-02-29T00:00:00Z", None),
            ("2026-11-30T25:00:00Z", None),
            ("2026-11-30T12:00:61Z", None),
            ("+010000-01-01T00:00:00Z", None),
            ("yesterday", None),
            ("", None),
        ] {
            assert_eq!(instant(text).map(wire_time).as_deref(), shown, "{text:?}");
        }
    }
}
