//! The progress of a copy, which each shard of its target queue stores with the messages.
//!
//! Every line has a [`Position`]. A run sends its lines in the order of their positions, so what it has stored is described
//! by the last of them and by the times that it has selected. A line of a file has its number as its order, and the file's
//! contents are the identity of the copy. The lines of a data directory keep their positions while its daemon runs, and
//! a later message has a later time than all that a run could read. A later run thus sends exactly the rest.

use comb_storage::types::WallTime;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::export::Position;

/// With more of them, the oldest is dropped, and only their ids tell that its messages were copied.
const RANGES_MAX: usize = 8;

/// The times of the lines that a run reads, both included, and the last time of its source.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct Extent {
    pub(super) since: u64,
    pub(super) until: u64,
    pub(super) stamp: u64,
}

/// The lines of an extent up to an order.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Copied(Extent, (u64, u64));

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CopyProgress {
    /// Differs for each request, also between two runs.
    pub(super) request: String,
    /// The source queue, if the input describes it.
    pub(super) origin: Option<String>,
    /// Changes with the input.
    pub(super) version: String,
    /// When the first run began.
    pub(super) began: u64,
    /// The target queue has received nothing but copies of this source.
    pub(super) is_fresh: bool,
    pub(super) is_whole: bool,
    pub(super) is_finished: bool,
    /// The identity of the text of `--since`, and the time that it meant.
    pub(super) since: Option<(String, u64)>,
    /// The time of the newest line, and the work that was open among the lines; see `Line::open_work`.
    pub(super) open_work: Option<(u64, u64)>,
    /// The lines that were not stored, although the target lacks them.
    pub(super) conflicts: u64,
    pub(super) copied: Ranges,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Ranges(Vec<Copied>);

impl Ranges {
    /// Whether a line of a source with this extent has been copied.
    ///
    /// An older state of a source can have messages that a newer one had removed, so the ranges of that one do not count.
    pub(super) fn contains(&self, source: Extent, Position { order, time }: Position) -> bool {
        self.0.iter().any(|Copied(it, end)| {
            it.stamp <= source.stamp && (it.since..=it.until).contains(&time.0) && order <= *end
        })
    }

    /// Records that the lines of an extent have been copied up to an order.
    pub(super) fn add(&mut self, extent: Extent, end: (u64, u64)) {
        self.0.retain(|Copied(it, last)| {
            !(extent.since <= it.since
                && it.until <= extent.until
                && it.stamp <= extent.stamp
                && *last <= end)
        });
        self.0.push(Copied(extent, end));
        self.0.drain(..self.0.len().saturating_sub(RANGES_MAX));
    }
}

pub(super) fn of_line(number: u64) -> Position {
    Position { order: (0, number), time: WallTime(0) }
}

/// A UUID that depends only on these bytes.
pub(super) fn identity(bytes: impl AsRef<[u8]>) -> String {
    let hash = digest(&SHA256, bytes.as_ref());
    let bytes = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    uuid::Builder::from_custom_bytes(*bytes).into_uuid().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn until(stamp: u64) -> Extent {
        Extent { since: 0, until: stamp, stamp }
    }

    fn at(partition: u64, time: u64) -> Position {
        Position { order: (partition, 0), time: WallTime(time) }
    }

    #[test]
    fn a_run_that_gets_less_far_than_an_earlier_one_keeps_both_ranges() {
        let mut ranges = Ranges::default();
        ranges.add(until(10), (5, 0));
        ranges.add(until(20), (2, 0));
        let copied =
            [at(5, 10), at(2, 20), at(3, 11), at(6, 1), at(1, 21)].map(|it| ranges.contains(until(30), it));
        assert_eq!(copied, [true, true, false, false, false]);
        assert!(!ranges.contains(until(9), at(1, 1)), "an older source can have other messages");
        ranges.add(until(20), (5, 0));
        assert_eq!(ranges.0.len(), 1);
    }

    #[test]
    fn the_largest_progress_fits_the_limit_of_the_daemon() {
        let (id, max) = (identity(""), u64::MAX);
        let range = Copied(Extent { since: max, until: max, stamp: max }, (max, max));
        let progress = CopyProgress {
            request: id.clone(),
            origin: Some(id.clone()),
            version: id.clone(),
            since: Some((id, max)),
            open_work: Some((max, max)),
            copied: Ranges(vec![range; RANGES_MAX]),
            ..CopyProgress::default()
        };
        assert!(serde_json::json!(progress).to_string().len() < 2000);
    }
}
