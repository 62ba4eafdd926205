//! Stores messages that were exported from another queue (ADR 113).
//!
//! One commit holds the new messages of a request, the cursors of the groups that had finished them, and the progress of
//! the copy. No worker can therefore receive a finished message, and a copy continues exactly after any interruption.
//!
//! A message is skipped if `search` finds it, or if a push of it would be a duplicate. One that reuses the transaction id
//! of an earlier message in its source is exempt from the second rule.

pub(crate) mod progress;
pub(crate) mod search;

use std::collections::BTreeMap;

use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::types::{GroupId, IdHash, MessageId, Offset};
use hashbrown::HashMap;

use self::progress::Advance;
use self::search::{Effort, Search};
use super::append::admission::{AppendAdmission, AppendOrigin, check_size, list_messages};
use super::append::plan::{AdmittedAppend, plan_all, plan_push};
use super::append::stage::stage_append;
use super::metering::count_push;
use super::push::pacing_cost;
use super::push::routing::route_single;
use crate::delivery::audience::restrict_message;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, Original, PushGroup, PushItem, PushVerdict};
use crate::reclaim::retention::Retention;
use crate::rules::create::partition_on_use;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::journal::DELTA_BYTES;

/// How a copied message is stored.
#[derive(Default)]
pub struct CopyTerms {
    /// It keeps the message id of its source. Otherwise it is only deduplicated like a push.
    pub search: Option<Search>,
    /// It names no partition, so `autoPartitions` applies.
    pub is_routed: bool,
    /// The only consumer group that receives it.
    pub recipient: Option<String>,
    pub finished_by: Vec<String>,
}

/// What became of a copied message or timer.
#[derive(Clone, Copy, Debug)]
pub enum Copied {
    Stored(Offset),
    Duplicate(PushVerdict),
    /// The message with its id goes to other groups, or the timer with its key has another message or time.
    Differs(Offset),
}

/// Copies messages into one queue.
pub struct CopyMessages {
    pub queue: String,
    /// One batch for each message. A message that is marked as `minted` is exempt from deduplication.
    pub messages: Vec<PushGroup>,
    pub terms: Vec<CopyTerms>,
    pub advance: Option<Advance>,
    pub is_dry_run: bool,
}

#[derive(Clone, Copy)]
enum Decision {
    Skip(Copied),
    /// It is this item of this new batch, or with `is_repeat` a duplicate of that item.
    Append {
        batch: usize,
        item: usize,
        is_repeat: bool,
    },
}

/// The new messages of a request, with one batch for each partition.
#[derive(Default)]
struct NewMessages<'a> {
    batches: Vec<PushGroup>,
    terms: Vec<Vec<&'a CopyTerms>>,
    by_name: HashMap<&'a str, usize>,
    by_id: HashMap<(usize, IdHash, Option<MessageId>), usize>,
}

impl<'a> NewMessages<'a> {
    fn add(&mut self, message: &'a PushGroup, sent: PushItem, terms: &'a CopyTerms) -> Decision {
        let index = *self.by_name.entry(&message.partition).or_insert(self.batches.len());
        if index == self.batches.len() {
            let (queue, partition) = (message.queue.clone(), message.partition.clone());
            self.batches.push(PushGroup { queue, partition, ..PushGroup::default() });
            self.terms.push(Vec::new());
        }
        if let Some(&item) = self.by_id.get(&(index, sent.hash, sent.minted.then_some(sent.id))) {
            return Decision::Append { batch: index, item, is_repeat: true };
        }
        let (batch, all_terms) =
            self.batches.get_mut(index).zip(self.terms.get_mut(index)).expect("added above");
        let item = batch.items.len();
        self.by_id.entry((index, sent.hash, None)).or_insert(item);
        self.by_id.insert((index, sent.hash, Some(sent.id)), item);
        batch.entries.extend_from_slice(&message.entries);
        // Clamping is safe, because admission rejects a batch of 4 GiB before its items are read.
        let end = u32::try_from(batch.entries.len()).unwrap_or(u32::MAX);
        batch.items.push(PushItem { minted: true, end, ..sent });
        all_terms.push(terms);
        Decision::Append { batch: index, item, is_repeat: false }
    }
}

impl CopyMessages {
    /// A copy of one message, without progress.
    pub fn single(mut message: PushGroup, is_exempt: bool, recipient: Option<String>) -> CopyMessages {
        message.items.iter_mut().for_each(|item| item.minted = is_exempt);
        let terms = vec![CopyTerms { search: Some(Search::new(true)), recipient, ..CopyTerms::default() }];
        let queue = message.queue.clone();
        CopyMessages { queue, messages: vec![message], terms, advance: None, is_dry_run: false }
    }

    /// For each message, what the queue has in its place.
    fn find_all(&mut self, cx: &Staging<'_>) -> Result<Vec<Option<Copied>>, Wait> {
        let (mut effort, mut found) = (Effort::default(), Vec::with_capacity(self.messages.len()));
        for (message, terms) in self.messages.iter().zip(&mut self.terms) {
            let place = (message, &*message.partition);
            let mut verdict = match &mut terms.search {
                Some(search) => search.find(cx, place, &mut effort)?,
                None => None,
            };
            if verdict.is_none() && message.items.iter().any(|item| !item.minted) {
                let mut plan = plan_push(cx, message, &[]);
                effort.lookups.append(&mut plan.lookups);
                let later = terms.search.as_ref().and_then(Search::later);
                verdict = plan.verdicts.pop().filter(|it| it.duplicate).or(later);
            }
            found.push(verdict.map(|verdict| compare_recipients(cx, verdict, terms)));
        }
        effort.finish().map(|()| found)
    }

    /// Returns `None` if an earlier attempt has stored this request.
    fn store(
        &mut self,
        cx: &mut Staging<'_>,
        features: (&mut EvidenceKeeper, &mut Retention),
    ) -> Result<Option<Vec<Copied>>, Interrupt> {
        for (message, _) in self.messages.iter_mut().zip(&self.terms).filter(|(_, terms)| terms.is_routed) {
            route_single(cx, message);
        }
        cx.check_owner(|parts| parts.queue(&self.queue))?;
        if self.advance.as_ref().map(|it| it.is_stored(cx, &self.queue)).transpose()? == Some(true) {
            return Ok(None);
        }
        let prepared =
            AppendAdmission::new(AppendOrigin::Push).prepare(cx, &mut self.messages, list_messages)?;
        let found = self.find_all(cx)?;
        if self.is_dry_run {
            let mut new = self.messages.iter().zip(&found).filter(|(_, found)| found.is_none());
            new.try_for_each(|(message, _)| check_size(cx, std::slice::from_ref(message)))?;
            return Ok(Some(found.into_iter().map(|it| it.unwrap_or(Copied::Stored(Offset(0)))).collect()));
        }
        let mut new = NewMessages::default();
        let mut decisions = Vec::with_capacity(found.len());
        for ((message, terms), found) in self.messages.iter().zip(&self.terms).zip(found) {
            let sent = *message.items.first().expect("each batch has one message");
            decisions.push(found.map_or_else(|| new.add(message, sent, terms), Decision::Skip));
        }
        let passed = new.batches.iter().zip(&new.terms).map(|(batch, terms)| passed_by(cx, batch, terms));
        let passed = passed.collect::<Result<Vec<_>, _>>()?;
        let cursors = passed.iter().map(BTreeMap::len).sum::<usize>() as u64;
        let mut record_bytes = cursors * DELTA_BYTES;
        for group in new.terms.iter().flatten().filter_map(|terms| terms.recipient.as_ref()) {
            cx.state.check_group_name(&self.queue, group)?;
            record_bytes += DELTA_BYTES + group.len() as u64;
        }
        record_bytes += self.advance.as_ref().map_or(0, |advance| advance.record_bytes(&self.queue));
        let admitted = prepared.admit(cx, features, &new.batches, [], [])?;
        let plans = plan_all(cx, &new.batches)?;
        let append =
            AdmittedAppend::new(cx, (&prepared, &admitted), &new.batches, &plans, (0, record_bytes))?;
        stage_append(cx, append);
        let mut partitions = Vec::with_capacity(plans.len());
        for (((batch, plan), terms), passed) in new.batches.iter().zip(&plans).zip(&new.terms).zip(passed) {
            let partition = partition_on_use(cx, &batch.queue, &batch.partition);
            for (verdict, terms) in plan.verdicts.iter().zip(terms) {
                terms
                    .recipient
                    .iter()
                    .for_each(|group| restrict_message(cx, partition, verdict.offset, group));
            }
            for (group, count) in passed {
                let next = Offset(plan.verdicts.first().map_or(0, |first| first.offset.0) + count);
                cx.stage_cursor(
                    (partition, group),
                    Cause::Seek,
                    CursorState { next, ..CursorState::default() },
                );
            }
            partitions.push(partition);
        }
        self.advance.iter().for_each(|advance| advance.stage(cx, &self.queue));
        let verdicts: Vec<_> = plans.into_iter().map(|plan| plan.verdicts).collect();
        count_push(cx, &new.batches, &verdicts);
        let result = |decision| match decision {
            Decision::Skip(copied) => Some(copied),
            Decision::Append { batch, item, is_repeat } => {
                let (verdict, original) =
                    (*verdicts.get(batch)?.get(item)?, Original::Stored(*partitions.get(batch)?));
                Some(match is_repeat {
                    true => Copied::Duplicate(PushVerdict { duplicate: true, original, ..verdict }),
                    false => Copied::Stored(verdict.offset),
                })
            }
        };
        Ok(Some(
            decisions.into_iter().map(|it| result(it).expect("every new message has a verdict")).collect(),
        ))
    }
}

fn compare_recipients(cx: &Staging<'_>, verdict: PushVerdict, terms: &CopyTerms) -> Copied {
    let (Original::Stored(id) | Original::Contracted(id)) = verdict.original else {
        return Copied::Duplicate(verdict);
    };
    let is_retained = cx.state.resident(id).is_some_and(|partition| verdict.offset >= partition.start);
    match is_retained && cx.state.audience_at(id, verdict.offset).is_some() != terms.recipient.is_some() {
        true => Copied::Differs(verdict.offset),
        false => Copied::Duplicate(verdict),
    }
}

/// The groups that have finished the first messages of a new batch, each with the number of those.
///
/// # Errors
/// A group cannot pass a message that it has finished without skipping another one.
fn passed_by(
    cx: &Staging<'_>,
    batch: &PushGroup,
    terms: &[&CopyTerms],
) -> Result<BTreeMap<GroupId, u64>, Interrupt> {
    let queue = cx.state.queue_named(&batch.queue);
    let partition = queue.and_then(|queue| cx.state.loaded(cx.state.loaded_named(queue, &batch.partition)?));
    let mut passed = BTreeMap::new();
    for (position, name) in
        (0..).zip(terms).flat_map(|(at, it)| it.finished_by.iter().map(move |name| (at, name)))
    {
        let conflict = |cause: &str, remedy: &str| {
            Interrupt::from(BrokerError::CopyConflict(format!(
                "the group {name:?} {cause}, so it would receive a finished message of partition {:?} again; nothing was stored{remedy}",
                batch.partition
            )))
        };
        let group = queue.and_then(|queue| cx.state.groups().get(queue.groups.get(name.as_str())?));
        let group = group.ok_or_else(|| conflict("is not registered", ""))?;
        if cx.state.ledger().contract(group.id).is_some() {
            return Err(conflict("has a contract and no evidence", ""));
        }
        let is_at_end = || {
            let is_passed = |it| cx.state.cursor_or_seed(it, group).map(|cursor| cursor.next >= it.next);
            partition.map_or(Ok(true), is_passed).map_err(|lookup| Wait::Index(vec![lookup]))
        };
        match passed.get_mut(&group.id) {
            Some(count) if *count >= position => *count = position + 1,
            None if position == 0 && is_at_end()? => _ = passed.insert(group.id, 1),
            _ => {
                let remedy =
                    ". Stop the producers of this queue, and let the group finish its messages first";
                return Err(conflict("has yet to finish an earlier message there", remedy));
            }
        }
    }
    if !passed.is_empty() {
        cx.admit_rewind(passed.len() as u64)?;
    }
    Ok(passed)
}

tasks! {
    impl Task for CopyMessages => Option<Vec<Copied>> {
        |task, cx, keeper: EvidenceKeeper, retention: Retention| task.store(cx, (keeper, retention));

        fn push_cost(&self) -> u64 {
            pacing_cost(&self.messages)
        }
    }
}
