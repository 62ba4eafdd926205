//! Shortens the search for duplicates when transaction ids have the UUIDv7 format, which contains a timestamp
//! (`docs/adr/0094`).
//!
//! The timestamp comes from the client's clock. An id's *lead* is how far its timestamp was ahead of the daemon's clock
//! when the id was stored. If no lead exceeds four seconds, an id cannot have been stored more than four seconds before
//! its timestamp. The search for a new id then covers a few seconds of the log instead of the whole deduplication
//! window.
//!
//! Larger leads are recorded in the commit that stores the id. They are grouped into *classes* whose ranges double in
//! width, and each class has a log time before which all its ids were stored. The bound thus follows from what was
//! actually stored, and does not assume correct clocks. A wrong client clock only makes searches longer, until its ids
//! have left the window. All times here are whole seconds.

use std::ops::RangeInclusive;

use super::Attribute;
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint};
use crate::types::LogTime;

/// The largest lead, in seconds, that does not have to be recorded.
const USUAL_LEAD: i64 = 4;

/// The number of classes of leads. The last class starts at about a year and has no upper limit.
const CLASSES: usize = 24;

/// The end time of a class is set this many seconds ahead, so that a client with a fast clock causes few records.
const RECORDED_AHEAD: i64 = 60;

/// Stands for infinity: it is above every time and lead, but small enough that sums cannot overflow.
const ENDLESS: i64 = 1 << 60;

/// Records until when ids with timestamps ahead of the daemon's clock were stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdTimes {
    /// The wall time minus the log time. An id's lead is its timestamp minus `origin` minus the log time of its push.
    origin: i64,
    /// Leads are recorded from this log time on. No bound is known for ids that were stored earlier.
    known_from: i64,
    /// For each class of leads, a log time before which all its ids were stored. Classes beyond the list have had no
    /// ids.
    ends: Vec<i64>,
}

pub fn seconds(microseconds: u64) -> i64 {
    (microseconds / 1_000_000).cast_signed()
}

/// Returns the smallest and the largest lead of a class.
fn leads_of(class: usize) -> (i64, i64) {
    ((USUAL_LEAD << class) + 1, if class + 1 == CLASSES { ENDLESS } else { USUAL_LEAD << (class + 1) })
}

impl IdTimes {
    /// Starts without any recorded leads. `origin` is the wall time minus the log time.
    pub fn new(origin: i64, known_from: i64) -> IdTimes {
        IdTimes { origin, known_from, ends: Vec::new() }
    }

    /// Returns whether ids with timestamps up to `newest` can be stored at log time `now` without an update. That
    /// requires a small lead, and no lag so large that `origin` may be out of date.
    #[inline]
    pub fn is_usual(&self, newest: i64, now: i64) -> bool {
        (-4 * USUAL_LEAD..=USUAL_LEAD).contains(&(newest - self.origin - now))
    }

    /// Records the lead of an id with the timestamp `time` that is stored at log time `now`.
    pub fn record(&mut self, time: i64, now: i64) {
        let lead = time - self.origin - now;
        self.cover((lead, lead), now + 1, RECORDED_AHEAD);
    }

    /// Changes `origin` after a restart or a step of the wall clock. That shifts the leads of all stored ids, so they
    /// are assigned to classes again.
    pub fn move_origin(&mut self, origin: i64, now: i64) {
        let shift = self.origin - origin;
        if shift.abs() > 1 {
            let old = std::mem::replace(self, IdTimes::new(origin, self.known_from));
            let classes = (0..).map(leads_of).take(old.ends.len()).zip(old.ends);
            for ((low, high), end) in classes.chain([((-ENDLESS, USUAL_LEAD), now + 1)]) {
                self.cover((low + shift, high + shift), end, 0);
            }
        }
    }

    /// Records that ids with leads from `low` to `high` were stored before `end`. An end time that has to move is set
    /// `ahead` seconds later.
    fn cover(&mut self, (low, high): (i64, i64), end: i64, ahead: i64) {
        for class in (0..CLASSES).take_while(|it| leads_of(*it).0 <= high).filter(|it| leads_of(*it).1 >= low)
        {
            self.ends.resize(self.ends.len().max(class + 1), 0);
            if let Some(known) = self.ends.get_mut(class).filter(|known| **known < end) {
                *known = end + ahead;
            }
        }
    }

    /// Returns the earliest log time, not before `since`, at which an id with a timestamp in `times` can have been
    /// stored.
    pub fn earliest(&self, times: RangeInclusive<i64>, since: LogTime) -> LogTime {
        let (oldest, newest, from) =
            (times.start() - self.origin, times.end() - self.origin, seconds(since.0));
        if from < self.known_from {
            return since;
        }
        let classes = self.ends.iter().enumerate().filter_map(|(class, end)| {
            let (low, high) = leads_of(class);
            Some(from.max(oldest - high)).filter(|first| first < end && *first <= newest - low)
        });
        since.max(LogTime(0).plus_seconds(classes.fold(oldest - USUAL_LEAD, i64::min).max(0).cast_unsigned()))
    }
}

impl Attribute for IdTimes {
    const KIND: u8 = 94;
    const NAME: &'static str = "idTimes";

    fn encode(&self, out: &mut Vec<u8>) {
        [self.origin, self.known_from]
            .iter()
            .chain(&self.ends)
            .for_each(|it| put_varint(out, it.cast_unsigned()));
    }

    fn decode(bytes: &[u8]) -> Result<IdTimes, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let time = |reader: &mut FieldReader<'_>| match reader.varint()? {
            time if (-ENDLESS..ENDLESS).contains(&time.cast_signed()) => Ok(time.cast_signed()),
            time => Err(reader.field("seconds", time)),
        };
        let mut times = IdTimes::new(time(&mut reader)?, time(&mut reader)?);
        while !reader.rest().is_empty() && times.ends.len() < CLASSES {
            times.ends.push(time(&mut reader)?);
        }
        reader.end().map(|()| times)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::sim::Chance;

    const ORIGIN: i64 = 1_800_000_000;

    fn at(seconds: i64) -> LogTime {
        LogTime(0).plus_seconds(seconds.max(0).cast_unsigned())
    }

    #[test]
    fn no_clock_hides_a_stored_id() {
        for seed in 0..300 {
            let mut random = Chance(seed);
            let mut any = |bits: u64| random.draw().cast_signed() >> (63 - random.draw() % bits);
            let (mut times, mut origin, mut now, mut stored) =
                (IdTimes::new(ORIGIN, 0), ORIGIN, 0, Vec::new());
            for _ in 0..40 {
                now += any(12).abs();
                origin += if any(2) == 1 { any(28) } else { 0 };
                let time = origin + now + any(1 + seed % 36);
                if !times.is_usual(time, now) {
                    times.move_origin(origin, now);
                    times.record(time, now);
                }
                stored.push((time, at(now).plus_us(any(19).unsigned_abs())));
                for (time, logged) in &stored {
                    let (batch, since) = (time - any(2).abs()..=time + any(2).abs(), any(14).unsigned_abs());
                    assert!(times.earliest(batch, logged.minus_seconds(since)) <= *logged, "seed {seed}");
                }
            }
            let mut bytes = Vec::new();
            times.encode(&mut bytes);
            assert_eq!(IdTimes::decode(&bytes).ok(), Some(times));
        }
    }

    #[test]
    fn a_wrong_clock_lengthens_searches_only_while_its_ids_are_in_the_window() {
        let searched = |times: &IdTimes, now| {
            now - seconds(times.earliest(ORIGIN + now..=ORIGIN + now, at(now - 3600)).0)
        };
        let mut times = IdTimes::new(ORIGIN, 1000);
        assert_eq!([4599, 4600].map(|now| searched(&times, now)), [3600, 4], "after an upgrade");
        [86_400, 1 << 37, -1 << 30].into_iter().for_each(|lead| times.record(ORIGIN + 5000 + lead, 5000));
        assert_eq!(searched(&times, 5001), 4);
        times.record(ORIGIN + 5100, 5000);
        assert_eq!([5100, 5200].map(|now| searched(&times, now)), [128, 4]);
        times.move_origin(ORIGIN + (1 << 26), 6000);
        times.move_origin(ORIGIN, 6001);
        assert_eq!([6002, 9700].map(|now| searched(&times, now)), [3600, 4]);
    }
}
