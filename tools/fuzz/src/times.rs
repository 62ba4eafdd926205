//! Durations and times, as settings, requests and `combctl` take them. The input is the text.

use std::time::Duration;

use comb_broker::config::parse;
use comb_server::http::{read_times, wire_time};
use comb_storage::types::WallTime;

const NOW: WallTime = WallTime(1_800_000_000_000_000);

/// An absolute time means the same wherever it is accepted, and round-trips. A duration converts exactly, an age is not
/// in the future, and a deadline is.
pub fn check(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else { return false };
    let [instant, time_or_age, deadline] = read_times(text, NOW);
    assert!(deadline.is_none_or(|end| end > NOW));
    if let Some(time) = instant {
        assert_eq!((time_or_age, deadline), (instant, instant.filter(|end| *end > NOW)));
        assert_eq!(parse::timestamp(&wire_time(time)), Ok(WallTime(time.0 / 1000 * 1000)));
    } else {
        assert!(time_or_age.is_none_or(|time| time <= NOW));
    }
    let duration = parse::duration(text).ok();
    if let Some(duration) = duration {
        let seconds = Some(duration.as_secs()).filter(|_| duration.subsec_nanos() == 0);
        assert_eq!(parse::duration_in(text, Duration::from_secs(1)).ok(), seconds);
    }
    time_or_age.is_some() || duration.is_some()
}

/// Each accepted form.
pub fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "2026-11-30T12:00:00.123456+01:00",
        "2031/11/30 12:00 UTC",
        "2026-11-30 14:00:00 02:00",
        "Mon, 30 Nov 2026 12:00:00 GMT",
        "1796040000",
        "1796040000000",
        "1h 30m 15.5s",
        "PT36H",
        "90 minutes ago",
        "-7d",
    ];
    texts.map(Vec::from).into()
}

#[cfg(test)]
mod tests {
    use testkit::chance::Chance;

    use super::*;

    #[test]
    fn a_duration_is_the_sum_of_its_parts() {
        let mut chance = Chance::new(1);
        let units = [
            (["d", " days"], 86_400_000),
            (["h", " hours"], 3_600_000),
            (["m", " min"], 60_000),
            (["s", " seconds"], 1000),
            (["ms", " millis"], 1),
        ];
        for _ in 0..500 {
            let (mut text, mut millis) = (String::new(), 0);
            for (names, length) in units.into_iter().skip(chance.index(5)).step_by(1 + chance.index(3)) {
                let count = chance.between(0, 999);
                text = format!("{text}{count}{} ", names[chance.index(2)]);
                millis += count * length;
            }
            assert_eq!(parse::duration(&text), Ok(Duration::from_millis(millis)), "{text}");
            assert_eq!(
                parse::time(&format!("{text}ago"), NOW),
                Ok(WallTime(NOW.0 - millis * 1000)),
                "{text}"
            );
            assert!(check(text.as_bytes()));
        }
    }

    #[test]
    fn every_spelling_of_a_time_gives_the_same_instant() {
        let mut chance = Chance::new(1);
        for _ in 0..500 {
            let (seconds, ahead) = (chance.between(1_000_000_000, 1_999_999_999), chance.between(0, 28) * 30);
            let (sign, local) =
                if chance.one_in(2) { ('+', seconds + ahead * 60) } else { ('-', seconds - ahead * 60) };
            let local = wire_time(WallTime(local * 1_000_000));
            let (date, time, hours, minutes) = (&local[..10], &local[11..19], ahead / 60, ahead % 60);
            for text in [
                format!("{date}T{time}{sign}{hours:02}:{minutes:02}"),
                format!("{} {time} {sign}{hours:02}{minutes:02}", date.replace('-', "/")),
                format!(" {seconds} "),
                format!("{seconds}000"),
            ] {
                assert_eq!(parse::timestamp(&text), Ok(WallTime(seconds * 1_000_000)), "{text}");
                assert!(check(text.as_bytes()));
            }
        }
    }
}
