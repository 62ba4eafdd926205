//! Decides what each consumer group has done with a message. The list, its filter, the detail and the search all ask here.
//!
//! A cursor shows only that a group has passed a message. That counts as a completion unless a removed dead letter or an
//! operation says otherwise, or the group can pass messages without completing them and without leaving a trace. In that
//! case the status is `Uncertain`, with the reason. `replay_trail` collects the facts.
//!
//! Seeks and the history of deleted groups are not stored, so they cannot be considered.

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::types::Offset;

use super::evidence::lookup::Standing as OperationState;
use super::messages::{Reader, Slice, Status};

const HISTORY_GONE: &str = "the record of removed dead letters from that time is gone, so the \
    message may have had a dead letter that was purged or replayed elsewhere";
pub(super) const MATCHED_BY_ID: &str = "a replay in another queue or partition was matched only by \
    transaction id and payload, so it may belong to an identical message";
pub(super) const REPLAYS_UNSEARCHED: &str =
    "not all replays could be searched, so the message may have been replayed";
const FAILURES_DROPPED: &str = "the queue keeps no dead letters, or kept none then, so the message may have been dropped after its last retry";
const BEFORE_START: &str =
    "the message is older than the start of the group, so it may never have been delivered to it";
const NO_RECIPIENT: &str = "no existing consumer group was due to receive the message, so it may never have \
    been delivered";
const CONFLATED: &str =
    "a conflating group receives only the newest message, so it may have skipped this one";
const EXPIRED: &str = "the message has expired, possibly before it was delivered";
const LOST: &str = "the message was lost to disk corruption, possibly before it was delivered";
const UNREADABLE: &str = "the message or its history cannot be read, so it may have failed";
const UNSETTLED: &str = "the group has passed the message, but its operation is not settled";

/// A status, and the reason why it is not certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Outcome {
    pub(crate) status: Status,
    pub(crate) caveat: Option<&'static str>,
}

impl Outcome {
    fn of(status: Status) -> Outcome {
        Outcome { status, caveat: None }
    }

    /// Adds a caveat. A completion with a caveat is uncertain.
    fn unless(self, caveat: Option<&'static str>) -> Outcome {
        let caveat = self.caveat.or(caveat);
        Outcome { status: caveat.map_or(self.status, |_| self.status.max(Status::Uncertain)), caveat }
    }
}

/// A dead letter that was removed.
pub(super) struct Exit {
    pub(super) group: Arc<str>,
    /// The index of its replay among the hops, if that was found.
    pub(super) replay: Option<usize>,
    pub(super) caveat: Option<&'static str>,
}

/// A message, or one of its replays.
pub(crate) struct Hop {
    pub(crate) slice: Arc<Slice>,
    pub(crate) offset: Offset,
    /// For a replay: its transaction id, and the reason and retries of its newest dead letter.
    pub(crate) transaction_id: String,
    pub(crate) letter: Option<(Arc<str>, u32)>,
    /// The replay does not name its original, because a release before 0.4.0 stored it.
    pub(crate) is_inferred: bool,
    pub(super) exits: Vec<Exit>,
    /// The groups that may have had a dead letter whose record is gone.
    pub(super) forgotten: Vec<Arc<str>>,
    /// The states of its operations by group, oldest first.
    pub(super) operations: Vec<(Arc<str>, OperationState)>,
    /// Its dead letters or operations could not be looked up.
    pub(super) is_unreadable: bool,
}

impl Hop {
    pub(super) fn new(slice: &Arc<Slice>, offset: Offset) -> Hop {
        Hop {
            slice: Arc::clone(slice),
            offset,
            transaction_id: String::new(),
            letter: None,
            is_inferred: false,
            exits: Vec::new(),
            forgotten: Vec::new(),
            operations: Vec::new(),
            is_unreadable: false,
        }
    }

    pub(super) fn operation_of(&self, group: &str) -> Option<OperationState> {
        self.operations.iter().rfind(|(name, _)| **name == *group).map(|(_, state)| *state)
    }

    /// Why a group that has passed the message may not have completed it.
    fn doubt(&self, reader: &Reader) -> Option<&'static str> {
        let standing = &self.slice.standing;
        [
            (standing.is_lost, LOST),
            (self.is_unreadable, UNREADABLE),
            (self.forgotten.contains(&reader.group), HISTORY_GONE),
            (self.offset < standing.retained_from, EXPIRED),
            (standing.dropped_until.is_some_and(|until| self.slice.created < until), FAILURES_DROPPED),
            (reader.is_conflating && self.offset.next() < reader.next, CONFLATED),
            (reader.start.is_some_and(|start| self.slice.created < start), BEFORE_START),
        ]
        .into_iter()
        .find_map(|(applies, caveat)| applies.then_some(caveat))
    }

    /// What a group did with this hop. It is `Completed` if a replay continues it.
    fn outcome_in(&self, reader: &Reader) -> Outcome {
        let standing = &self.slice.standing;
        if !standing.is_consumed_by(reader, self.offset) {
            let is_leased = reader.leased_until(self.offset).is_some();
            return Outcome::of(if is_leased { Status::Processing } else { Status::Pending });
        }
        if standing.letter_in(&reader.group).is_some() {
            return Outcome::of(Status::DeadLetter);
        }
        if let Some(exit) = self.exits.iter().find(|exit| exit.group == reader.group) {
            let status = if exit.replay.is_some() { Status::Completed } else { Status::DeadLetterRemoved };
            return Outcome { status, caveat: exit.caveat.filter(|_| exit.replay.is_none()) };
        }
        let completed = Outcome::of(Status::Completed);
        match self.operation_of(&reader.group) {
            Some(OperationState::Acknowledged) => completed,
            Some(OperationState::Terminal) => Outcome::of(Status::Terminated),
            None | Some(OperationState::Confirmed | OperationState::AckPending) => {
                completed.unless(self.doubt(reader))
            }
            Some(_) => completed.unless(Some(UNSETTLED)),
        }
    }

    /// What all groups did with this hop. A group that started after the message does not count.
    pub(crate) fn outcome(&self) -> Outcome {
        match self.slice.cursor_status(self.offset) {
            Status::Completed => {
                let outcomes = self.slice.standing.readers.iter().map(|reader| self.outcome_in(reader));
                let greatest = outcomes.filter(|outcome| outcome.caveat != Some(BEFORE_START)).max();
                let caveat = (!self.was_replayed()).then_some(NO_RECIPIENT);
                greatest.unwrap_or(Outcome::of(Status::Completed).unless(caveat))
            }
            open => Outcome::of(open),
        }
    }

    pub(crate) fn was_replayed(&self) -> bool {
        self.exits.iter().any(|exit| exit.replay.is_some())
    }
}

/// What became of a message, including the replays of its dead letters.
pub(crate) struct Fate {
    pub(super) message: Hop,
    pub(super) replays: Vec<Hop>,
}

impl Fate {
    pub(crate) fn message(&self) -> &Hop {
        &self.message
    }

    pub(crate) fn replays(&self) -> &[Hop] {
        &self.replays
    }

    /// The message, and then its replays.
    pub(crate) fn hops(&self) -> impl Iterator<Item = &Hop> {
        std::iter::once(&self.message).chain(&self.replays)
    }

    pub(super) fn hop_mut(&mut self, index: usize) -> Option<&mut Hop> {
        std::iter::once(&mut self.message).chain(&mut self.replays).nth(index)
    }

    fn outcomes(&self) -> impl Iterator<Item = Outcome> {
        let exits = self.hops().flat_map(|hop| &hop.exits);
        self.hops()
            .map(Hop::outcome)
            .chain(exits.map(|exit| Outcome::of(Status::Completed).unless(exit.caveat)))
    }

    /// The status among all groups and replays that needs attention most.
    pub(crate) fn status(&self) -> Status {
        self.outcomes().map(|outcome| outcome.status).fold(Status::Completed, Status::max)
    }

    /// The reasons why the status is not certain.
    pub(crate) fn caveats(&self) -> Vec<&'static str> {
        self.outcomes().filter_map(|outcome| outcome.caveat).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Where the message is now for a group, and its outcome there. In a queue without that group, all groups count.
    pub(crate) fn in_group(&self, group: &str) -> (&Hop, Outcome) {
        let (mut hop, mut caveat) = (&self.message, None);
        loop {
            let reader = hop.slice.standing.reader(group);
            let outcome = reader.map_or_else(|| hop.outcome(), |reader| hop.outcome_in(reader));
            let mut exits = hop.exits.iter().filter(|exit| reader.is_none() || *exit.group == *group);
            let next = exits.find_map(|exit| Some((self.hops().nth(exit.replay?)?, exit.caveat)));
            match next.filter(|_| outcome.status == Status::Completed) {
                Some((replay, doubt)) => (hop, caveat) = (replay, caveat.or(doubt)),
                None => return (hop, outcome.unless(caveat)),
            }
        }
    }
}
