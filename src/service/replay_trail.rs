//! Follows a message through the replays of its dead letters, to report where it is now (ADR 88).
//!
//! The broker says which groups had a dead letter of a message, and when it failed. The replay of that dead letter has the
//! same payload, and its transaction id contains the time of the failure. Each replay that is found is examined in the same
//! way. A replay is always newer than the message that failed, so the trail has no cycles.

use std::sync::Arc;

use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::evidence::lookup::REPLAY_PREFIX;
use super::messages::{BrowseQuery, Message, Position, SearchStage, Status};
use super::{Error, Service, read};
use crate::broker::query::browse::removed_letters::{RemovedLetter, RemovedLetters};
use crate::sorted::{SharedSort as _, SortedSet};
use crate::types::{DeadLetterId, PartitionId, WallTime};

/// Maximum replays in a trail, and candidates of one scan.
const REPLAYS_MAX: usize = 256;

/// The id of a dead letter and the time of its copy come from two readings of the clock within one step.
const TOLERANCE_US: u64 = 1_000_000;

const HISTORY_GONE: &str = "the record of removed dead letters from that time is gone, so a group shown as \
    completed may have had a dead letter that was purged or replayed elsewhere";
const MATCHED_BY_ID: &str = "a replay in another queue or partition was matched only by transaction id and \
    payload, so it may belong to an identical message";
const FAILURES_DROPPED: &str = "the queue keeps no dead letters, so a group shown as completed may have \
    dropped the message after its last retry";
const BEFORE_START: &str = "the message is older than the start of every consumer group, so it counts as \
    completed although it may never have been delivered";

/// A message, or one of its replays.
pub(crate) struct Hop {
    pub(crate) partition: PartitionId,
    pub(crate) message: Message,
    pub(crate) transaction_id: String,
    /// The replay does not name its original, because a release before 0.4.0 stored it.
    pub(crate) is_inferred: bool,
    /// The groups whose dead letter was removed, each with the index of its replay if that was found.
    exits: Vec<(Arc<str>, Option<usize>)>,
}

pub(crate) struct Trail {
    /// The message itself comes first.
    pub(crate) hops: Vec<Hop>,
    /// False if a replay may have been missed, because of a limit or an unreadable message.
    pub(crate) is_complete: bool,
    /// What the stored data cannot establish about the outcome.
    pub(crate) caveats: SortedSet<&'static str>,
}

/// What all replays of a message have in common.
struct Identity {
    /// The transaction id of the push, if it is known.
    original: Option<String>,
    payload: u128,
}

impl Identity {
    fn of(entry: &read::Message<'_>) -> Identity {
        let id = serde_json::from_slice::<String>(entry.original_id)
            .unwrap_or_else(|_| entry.transaction_id.to_string());
        Identity { original: letter_of(&id).is_none().then_some(id), payload: xxh3_128(entry.payload) }
    }
}

/// The dead letter that a replay with this transaction id was made from.
fn letter_of(transaction_id: &str) -> Option<DeadLetterId> {
    Some(DeadLetterId(uuid::Uuid::try_parse(transaction_id.strip_prefix(REPLAY_PREFIX)?).ok()?.as_u128()))
}

struct Candidate {
    at: Position,
    letter: DeadLetterId,
    failed: WallTime,
    identity: Identity,
}

impl Hop {
    fn new(partition: PartitionId, message: Message) -> Hop {
        Hop { partition, message, transaction_id: String::new(), is_inferred: false, exits: Vec::new() }
    }

    fn status_in(&self, group: &str) -> Option<Status> {
        self.message.standing.status_in(group, self.message.offset)
    }

    pub(crate) fn was_replayed(&self) -> bool {
        self.exits.iter().any(|(_, replay)| replay.is_some())
    }

    /// `None` if a dead letter was removed without a known replay, and nothing else is left to do.
    pub(crate) fn status(&self) -> Option<Status> {
        let is_lost = self.exits.iter().any(|(_, replay)| replay.is_none());
        Some(self.message.status).filter(|status| *status != Status::Completed || !is_lost)
    }
}

impl Trail {
    /// The status among all hops that needs attention most. See [`Hop::status`].
    pub(crate) fn status(&self) -> Option<Status> {
        [Some(Status::DeadLetter), Some(Status::Processing), Some(Status::Pending), None]
            .into_iter()
            .find(|status| self.hops.iter().any(|hop| hop.status() == *status))
            .unwrap_or(Some(Status::Completed))
    }

    /// Where the message is now for a group, and its status there. In a queue without that group, all groups count.
    pub(crate) fn end_for(&self, group: &str) -> Option<(&Hop, Option<Status>)> {
        let mut hop = self.hops.first()?;
        loop {
            let own = hop.status_in(group);
            let status = own.unwrap_or(hop.message.status);
            let exit = hop.exits.iter().find(|(name, _)| own.is_none() || **name == *group);
            match exit.filter(|_| status == Status::Completed) {
                None => return Some((hop, Some(status))),
                Some((_, None)) => return Some((hop, None)),
                Some((_, Some(replay))) => hop = self.hops.get(*replay)?,
            }
        }
    }
}

/// Reads replays until a deadline.
pub(crate) struct Tracker<'a> {
    service: &'a Service,
    deadline: Instant,
    is_complete: bool,
    is_thorough: bool,
    caveats: SortedSet<&'static str>,
}

impl Tracker<'_> {
    pub(crate) fn new(service: &Service, deadline: Instant) -> Tracker<'_> {
        Tracker { service, deadline, is_complete: true, is_thorough: false, caveats: SortedSet::new() }
    }

    /// Whether to scan all queues even for a message that may never have failed. That is too slow for many results.
    pub(crate) fn thorough(self, is_thorough: bool) -> Self {
        Self { is_thorough, ..self }
    }

    /// The replays of the message that was pushed with this transaction id, oldest first, and whether those are all.
    pub(crate) async fn replays_of(mut self, id: &str, query: &BrowseQuery) -> (Vec<Position>, bool) {
        let mut found = self.scan(query, |it| it.identity.original.as_deref() == Some(id)).await;
        found.shared_sort_by_key(|it| it.failed);
        (found.into_iter().map(|it| it.at).collect(), self.is_complete)
    }

    pub(crate) async fn follow(mut self, partition: PartitionId, message: Message) -> Trail {
        let (mut hops, mut index) = (vec![Hop::new(partition, message)], 0);
        while index < hops.len() {
            // An unreadable message must not hide what is known.
            let extended = self.extend(&mut hops, index).await;
            self.is_complete &= extended.is_ok();
            index += 1;
        }
        Trail { hops, is_complete: self.is_complete, caveats: self.caveats }
    }

    /// Adds the replays of one hop.
    async fn extend(&mut self, hops: &mut Vec<Hop>, index: usize) -> Result<(), Error> {
        let Some(hop) = hops.get_mut(index) else { return Ok(()) };
        let message = hop.message.clone();
        if !message.options.dead_letters()
            && message.standing.readers.iter().any(|it| hop.status_in(&it.group) == Some(Status::Completed))
        {
            self.caveats.insert(FAILURES_DROPPED);
        }
        let is_before_start = message.status == Status::Completed
            && message.standing.first_start.is_some_and(|start| message.created < start);
        if is_before_start {
            self.caveats.insert(BEFORE_START);
        }
        let (identity, hash, id) = read::one(self.service, message.piece.clone(), |entry| {
            hop.transaction_id = entry.transaction_id.to_string();
            (Identity::of(entry), entry.hash, entry.id)
        })
        .await?;
        hop.is_inferred = identity.original.is_none();
        let task =
            RemovedLetters { queue: Arc::clone(&message.queue), hash, id, logged: message.piece.run.logged };
        for letter in self.service.run(task).await? {
            let has_passed =
                message.standing.status_in(&letter.group, message.offset) == Some(Status::Completed);
            if letter.failed.is_none() && !has_passed {
                continue;
            }
            let replay = self.find_replay(hops, (&message, &identity), &letter).await?;
            if replay.is_none() && letter.failed.is_none() {
                self.caveats.insert(HISTORY_GONE);
            } else if let Some(hop) = hops.get_mut(index) {
                hop.exits.push((letter.group, replay));
            }
        }
        if is_before_start && self.is_thorough && hops.len() == 1 {
            self.add_replay_of_deleted_group(hops, &message, &identity).await?;
        }
        Ok(())
    }

    /// A deleted group leaves no record of its dead letters, so their replays are found only by a search.
    async fn add_replay_of_deleted_group(
        &mut self,
        hops: &mut Vec<Hop>,
        message: &Message,
        identity: &Identity,
    ) -> Result<(), Error> {
        let (queue, partition) = (Some(message.queue.to_string()), Some(message.partition.to_string()));
        let query = BrowseQuery { queue, partition, from: Some(message.created), ..BrowseQuery::default() };
        let is_its_replay = |it: &Candidate| {
            identity.original.is_some()
                && it.identity.original == identity.original
                && it.identity.payload == identity.payload
        };
        let first = self.scan(&query, is_its_replay).await.into_iter().min_by_key(|it| it.failed);
        let Some(Candidate { at, .. }) = first else { return Ok(()) };
        if let Some(replay) = self.service.message_at(at.partition, at.offset).await? {
            let group = replay.standing.readers.first().map(|it| Arc::clone(&it.group));
            hops.iter_mut().for_each(|hop| hop.exits.extend(group.clone().map(|group| (group, Some(1)))));
            hops.push(Hop::new(at.partition, replay));
        }
        Ok(())
    }

    /// Adds the replay of a dead letter to `hops`, and returns its index.
    async fn find_replay(
        &mut self,
        hops: &mut Vec<Hop>,
        (message, identity): (&Message, &Identity),
        letter: &RemovedLetter,
    ) -> Result<Option<usize>, Error> {
        let since = letter.failed.unwrap_or(message.created);
        let anywhere = BrowseQuery { from: Some(since), ..BrowseQuery::default() };
        let (queue, partition) = (Some(message.queue.to_string()), Some(message.partition.to_string()));
        let at_home = BrowseQuery { queue, partition, ..anywhere.clone() };
        let matches = |it: &Candidate| {
            let names = it.identity.original.as_ref().zip(identity.original.as_ref());
            it.identity.payload == identity.payload
                && names.is_none_or(|(found, wanted)| found == wanted)
                && match letter.failed {
                    Some(failed) => failed.0.abs_diff(it.failed.0) <= TOLERANCE_US,
                    None => letter.may_have_id(it.letter),
                }
        };
        let anywhere = (self.is_thorough || letter.failed.is_some()).then_some(anywhere);
        for query in [Some(at_home), anywhere].into_iter().flatten() {
            // Without the time of the failure, a match elsewhere could be another message with the same id.
            let is_guess = query.queue.is_none() && letter.failed.is_none();
            let was_complete = self.is_complete;
            let mut candidates = self.scan(&query, matches).await;
            candidates
                .retain(|it| !is_guess || (it.identity.original.is_some() && identity.original.is_some()));
            candidates.shared_sort_by_key(|it| it.failed.0.abs_diff(since.0));
            for Candidate { at, .. } in candidates {
                let Some(replay) = self.service.message_at(at.partition, at.offset).await? else { continue };
                let hop = Hop::new(at.partition, replay);
                let needs_group = query.queue.is_some() || (is_guess && hop.message.queue == message.queue);
                let is_for_others = needs_group && hop.status_in(&letter.group).is_none();
                if is_for_others || hop.message.created <= since {
                    continue;
                }
                if is_guess {
                    self.caveats.insert(MATCHED_BY_ID);
                }
                match hops
                    .iter()
                    .position(|it| (it.partition, it.message.offset) == (at.partition, at.offset))
                {
                    // It is the replay of another group's dead letter.
                    Some(_) if letter.failed.is_some() => {}
                    Some(known) => return Ok(Some(known)),
                    None if hops.len() > REPLAYS_MAX => self.is_complete = false,
                    None => {
                        self.is_complete = was_complete;
                        hops.push(hop);
                        return Ok(Some(hops.len() - 1));
                    }
                }
            }
        }
        Ok(None)
    }

    /// The replays that match. The first stage runs even after the deadline, so that every hop gets a chance.
    async fn scan(&mut self, query: &BrowseQuery, matches: impl Fn(&Candidate) -> bool) -> Vec<Candidate> {
        let (mut found, mut at) = (Vec::new(), Position::default());
        // A scan that has found something leaves most of the time to the later hops.
        let enough = Instant::now() + self.deadline.saturating_duration_since(Instant::now()) / 4;
        while let Ok((candidates, next)) = self.read_stage(query, at).await {
            found.extend(candidates.into_iter().filter(&matches));
            let Some(next) = next else { return found };
            if found.len() >= REPLAYS_MAX
                || Instant::now() >= if found.is_empty() { self.deadline } else { enough }
            {
                break;
            }
            at = next;
        }
        self.is_complete = false;
        found
    }

    async fn read_stage(
        &mut self,
        query: &BrowseQuery,
        at: Position,
    ) -> Result<(Vec<Candidate>, Option<Position>), Error> {
        let (service, mut replays) = (self.service, Vec::new());
        let stage = service.search(SearchStage::of_replays(query.clone(), at)).await?;
        let (positions, pieces): (Vec<_>, Vec<_>) =
            stage.candidates.into_iter().filter_map(|(at, piece)| Some((at, piece?))).unzip();
        let _room = service.room(read::memory_bytes(service.keys(), pieces.iter())).await?;
        for (at, (piece, bytes)) in positions.into_iter().zip(read::load(pieces).await?) {
            self.is_complete &= bytes.is_ok_and(|bytes| {
                read::entries(service.keys(), &piece, &bytes, |_, entry| {
                    let candidate = |letter| Candidate {
                        at,
                        letter,
                        failed: letter.failure_time(),
                        identity: Identity::of(entry),
                    };
                    replays.extend(letter_of(&entry.transaction_id).map(candidate));
                })
                .is_ok()
            });
        }
        Ok((replays, stage.next))
    }
}
