//! The selection of an unfinished export, which the run that resumes it must cover.

use comb_server::http::wire_time;
use comb_storage::types::WallTime;
use serde::{Deserialize, Serialize};

use super::Selection;
use crate::arguments::range::Range;
use crate::failure::{Failure, failure};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Scope {
    partition: Option<String>,
    offsets: (u64, u64),
    seq: Option<(u64, u64)>,
    since: Option<u64>,
    before: Option<u64>,
    typed_times: [Option<String>; 2],
}

impl Scope {
    pub(super) fn of(selection: &Selection) -> Scope {
        let ends = |range: Range| (range.first, range.last);
        Scope {
            partition: selection.partition.clone(),
            offsets: ends(selection.offsets),
            seq: selection.seq.map(ends),
            since: selection.since.map(|time| time.0),
            before: selection.before.map(|time| time.0),
            typed_times: selection.typed_times.clone(),
        }
    }

    /// Gives an age such as `--since 1h` its earlier meaning, and fails if the selection then lacks a part of this one.
    pub(super) fn resume(&self, selection: &mut Selection) -> Result<(), Failure> {
        let times = [(&mut selection.since, self.since), (&mut selection.before, self.before)];
        for ((time, earlier), (typed, now)) in
            times.into_iter().zip(self.typed_times.iter().zip(&selection.typed_times))
        {
            if typed.is_some() && typed == now {
                *time = earlier.map(WallTime);
            }
        }
        let now = Scope::of(selection);
        let covers = |now: (u64, u64), earlier: (u64, u64)| now.0 <= earlier.0 && now.1 >= earlier.1;
        let all = (0, u64::MAX);
        let times = |it: &Scope| (it.since.unwrap_or(0), it.before.unwrap_or(u64::MAX));
        if (now.partition.is_none() || now.partition == self.partition)
            && covers(now.offsets, self.offsets)
            && covers(now.seq.unwrap_or(all), self.seq.unwrap_or(all))
            && covers(times(&now), times(self))
        {
            return Ok(());
        }
        Err(failure!(
            "the unfinished run selected {}, and this one would leave out some of that; repeat its selection, or start again \
             with a new --output",
            self.options()
        ))
    }

    fn options(&self) -> String {
        let range = |(first, last): (u64, u64)| {
            if last == u64::MAX { format!("{first}-") } else { format!("{first}-{last}") }
        };
        // A time is shown in whole milliseconds, so it is rounded outwards.
        let options = [
            self.partition.as_ref().map(|name| format!("--partition {name:?}")),
            (self.offsets != (0, u64::MAX)).then(|| format!("--offsets {}", range(self.offsets))),
            self.seq.map(|seq| format!("--seq {}", range(seq))),
            self.since.map(|time| format!("--since {}", wire_time(WallTime(time)))),
            self.before.map(|time| format!("--before {}", wire_time(WallTime(time.next_multiple_of(1000))))),
        ];
        let options: Vec<_> = options.into_iter().flatten().collect();
        if options.is_empty() { "the whole queue".to_owned() } else { options.join(" ") }
    }
}
