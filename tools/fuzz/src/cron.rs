//! Cron expressions. The input is a time, as four bytes of seconds since 1970, and an expression with an optional zone.

use comb_server::http::CronCalendar;
use comb_storage::types::WallTime;

/// The forward and the backward search agree on the occurrences around the time, and a calendar's texts are printable.
pub fn check(input: &[u8]) -> bool {
    let Some((seconds, text)) = input.split_first_chunk() else { return false };
    let now = WallTime(u64::from(u32::from_le_bytes(*seconds)) * 1_000_000);
    let read = str::from_utf8(text).ok().and_then(|text| CronCalendar::read(text, now));
    let Some((calendar, texts)) = read else { return false };
    assert!(texts.iter().all(|text| !text.is_empty() && !text.contains(char::is_control)), "{texts:?}");
    let (last, next) = (calendar.last_until(now), calendar.first_after(now));
    assert!(last.is_none_or(|last| last <= now) && next.is_none_or(|next| next > now));
    if let Some(next) = next {
        assert_eq!(calendar.last_until(next), Some(next));
    }
    if let Some((last, next)) = last.zip(next) {
        assert_eq!(calendar.last_until(WallTime(next.0 - 1)), Some(last));
        assert_eq!(calendar.first_after(last), Some(next));
    }
    true
}

/// Each kind of expression, shortly before both clock changes of Rome in 2027.
pub fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "9 2-23/24 * * * Europe/Rome",
        "*/20 15,45 2 * * * Europe/Rome",
        "CRON_TZ=Australia/Lord_Howe */90 0/2 1-7 jan-oct +sun",
        "0 15 10 ? * 6#3",
        "0 0 L,15W,LW */5 5L",
        "@weekly America/Santiago",
    ];
    let seeds = [1_806_195_000_u32, 1_824_943_800]
        .map(|time| texts.map(|text| [&time.to_le_bytes(), text.as_bytes()].concat()));
    seeds.concat()
}
