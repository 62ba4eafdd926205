//! Decides what another shard's response says about this one.

use comb_storage::format::attribute::{Position, Runs};
use comb_storage::shards::{Assignment, ShardMap};
use comb_storage::types::{Seq, WallTime};

use crate::service::shards::PeerResponse;

/// This shard, as of a request.
pub(super) struct Own<'a> {
    pub(super) assignment: &'a Assignment,
    /// This run and the list that ends with it. `None` until they are stored.
    pub(super) history: Option<(WallTime, &'a Runs)>,
    /// The latest seq.
    pub(super) last: Seq,
}

/// The positions of other runs of this shard that one peer has reported to this run.
#[derive(Clone, Copy, Default)]
pub(super) struct Sightings {
    latest: Option<Position>,
    count: u8,
}

impl Sightings {
    /// Returns whether that run is still serving. The peer can have one position from before this run began, and one from a
    /// response that was on its way.
    fn add(&mut self, position: Position) -> bool {
        self.count = self.count.saturating_add((self.latest.replace(position) != Some(position)).into());
        self.count > 2
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The other shard has reached this very run at the URLs in its map.
    Confirmed,
    /// It has yet to do so.
    NotSeen,
    /// It cannot tell, for this reason.
    Unknown(&'static str),
    /// It has seen commits that this log lacks, or the original running beside this copy.
    Outdated,
    /// This map no longer names this log.
    Replaced(ShardMap),
}

pub(super) fn judge(own: &Own<'_>, peer: u8, response: PeerResponse, sightings: &mut Sightings) -> Finding {
    let map = &own.assignment.map;
    let is_newer = response.version > map.version;
    if !is_newer && map.shards.get(usize::from(peer)).is_none_or(|known| known.id != response.id) {
        return Finding::Unknown("it is another daemon");
    }
    if response.caller_id.as_deref() != Some(own.assignment.id()) {
        let is_valid = |newer: &ShardMap| {
            newer.deployment == map.deployment && newer.version > map.version && newer.validate().is_ok()
        };
        // A map without this shard's number is from before an interrupted addition, which can be repeated.
        return match response.map.filter(|newer| response.caller_id.is_some() && is_valid(newer)) {
            Some(newer) => Finding::Replaced(newer),
            None => Finding::Unknown("its map lacks this shard. Run `combctl shards sync`"),
        };
    }
    let seen = response.caller_position.as_deref().and_then(Position::parse);
    let has_seen_this_run = own.history.is_none_or(|(run, _)| seen.is_some_and(|seen| seen.run == run));
    if let Some(((_, runs), seen)) = own.history.zip(seen)
        && (runs.lacks(seen, own.last) || (!has_seen_this_run && sightings.add(seen)))
    {
        return Finding::Outdated;
    }
    match (has_seen_this_run, response.behind) {
        (false, _) => Finding::NotSeen,
        (true, true) => Finding::Unknown("it lacks the newest map. Run `combctl shards sync`"),
        (true, false) => Finding::Confirmed,
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::format::attribute::Run;
    use comb_storage::shards::Shard;

    use super::*;

    fn map(version: u64, ids: &[&str]) -> ShardMap {
        let shard = |id: &&str| Shard { id: (*id).to_owned(), urls: vec![format!("http://{id}")] };
        ShardMap {
            deployment: "d".into(),
            version,
            shards: ids.iter().map(shard).collect(),
            rules: Vec::new(),
        }
    }

    /// Shard 1 is in its second run, which began after seq 0x50. Shard 0 responds.
    fn finding(theirs: ShardMap, seen: Option<&str>, sightings: &mut Sightings) -> Finding {
        let run = |started, first_seq| Run { started: WallTime(started), first_seq: Seq(first_seq) };
        let runs = Runs { forgotten: WallTime(0), list: vec![run(1, 0), run(2, 0x50)] };
        let assignment = Assignment { shard: 1, map: map(5, &["a", "b"]) };
        let own = Own { assignment: &assignment, history: Some((WallTime(2), &runs)), last: Seq(0x60) };
        let id = |number: usize| theirs.shards.get(number).map(|shard| shard.id.clone());
        let response = PeerResponse {
            id: id(0).unwrap_or_default(),
            version: theirs.version,
            behind: false,
            starting: false,
            position: None,
            caller_id: id(1),
            caller_position: seen.map(str::to_owned),
            map: Some(theirs.clone()).filter(|it| it.version > 5),
        };
        judge(&own, 0, response, sightings)
    }

    #[test]
    fn only_a_newer_map_replaces_a_shard() {
        let with = |map| finding(map, Some("2.55.9"), &mut Sightings::default());
        assert_eq!(with(map(6, &["a", "c"])), Finding::Replaced(map(6, &["a", "c"])));
        assert_eq!(with(map(1006, &["z", "b"])), Finding::Confirmed);
        for other in [map(4, &["a", "c"]), map(5, &["z", "c"]), map(6, &["a"])] {
            assert!(matches!(with(other), Finding::Unknown(_)));
        }
    }

    #[test]
    fn a_copy_is_outdated_if_it_lacks_what_was_seen() {
        for (seen, expected) in [
            (None, Finding::NotSeen),
            (Some("1.50.9"), Finding::NotSeen),
            (Some("2.60.9"), Finding::Confirmed),
            (Some("1.51.9"), Finding::Outdated),
            (Some("3.10.9"), Finding::Outdated),
        ] {
            assert_eq!(finding(map(5, &["a", "b"]), seen, &mut Sightings::default()), expected, "{seen:?}");
        }
    }

    #[test]
    fn a_copy_is_outdated_if_its_idle_original_keeps_responding() {
        let sightings = &mut Sightings::default();
        let found = ["1.50.7", "1.50.8", "1.50.8", "1.50.9"]
            .map(|seen| finding(map(5, &["a", "b"]), Some(seen), sightings));
        assert_eq!(found, [Finding::NotSeen, Finding::NotSeen, Finding::NotSeen, Finding::Outdated]);
    }
}
