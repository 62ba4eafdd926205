//! What clients do to dead letters: remove them, or move them back to a queue.
//!
//! Must not: judge.

use comb_broker::protocol::{PushGroup, PushItem};
use comb_broker::query::{DeadLetterPage, LetterFilter};
use comb_broker::queue::{RemovalWork, Replay, ReplayScope};
use comb_broker::runtime::Handle;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::types::DeadLetterId;

use crate::failure::Failure;
use crate::oracle::letters::LetterPlace;
use crate::oracle::model::Letter;
use crate::oracle::{SentGroup, SentItem};
use crate::payload::{self, Label};
use crate::profile::{GROUPS, PARTITIONS, QUEUES};
use crate::requests::{Reply, Request};
use crate::world::{Asked, World};

/// Dead letters that clients remember.
const KNOWN_LETTERS: usize = 16;

impl World {
    /// Clients remember some of the dead letters of a list.
    pub(crate) fn remember_letters(&mut self, page: &DeadLetterPage) {
        for row in &page.rows {
            let group = GROUPS.iter().position(|name| **name == *row.group);
            let lane = self.oracle.model.by_partition.get(&row.partition).copied();
            if let (Some(lane), Some(group)) = (lane, group) {
                self.known_letters.push((row.id, (lane, group, row.offset.0)));
            }
        }
        let most = self.known_letters.len().saturating_sub(KNOWN_LETTERS);
        self.known_letters.drain(..most);
    }

    /// Whether a dead letter is there for certain, and its queue is left alone. A group that was moved may have given the
    /// same message up twice.
    fn is_filed(&self, place: &LetterPlace) -> bool {
        let model = &self.oracle.model;
        let facts = model.facts(place.0);
        let changing = model.queues.get(facts.queue).is_none_or(|queue| queue.change.is_some());
        let is_filed = model.letters.get(place) == Some(&Letter::Filed);
        !facts.gone && !changing && is_filed && !model.was_moved(place.0, place.1)
    }

    /// Removes a dead letter, all of a queue, or moves one.
    pub(crate) fn settle_letter(&mut self) -> Result<(), Failure> {
        if self.known_letters.is_empty() || self.chance.one_in(4) {
            return self.list_letters();
        }
        let index = self.chance.index(self.known_letters.len());
        let (letter, place) = self.known_letters.swap_remove(index);
        if !self.is_filed(&place) {
            return Ok(());
        }
        match self.chance.below(6) {
            // Nobody else files one meanwhile.
            0 if self.outstanding.is_empty() => self.purge(place),
            1 => {
                let id = self.next_command();
                self.note(format_args!("{id}: remove dead letter {letter} of {place:?}"));
                self.oracle.letters_leave(&[place]);
                let filter = LetterFilter { id: Some(letter), ..LetterFilter::default() };
                self.send(
                    Request::task(RemovalWork::new(filter), Reply::LettersRemoved),
                    Asked::RemoveLetters(vec![place]),
                    id,
                )
            }
            _ => self.replay(letter, place),
        }
    }

    /// Removes the dead letters of a queue and a group.
    fn purge(&mut self, (lane, group, _): LetterPlace) -> Result<(), Failure> {
        let queue = self.oracle.model.facts(lane).queue;
        let lanes = self.oracle.model.queues.get(queue).map(|queue| queue.lanes.clone()).unwrap_or_default();
        if lanes.iter().any(|lane| self.oracle.model.was_moved(*lane, group)) {
            return Ok(());
        }
        let all = self
            .oracle
            .model
            .letters
            .keys()
            .filter(|(lane, of, _)| *of == group && self.oracle.model.facts(*lane).queue == queue);
        let places: Vec<LetterPlace> = all.copied().filter(|place| self.is_filed(place)).collect();
        let id = self.next_command();
        self.note(format_args!("{id}: remove the dead letters of queue {queue} for group {group}"));
        self.oracle.letters_leave(&places);
        let name = |names: &[&str], index: usize| names.get(index).map(|name| (*name).to_owned());
        let filter = LetterFilter {
            queue: name(&QUEUES, queue),
            group: name(&GROUPS, group),
            ..LetterFilter::default()
        };
        self.send(
            Request::task(RemovalWork::new(filter), Reply::LettersRemoved),
            Asked::RemoveLetters(places),
            id,
        )
    }

    /// Moves a dead letter. Its message is a new one here, so that it can be told from the original.
    fn replay(&mut self, letter: DeadLetterId, place: LetterPlace) -> Result<(), Failure> {
        let (Some(queue), partition) = (self.some_queue(), self.chance.index(self.profile.partitions)) else {
            return Ok(());
        };
        let Some(message) = self.process.as_ref().map(|process| process.handle.ids().message_id()) else {
            return Ok(());
        };
        let id = self.next_command();
        let lane = self.oracle.model.lane(queue, partition);
        let (queue, partition) =
            (QUEUES.get(queue).copied().unwrap_or(""), PARTITIONS.get(partition).copied().unwrap_or(""));
        let text = format!("dlq:{letter}");
        let bytes = self.chance.below(self.profile.payload_bytes);
        let now = self.now();
        let number = self.oracle.new_item(id, lane, &text, message, bytes, now);
        let payload = payload::make(&Label { queue, partition, transaction: &text, item: number }, bytes);
        let hash = id_hash(self.log, &text);
        let mut entries = Vec::new();
        let transaction_id = text.as_str().into();
        Entry { id: message, hash, transaction_id, trace: None, producer: None, payload: &payload }
            .encode(&mut entries);
        let end = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        let item = PushItem { id: message, hash, minted: false, repeat_of: None, end };
        let group = PushGroup {
            queue: queue.to_owned(),
            partition: partition.to_owned(),
            items: vec![item],
            entries,
            packed: None,
        };
        let sent = SentGroup { lane, items: vec![SentItem { number, repeat_of: None, minted: false }] };
        self.note(format_args!(
            "{id}: move dead letter {letter} of {place:?} to item {number} of lane {}",
            lane.0
        ));
        self.oracle.move_sent(id, place, &sent);
        let replay = Replay { letter, group, asked: Vec::new() };
        let run = async |handle: Handle| handle.replay_letter(replay, ReplayScope::Queue).await;
        self.send(Request::call(run, Reply::Replay), Asked::Replay(place, sent), id)
    }
}
