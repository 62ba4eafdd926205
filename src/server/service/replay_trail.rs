//! Collects what `fate` needs to know about messages: their operations, removed dead letters and replays (ADR 88).
//!
//! The broker says which groups had a dead letter of a message, and when it failed. The replay of that dead letter has the
//! same payload, and its transaction id contains the time of the failure. Each replay that is found is examined in the same
//! way. A replay is always newer than the message that failed, so the trail has no cycles.
//!
//! The messages of a page share their scans for replays. They are followed in the order of their first failures, so a scan
//! that one has begun starts early enough for all later ones. A message is not read at all if its queue has no contract,
//! and no dead letter that is as new as the message can have been removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use comb_broker::query::{RemovedLetter, RemovedLetters, Suspect};
use comb_storage::types::{DeadLetterId, PartitionId, WallTime};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::evidence::links::{Source, operations};
use super::evidence::lookup::{REPLAY_PREFIX, Standing as OperationState};
use super::fate::{Exit, Fate, Hop, MATCHED_BY_ID, REPLAYS_UNSEARCHED};
use super::messages::{BrowseQuery, Message, Position, SearchStage, Slice, Status};
use super::{Error, Service, read};

/// Maximum replays of one message.
const REPLAYS_MAX: usize = 256;

/// Maximum candidates that all scans hold together.
const CANDIDATES_MAX: usize = 16_384;

/// A request stops searching after this long.
const TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum stages after the first that the scans of a page read together. A stage covers about 1 MiB of messages.
const PAGE_STAGES: usize = 16;

/// The id of a dead letter and the time of its copy come from two readings of the clock within one step.
const TOLERANCE_US: u64 = 1_000_000;

/// What all replays of a message have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    payload: u128,
    /// The hash of the transaction id of the push, if that is known.
    original: Option<u128>,
}

impl Identity {
    fn of(entry: &read::Message<'_>) -> Identity {
        let named = serde_json::from_slice::<String>(entry.original_id).ok();
        let id = named.as_deref().unwrap_or(&entry.transaction_id);
        Identity {
            payload: xxh3_128(entry.payload),
            original: letter_of(id).is_none().then(|| xxh3_128(id.as_bytes())),
        }
    }

    fn may_equal(&self, other: &Identity) -> bool {
        self.payload == other.payload && self.original.zip(other.original).is_none_or(|(one, two)| one == two)
    }

    /// Whether one of a set may equal it. `None` sorts before the other names of a payload.
    fn is_among(&self, all: &BTreeSet<Identity>) -> bool {
        all.contains(self)
            || all.range(Identity { original: None, ..*self }..).next().is_some_and(|it| it.may_equal(self))
    }
}

/// The dead letter that a replay with this transaction id was made from.
fn letter_of(transaction_id: &str) -> Option<DeadLetterId> {
    Some(DeadLetterId(uuid::Uuid::try_parse(transaction_id.strip_prefix(REPLAY_PREFIX)?).ok()?.as_u128()))
}

#[derive(Clone, Copy)]
struct Candidate {
    at: Position,
    letter: DeadLetterId,
    identity: Identity,
}

/// What leads from a hop to its replays.
#[derive(Default)]
struct Leads {
    /// `None` if the message was not read or cannot be decrypted.
    identity: Option<Identity>,
    letters: Vec<RemovedLetter>,
    /// A deleted group leaves no record of its dead letters, so their replays are found only by a search.
    suspects_deleted_group: bool,
}

impl Leads {
    /// When the first replay can have been made, if there can be any.
    fn since(&self, hop: &Hop) -> Option<WallTime> {
        let failures = self.letters.iter().map(|letter| letter.failed.unwrap_or(hop.slice.created));
        failures.chain(self.suspects_deleted_group.then_some(hop.slice.created)).min()
    }
}

/// A search for replays, which is continued when a message needs more of it.
struct Scan {
    query: BrowseQuery,
    /// `None` at the end.
    next: Option<Position>,
    found: Vec<Candidate>,
    /// A message could not be read.
    has_gaps: bool,
}

impl Scan {
    fn new(query: BrowseQuery) -> Scan {
        Scan { query, next: Some(Position::default()), found: Vec::new(), has_gaps: false }
    }

    /// Reads the next stage, and keeps the replays that are wanted.
    async fn advance(
        &mut self,
        service: &Service,
        is_wanted: &(dyn Fn(&Identity) -> bool + Sync),
    ) -> Result<(), Error> {
        let Some(at) = self.next.take() else { return Ok(()) };
        let stage = service.search(SearchStage::of_replays(self.query.clone(), at)).await?;
        let (positions, pieces): (Vec<_>, Vec<_>) =
            stage.candidates.into_iter().filter_map(|(at, piece)| Some((at, piece?))).unzip();
        let _room = service.room(read::memory_bytes(service.keys(), pieces.iter())).await?;
        for (at, (piece, bytes)) in positions.into_iter().zip(read::load(pieces).await?) {
            self.has_gaps |= !bytes.is_ok_and(|bytes| {
                read::entries(service.keys(), &piece, &bytes, |_, entry| {
                    let candidate = |letter| Candidate { at, letter, identity: Identity::of(entry) };
                    let candidate = letter_of(&entry.transaction_id).map(candidate);
                    self.found.extend(candidate.filter(|it| is_wanted(&it.identity)));
                })
                .is_ok()
            });
        }
        self.next = stage.next;
        Ok(())
    }
}

/// Finds the fates of messages within the limits of one request.
pub(crate) struct Tracker<'a> {
    service: &'a Service,
    deadline: Instant,
    stages_left: usize,
    /// The searches that have met a limit or an unreadable message.
    missed: usize,
    /// The messages that are being followed, and the first failure of the current one.
    wanted: BTreeSet<Identity>,
    since: WallTime,
    /// The scans of single partitions, and under `None` that of all queues.
    scans: BTreeMap<Option<PartitionId>, Scan>,
    candidates: usize,
}

impl Tracker<'_> {
    pub(crate) fn new(service: &Service) -> Tracker<'_> {
        Tracker {
            service,
            deadline: Instant::now() + TIME_MAX.min(service.patience() / 2),
            stages_left: usize::MAX,
            missed: 0,
            wanted: BTreeSet::new(),
            since: WallTime(0),
            scans: BTreeMap::new(),
            candidates: 0,
        }
    }

    /// A list gives up sooner than a request for particular messages.
    pub(crate) fn for_page(service: &Service) -> Tracker<'_> {
        Tracker { stages_left: PAGE_STAGES, ..Tracker::new(service) }
    }

    pub(crate) fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// False if a replay may have been missed.
    pub(crate) fn is_complete(&self) -> bool {
        self.missed == 0
    }

    /// The replays of the message that was pushed with this transaction id, oldest first.
    pub(crate) async fn replays_of(&mut self, id: &str, query: &BrowseQuery) -> Vec<Position> {
        let (original, mut scan) = (Some(xxh3_128(id.as_bytes())), Scan::new(query.clone()));
        while scan.next.is_some() && scan.found.len() < REPLAYS_MAX && !self.is_late() {
            scan.has_gaps |= scan.advance(self.service, &|it| it.original == original).await.is_err();
        }
        self.missed += usize::from(scan.next.is_some() || scan.has_gaps);
        scan.found.sort_by_key(|it| it.letter.failure_time());
        scan.found.into_iter().map(|it| it.at).collect()
    }

    /// The fate of every message of these slices, in their order.
    pub(crate) async fn fates(&mut self, slices: &[Arc<Slice>]) -> Result<Vec<Fate>, Error> {
        let (hops, leads) = self.examine(slices, false).await?;
        let mut failed: Vec<_> = (leads.into_iter())
            .filter_map(|(index, leads)| Some((leads.since(hops.get(index)?)?, index, leads)))
            .collect();
        failed.sort_by_key(|(since, index, _)| (*since, *index));
        self.wanted = failed.iter().filter_map(|(.., leads)| leads.identity).collect();
        (self.scans, self.candidates) = (BTreeMap::new(), 0);
        let mut fates: Vec<_> =
            hops.into_iter().map(|message| Fate { message, replays: Vec::new() }).collect();
        for (since, index, leads) in failed {
            let Some(fate) = fates.get_mut(index) else { continue };
            self.since = since;
            Box::pin(self.follow(fate, leads)).await?;
        }
        Ok(fates)
    }

    /// A hop for each message. Those that had to be read have leads, under their index.
    async fn examine(
        &mut self,
        slices: &[Arc<Slice>],
        are_replays: bool,
    ) -> Result<(Vec<Hop>, Vec<(usize, Leads)>), Error> {
        let may_have_replay = |slice: &Slice| Some(slice.created) <= slice.standing.replays_until();
        let has_operations = |slice: &Slice| {
            slice.standing.has_contracts && slice.standing.readers.iter().any(|it| it.next > slice.first)
        };
        let (mut hops, mut unread, mut indexes) = (Vec::new(), Vec::new(), Vec::new());
        for slice in slices {
            let first = hops.len();
            hops.extend(slice.offsets().map(|offset| Hop::new(slice, offset)));
            if are_replays || may_have_replay(slice) || has_operations(slice) {
                unread.push(slice);
                indexes.extend(first..hops.len());
            }
        }
        if unread.is_empty() {
            return Ok((hops, Vec::new()));
        }

        let (service, pieces) = (self.service, Vec::from_iter(unread.iter().map(|it| it.piece.clone())));
        let _room = service.room(read::memory_bytes(service.keys(), pieces.iter())).await?;
        let loaded = read::load(pieces).await?;
        let (mut all, mut suspects) = (Vec::new(), Vec::new());
        for (slice, loaded) in unread.iter().zip(&loaded) {
            read::rows(service.keys(), loaded, |_, entry, stored| {
                let index = indexes.get(all.len()).copied().unwrap_or(usize::MAX);
                let Some(hop) = hops.get_mut(index) else { return };
                let decrypted = entry.filter(|_| stored.error.is_none());
                let identity = decrypted.filter(|_| are_replays || may_have_replay(slice)).map(Identity::of);
                hop.is_unreadable = (entry.is_none() && may_have_replay(slice))
                    || (decrypted.is_none() && slice.standing.has_contracts);
                if let Some(entry) = entry {
                    if are_replays {
                        hop.transaction_id = entry.transaction_id.to_string();
                        hop.is_inferred = identity.is_some_and(|it| it.original.is_none());
                    }
                    if Some(slice.created) <= slice.standing.removals_until {
                        // The piece of an expired message is its newest copy, which is younger than the others.
                        let is_copy = slice.piece.run.partition != slice.partition_id;
                        let logged = if is_copy { Default::default() } else { slice.piece.run.logged };
                        let queue = Arc::clone(&slice.queue);
                        suspects.push((all.len(), Suspect { queue, hash: entry.hash, id: entry.id, logged }));
                    }
                }
                let suspects_deleted_group = slice.standing.has_marks
                    && slice.standing.first_start.is_some_and(|start| slice.created < start)
                    && slice.cursor_status(hop.offset) == Status::Completed;
                all.push((index, Leads { identity, letters: Vec::new(), suspects_deleted_group }));
            });
        }

        // A failed lookup makes its messages uncertain, and must not hide what is known about the others.
        if unread.iter().any(|slice| has_operations(slice)) {
            let sources = unread.iter().map(|it| Source {
                queue: &it.queue,
                group: None,
                place: (it.partition_id, it.first),
            });
            let found = operations(service, &Vec::from_iter(sources), &loaded).await;
            for (at, index) in indexes.iter().enumerate() {
                let Some(hop) = hops.get_mut(*index).filter(|hop| hop.slice.standing.has_contracts) else {
                    continue;
                };
                let views = found.iter().filter_map(|found| found.get(at)).flatten();
                hop.operations =
                    views.map(|it| (Arc::clone(&it.group), OperationState::of(&it.operation))).collect();
                hop.is_unreadable |= found.is_err();
            }
        }
        if !suspects.is_empty() {
            let (places, suspects): (Vec<_>, Vec<_>) = suspects.into_iter().unzip();
            let mut found = service.run(RemovedLetters::new(suspects)).await.unwrap_or_default().into_iter();
            for place in places {
                let Some((index, leads)) = all.get_mut(place) else { continue };
                let Some(hop) = hops.get_mut(*index) else { continue };
                let letters = found.next();
                hop.is_unreadable |= letters.is_none();
                leads.letters = letters.unwrap_or_default();
                leads.letters.retain(|letter| letter.failed.is_some() || may_have_failed(hop, &letter.group));
            }
        }
        Ok((hops, all))
    }

    /// Adds the replays of a message, and theirs in turn.
    async fn follow(&mut self, fate: &mut Fate, leads: Leads) -> Result<(), Error> {
        let mut open = vec![(0, leads)];
        while let Some((index, leads)) = open.pop() {
            let Some(slice) = fate.hop_mut(index).map(|hop| Arc::clone(&hop.slice)) else { continue };
            let searches_blindly = leads.suspects_deleted_group && index == 0;
            for letter in leads.letters.iter().map(Some).chain(searches_blindly.then_some(None)) {
                if letter.is_none() && !fate.replays.is_empty() {
                    break;
                }
                let missed = self.missed;
                let found = self.find_replay(fate, &slice, leads.identity, letter).await;
                let mut exit =
                    letter.map(|it| Exit { group: Arc::clone(&it.group), replay: None, caveat: None });
                if let Some((replay, is_guess)) = found {
                    self.missed = missed;
                    let recipient = replay.slice.standing.readers.first().map(|it| Arc::clone(&it.group));
                    let known = position_of(fate, &replay.slice);
                    let at = known.unwrap_or(1 + fate.replays.len());
                    if known.is_none() {
                        let (hops, leads) = self.examine(&[replay.slice], true).await?;
                        fate.replays
                            .extend(hops.into_iter().map(|hop| Hop { letter: replay.letter.clone(), ..hop }));
                        open.extend(leads.into_iter().map(|(_, leads)| (at, leads)));
                    }
                    let group = exit.map(|exit| exit.group).or(recipient);
                    exit = group.map(|group| Exit {
                        group,
                        replay: Some(at),
                        caveat: is_guess.then_some(MATCHED_BY_ID),
                    });
                }
                let Some((hop, exit)) = fate.hop_mut(index).zip(exit) else { continue };
                match (exit.replay, letter.and_then(|letter| letter.failed)) {
                    (Some(_), _) => hop.exits.push(exit),
                    (None, Some(_)) => {
                        hop.exits.push(Exit {
                            caveat: (self.missed > missed).then_some(REPLAYS_UNSEARCHED),
                            ..exit
                        });
                    }
                    (None, None) => hop.forgotten.push(exit.group),
                }
            }
        }
        Ok(())
    }

    /// The replay of a dead letter, or without one that of any deleted group, and whether the match is a guess.
    async fn find_replay(
        &mut self,
        fate: &Fate,
        message: &Slice,
        identity: Option<Identity>,
        letter: Option<&RemovedLetter>,
    ) -> Option<(Message, bool)> {
        let Some(identity) = identity.filter(|_| fate.replays.len() < REPLAYS_MAX) else {
            self.missed += 1;
            return None;
        };
        let failed = letter.and_then(|letter| letter.failed);
        let since = failed.unwrap_or(message.created);
        for home in [Some(Some(message)), letter.map(|_| None)].into_iter().flatten() {
            // Without the time of the failure, a match elsewhere could be another message with the same id.
            let is_guess = home.is_none() && failed.is_none();
            let needs_name = is_guess || letter.is_none();
            let matches = |it: &Candidate| {
                it.identity.may_equal(&identity)
                    && (!needs_name || it.identity.original.and(identity.original).is_some())
                    && letter.is_none_or(|letter| letter.may_have_id(it.letter))
                    && failed
                        .is_none_or(|failed| failed.0.abs_diff(it.letter.failure_time().0) <= TOLERANCE_US)
            };
            let mut seen = 0;
            while let Some(unseen) = self.scan(home, seen).await {
                seen += unseen.len();
                let mut candidates: Vec<_> = unseen.iter().copied().filter(matches).collect();
                candidates.sort_by_key(|it| it.letter.failure_time().0.abs_diff(since.0));
                for Candidate { at, .. } in candidates {
                    let replay = self.service.message_at(at.partition, at.offset).await;
                    self.missed += usize::from(replay.is_err());
                    let Ok(Some(replay)) = replay else { continue };
                    let needs_group = home.is_some() || (is_guess && replay.slice.queue == message.queue);
                    let is_for_others = needs_group
                        && letter.is_some_and(|it| replay.slice.standing.reader(&it.group).is_none());
                    let is_taken = failed.is_some() && position_of(fate, &replay.slice).is_some();
                    if !is_for_others && !is_taken && replay.slice.created > since {
                        return Some((replay, is_guess));
                    }
                }
            }
        }
        None
    }

    /// The candidates after the first `seen` in the partition of a message, or else in all queues. `None` at the end.
    async fn scan(&mut self, home: Option<&Slice>, seen: usize) -> Option<&[Candidate]> {
        let Tracker { service, deadline, stages_left, missed, wanted, since, scans, candidates } = self;
        let scan = scans.entry(home.map(|home| home.partition_id)).or_insert_with(|| {
            let (queue, partition) = home.map(|it| (it.queue.to_string(), it.partition.to_string())).unzip();
            Scan::new(BrowseQuery { queue, partition, from: Some(*since), ..BrowseQuery::default() })
        });
        while scan.found.len() <= seen {
            let Some(next) = scan.next else {
                *missed += usize::from(scan.has_gaps);
                return None;
            };
            let cost = usize::from(next != Position::default());
            if *stages_left < cost || *candidates >= CANDIDATES_MAX || Instant::now() >= *deadline {
                *missed += 1;
                return None;
            }
            *stages_left -= cost;
            scan.has_gaps |= scan.advance(service, &|it| it.is_among(wanted)).await.is_err();
            *candidates += scan.found.len().saturating_sub(seen);
        }
        scan.found.get(seen..)
    }
}

/// Whether a group has passed a message, and no operation proves that it completed it.
fn may_have_failed(hop: &Hop, group: &str) -> bool {
    let standing = &hop.slice.standing;
    standing.reader(group).is_some_and(|reader| standing.is_consumed_by(reader, hop.offset))
        && hop.operation_of(group) != Some(OperationState::Acknowledged)
}

/// The index of a single message among the hops.
fn position_of(fate: &Fate, message: &Slice) -> Option<usize> {
    fate.hops().position(|hop| (hop.slice.partition_id, hop.offset) == (message.partition_id, message.first))
}
