//! What an answer means: handed to the oracle, and to the clients that go on from it.

use comb_broker::delivery::Delivered;
use comb_broker::protocol::{BrokerError, Claim, Conflation, Piece, PopReply, Source, TransactionReply};
use comb_broker::query::DeadLetterPage;
use comb_broker::queue::Replayed;
use comb_broker::runtime::DeliveryGuard;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::types::Offset;

use crate::failure::{Failure, Invariant, check};
use crate::oracle::claims::Claimed;
use crate::oracle::model::{CommandId, Lane, Letter};
use crate::oracle::reasons;
use crate::payload;
use crate::profile::{NEWEST, Options, Weather};
use crate::requests::Reply;
use crate::world::{Asked, Holding, Outstanding, World};

/// The entries of a piece, if they could be read. The header is checked as the daemon does.
pub(crate) fn read(piece: &Piece) -> Result<bytes::Bytes, String> {
    match &piece.source {
        Source::Memory(bytes) => Ok(bytes.clone()),
        Source::File { file, position, bytes } => {
            let bytes = usize::try_from(*bytes).map_err(|error| error.to_string())?;
            let run = file.read_at(position - RUN_HEADER_BYTES as u64, RUN_HEADER_BYTES + bytes);
            let run = run.map_err(|error| error.to_string())?;
            piece.run.check_identity(&run).map_err(|error| error.to_string())?;
            Ok(run.slice(RUN_HEADER_BYTES..))
        }
    }
}

impl World {
    /// A command was never handed to storage.
    pub(crate) fn not_sent(&mut self, id: CommandId, asked: &Asked) -> Result<(), Failure> {
        match asked {
            Asked::Push(groups) => self.oracle.push_refused(groups)?,
            Asked::Ack(acks) => self.oracle.acks_refused(id, acks),
            Asked::Transaction(acks, groups) => {
                self.oracle.acks_refused(id, acks);
                self.oracle.bundle_answered(id);
                self.oracle.push_refused(groups)?;
            }
            Asked::Pop { auto: true, .. } => self.oracle.blind_answered(id),
            Asked::RemoveLetters(places) => self.oracle.letters_are(id, places, Letter::Filed),
            Asked::Replay(place, group) => {
                self.oracle.letters_are(id, &[*place], Letter::Filed);
                self.oracle.push_refused(std::slice::from_ref(group))?;
            }
            // A change is asked again until it is answered.
            Asked::Pop { .. }
            | Asked::Extend { .. }
            | Asked::Configure(..)
            | Asked::Change(..)
            | Asked::Evidence(_)
            | Asked::DeadLetters => {}
        }
        Ok(())
    }

    /// Judges an answer.
    pub(crate) fn answered(
        &mut self,
        outstanding: &Outstanding,
        reply: Reply,
        guard: Option<DeliveryGuard>,
    ) -> Result<(), Failure> {
        let (id, sent, now) = (outstanding.id, outstanding.sent, self.now());
        if !matches!(reply, Reply::Pop(_) | Reply::DeadLetters(_)) {
            self.note(format_args!("{id} answered {reply:?}"));
        }
        let unreadable =
            self.profile.weather == Weather::Stormy || self.disk.crashed() || id <= self.stormy_to;
        match (&outstanding.asked, reply) {
            (Asked::Evidence(deed), reply) => self.carried_out((**deed).clone(), reply, guard, sent),
            (_, Reply::Failed(BrokerError::OutcomeUnknown(_))) => {
                self.oracle.abandoned(id);
                Ok(())
            }
            // A push to several partitions is not atomic: what was stored before the failure stays.
            (
                Asked::Push(groups),
                Reply::Failed(BrokerError::StorageFull { .. } | BrokerError::IndexUnreadable(_)),
            ) if groups.len() > 1 => {
                self.oracle.abandoned(id);
                Ok(())
            }
            // Nor is an ack of several partitions.
            (Asked::Ack(acks), Reply::Failed(BrokerError::IndexUnreadable(_))) if acks.len() > 1 => {
                self.oracle.abandoned(id);
                Ok(())
            }
            (asked, Reply::Failed(error)) => {
                self.stats.memory_rejections += u64::from(error.to_string().contains("memory.limit"));
                self.not_sent(id, asked)
            }
            (Asked::Push(groups), Reply::Push(verdicts)) => self.oracle.push_answered(groups, &verdicts, now),
            (Asked::Pop { .. }, Reply::Pop(reply)) => self.popped(outstanding, &reply, guard),
            (Asked::Ack(acks), Reply::Ack(verdicts)) => {
                self.oracle.acks_answered(id, acks, &verdicts, now, unreadable)
            }
            (Asked::Extend { lease, seconds }, Reply::Extend(reply)) => {
                self.oracle.extended(*lease, reply.renewed, sent, now, *seconds)
            }
            (Asked::Transaction(acks, groups), Reply::Transaction(reply)) => match reply {
                TransactionReply::Committed { acks: verdicts, pushes, .. } => {
                    self.oracle.bundle_answered(id);
                    check(verdicts.iter().all(|verdict| verdict.success()), Invariant::Transaction, || {
                        format!("transaction {id} was committed with {verdicts:?}")
                    })?;
                    self.oracle.acks_answered(id, acks, &verdicts, now, unreadable)?;
                    self.oracle.push_answered(groups, &pushes, now)
                }
                TransactionReply::RolledBack { .. } => self.not_sent(id, &outstanding.asked),
            },
            (Asked::Configure(queue, options), Reply::Configure) => {
                self.configured(*queue, options);
                Ok(())
            }
            (Asked::Change(queue, change), Reply::Group(reply)) => {
                self.oracle.moved(*queue, *change, reply.changed, now);
                Ok(())
            }
            (Asked::Change(queue, _), Reply::DeleteQueue(_)) => {
                self.oracle.queue_deleted(*queue);
                let model = &self.oracle.model;
                self.holdings.retain(|holding| !model.facts(holding.lane).gone);
                self.old_holdings.retain(|holding| !model.facts(holding.lane).gone);
                Ok(())
            }
            (Asked::DeadLetters, Reply::DeadLetters(page)) => self.listed(id, &page, unreadable),
            (Asked::RemoveLetters(places), Reply::LettersRemoved(removed)) => {
                self.oracle.letters_are(id, places, Letter::Gone);
                // A purge also takes those that nobody is certain of.
                check(removed >= places.len() as u64, Invariant::DeadLetter, || {
                    format!("removal {id} took {removed} dead letters, and {places:?} were there")
                })
            }
            (Asked::Replay(place, group), Reply::Replay(Replayed::Moved(verdict))) => {
                self.oracle.letters_are(id, &[*place], Letter::Gone);
                self.oracle.push_answered(std::slice::from_ref(group), &[vec![verdict]], now)
            }
            (asked, reply) => {
                Err(Failure::new(Invariant::Durable, format!("{asked:?} was answered {reply:?}")))
            }
        }
    }

    fn configured(&mut self, index: usize, options: &Options) {
        self.oracle.configured.insert(index, self.now());
        let model = &mut self.oracle.model;
        let Some(queue) = model.queues.get(index) else { return };
        let fresh = queue.lanes.iter().all(|lane| model.facts(*lane).by_transaction.is_empty());
        let Some(queue) = model.queues.get_mut(index) else { return };
        queue.configuring -= 1;
        queue.options = (queue.configuring == 0).then_some(*options);
        // Nothing was pushed under other options, and no others are on their way.
        if fresh && queue.configuring == 0 {
            queue.dedup = (options.dedup_seconds, options.dedup_seconds);
        }
    }

    fn listed(&mut self, id: CommandId, page: &DeadLetterPage, unreadable: bool) -> Result<(), Failure> {
        self.note(format_args!("{id} answered {} of {} dead letters", page.rows.len(), page.total));
        self.remember_letters(page);
        page.rows.iter().try_for_each(|row| reasons::judge(row, unreadable))?;
        check(page.rows.len() as u64 <= page.total, Invariant::DeadLetter, || {
            format!("{} rows of {}", page.rows.len(), page.total)
        })
    }

    fn popped(
        &mut self,
        outstanding: &Outstanding,
        reply: &PopReply,
        guard: Option<DeliveryGuard>,
    ) -> Result<(), Failure> {
        let Asked::Pop { queue, group, auto, conflation, autopilot, seconds, .. } = &outstanding.asked else {
            return Ok(());
        };
        let spans: Vec<_> = reply.claims.iter().map(|claim| (claim.partition.0, span(claim))).collect();
        self.note(format_args!("{} answered lease {:?} {spans:?}", outstanding.id, reply.lease));
        let Some(group) = *group else { return Ok(()) };
        if queue.is_none() {
            self.oracle.popped_by_namespace(group, self.now());
        }
        let newest = group == NEWEST;
        let expected = Conflation { applied: newest, conflict: newest != *conflation };
        check(reply.conflation == expected, Invariant::Conflation, || {
            format!("{outstanding:?} was answered {:?}, not {expected:?}", reply.conflation)
        })?;
        check(!(newest && *auto) || reply.claims.is_empty(), Invariant::Conflation, || {
            format!("{outstanding:?} was committed at delivery")
        })?;
        check(
            reply.claims.is_empty() || reply.autopilot.is_some() == (*autopilot && !newest),
            Invariant::Progress,
            || format!("{outstanding:?} was answered {:?}", reply.autopilot),
        )?;
        let mut placed = true;
        let mut taken = Vec::new();
        for claim in &reply.claims {
            let Some(lane) = self.claim_lane(claim, *queue)? else {
                // Nothing of it can be read and its partition is unknown.
                placed = false;
                continue;
            };
            let messages = self.claimed(outstanding, claim, lane, group, reply.lease, *seconds)?;
            if let (Some(lease), Some(messages)) = (reply.lease, messages) {
                taken.push(Holding { lane, group, lease, partition: claim.partition, messages });
            }
        }
        if *auto && placed {
            self.oracle.blind_answered(outstanding.id);
        }
        // One in twelve answers does not reach its client; neither does one that cannot be read.
        let whole = taken.len() == reply.claims.len() || (*auto && placed);
        if whole && !self.chance.one_in(12) {
            guard.into_iter().for_each(DeliveryGuard::delivered);
            self.remember(&taken);
            self.holdings.extend(taken);
        } else {
            if let Some(lease) = reply.lease {
                self.oracle.may_be_returned(lease);
            }
            drop(guard);
        }
        Ok(())
    }

    /// What the daemon's HTTP side does with a delivery.
    fn remember(&self, taken: &[Holding]) {
        let (Some(process), Some(first)) = (&self.process, taken.first()) else { return };
        let place = |holding: &Holding, (offset, text): &(u64, String)| {
            (holding.partition, id_hash(self.log, text), Offset(*offset))
        };
        let delivered: Vec<Delivered> = taken
            .iter()
            .flat_map(|holding| holding.messages.iter().map(move |message| place(holding, message)))
            .collect();
        process.handle.deliveries().remember(Default::default(), first.lease, &delivered);
    }

    /// The lane of a claim. A discovery does not say the queue: the first message does.
    fn claim_lane(&mut self, claim: &Claim, queue: Option<usize>) -> Result<Option<Lane>, Failure> {
        let queue = match queue {
            Some(queue) => Some(queue),
            None => match self.oracle.model.by_partition.get(&claim.partition) {
                Some(lane) => Some(self.oracle.model.facts(*lane).queue),
                None => claim.pieces.first().and_then(|piece| {
                    let bytes = read(piece).ok()?;
                    let mut number = None;
                    let note = |_, entry: &Entry<'_>| number = payload::item(entry.payload).ok();
                    piece.run.messages(&bytes, piece.first, piece.first, note).ok()?;
                    let number = number?;
                    let item = self.oracle.model.items.get(usize::try_from(number).ok()?)?;
                    Some(self.oracle.model.facts(item.lane).queue)
                }),
            },
        };
        match queue {
            Some(queue) => self.oracle.lane_of(claim.partition, queue, &claim.partition_name).map(Some),
            None => Ok(None),
        }
    }

    /// Judges a claim and its messages; `None` if they could not be read.
    fn claimed(
        &mut self,
        outstanding: &Outstanding,
        claim: &Claim,
        lane: Lane,
        group: usize,
        lease: Option<comb_storage::types::LeaseId>,
        seconds: u32,
    ) -> Result<Option<Vec<(u64, String)>>, Failure> {
        let Some((first, last)) = span(claim) else {
            return Err(Failure::new(Invariant::CursorOrder, format!("an empty claim: {claim:?}")));
        };
        let (command, sent, now) = (outstanding.id, outstanding.sent, self.now());
        let claimed = Claimed { command, lane, group, lease, first, last, sent, now, seconds };
        match group {
            NEWEST => self.oracle.claimed_newest(&claimed)?,
            _ => self.oracle.claimed(&claimed)?,
        }
        self.read_claim(claim, lane)
    }

    /// Reads and judges the messages of a claim; `None` if they could not be read.
    pub(crate) fn read_claim(
        &mut self,
        claim: &Claim,
        lane: Lane,
    ) -> Result<Option<Vec<(u64, String)>>, Failure> {
        let mut messages = Vec::new();
        let mut expected = claim.pieces.first().map(|piece| piece.first.0);
        for piece in &claim.pieces {
            check(
                expected == Some(piece.first.0) && piece.first <= piece.last,
                Invariant::CursorOrder,
                || format!("a claim has a gap: {:?}", claim.pieces),
            )?;
            expected = Some(piece.last.0 + 1);
            let bytes = match read(piece) {
                Ok(bytes) => bytes,
                Err(_) if self.damaged => {
                    self.isolated += 1;
                    continue;
                }
                Err(error) => {
                    let excused = self.disk.crashed() || self.profile.weather == Weather::Stormy;
                    check(excused, Invariant::AcknowledgedPush, || {
                        format!("{} to {} cannot be read: {error}", piece.first, piece.last)
                    })?;
                    return Ok(None);
                }
            };
            let mut judged = Ok(());
            let read = piece.run.messages(&bytes, piece.first, piece.last, |offset, entry| {
                if judged.is_ok() {
                    judged = self.oracle.delivered(lane, offset.0, entry).map(|_| ());
                    messages.push((offset.0, entry.transaction_id.to_string()));
                }
            });
            judged?;
            if let Err(damage) = read {
                self.isolated += 1;
                let name = self.oracle.model.name(lane);
                check(self.damaged, Invariant::AcknowledgedPush, || format!("messages of {name}: {damage}"))?;
            }
        }
        self.stats.delivered += messages.len() as u64;
        let wanted = span(claim).map_or(0, |(first, last)| last + 1 - first);
        check(self.damaged || messages.len() as u64 == wanted, Invariant::AcknowledgedPush, || {
            format!(
                "a claim of {wanted} messages of {} holds {}",
                self.oracle.model.name(lane),
                messages.len()
            )
        })?;
        Ok(Some(messages))
    }
}

/// First and last offset of a claim.
pub(crate) fn span(claim: &Claim) -> Option<(u64, u64)> {
    Some((claim.pieces.first()?.first.0, claim.pieces.last()?.last.0))
}
