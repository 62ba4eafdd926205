//! Pushes: deduplicate, create what is missing, store.
//!
//! Purpose: carry out a push group by group; a group is the messages of one partition.
//!
//! Invariants:
//! - A group is stored as one run or not at all; a group without a new message creates nothing.
//! - Sizes and names of all groups are checked before the first one is stored.
//! - A duplicate answers the id and the offset of the message that was first.
//! - Packed messages are stored as they came, all of a group, or as entries.
//!
//! Must not: look at payloads.

pub(crate) mod check;
pub(crate) mod combined;
pub(super) mod delayed;
mod id_times;
mod probe;
pub(crate) mod routing;
pub(crate) mod spare;

use smallvec::SmallVec;
use smol_str::SmolStr;

use self::probe::Unseen;
use self::routing::{Chosen, Routes};
use super::backpressure::admit_pushes;
use super::growth::admit_growth;
use super::metering::count_push;
use super::quotas::admit_quotas;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{BrokerError, PackedMessages, PushGroup, PushVerdict};
use crate::broker::reclaim::retention::Retention;
use crate::broker::rules::auto_partitions::Siblings;
use crate::broker::rules::create::partition_on_use;
use crate::broker::staging::Staging;
use crate::broker::staging::backlog::{Reservation, Size};
use crate::broker::staging::memory::Promise;
use crate::broker::staging::policies::admission::QuotaHold;
use crate::broker::state::State;
use crate::broker::state::journal::{DELTA_BYTES, Fit};
use crate::format::attribute::Owner;
use crate::format::attribute::partitions::Predecessors;
use crate::format::run::{Packing, RUN_HEADER_BYTES};
use crate::index::Lookup;
use crate::sorted::SortedSet;
use crate::types::{DEFAULT_PARTITION, IdHash, MessageId, Offset, PartitionId, name_bytes};

/// Partitions that a push appends to before it lets other requests run.
const PARTITIONS_PER_STEP: usize = 1024;

/// A push being carried out.
#[derive(Debug)]
pub struct PushWork {
    pub(in crate::broker) groups: Vec<PushGroup>,
    /// `None` stores the groups in the partitions that they name.
    pub(super) routes: Option<Routes>,
    pub(super) is_quick: bool,
    /// Gets the partitions that `autoPartitions` chose.
    chosen: Option<Chosen>,
    checked: bool,
    reservation: Option<Reservation>,
    memory: Option<Promise>,
    quotas: Vec<QuotaHold>,
    /// Of the groups that are done.
    verdicts: Vec<Vec<PushVerdict>>,
}

impl PushWork {
    /// Work for these groups.
    #[must_use]
    pub fn new(groups: Vec<PushGroup>) -> PushWork {
        PushWork {
            verdicts: Vec::with_capacity(groups.len()),
            groups,
            routes: Some(Routes::default()),
            is_quick: false,
            chosen: None,
            checked: false,
            reservation: None,
            memory: None,
            quotas: Vec::new(),
        }
    }

    /// Like `new`, for a caller that has no other request in the queue, so that this one may overtake.
    pub(in crate::broker) fn independent(groups: Vec<PushGroup>, chosen: Option<Chosen>) -> PushWork {
        let is_quick = matches!(groups.as_slice(), [group] if group.items.len() == 1);
        PushWork { is_quick, chosen, ..PushWork::new(groups) }
    }
}

/// A group, deduplicated. Offsets hold for the state it was made from.
#[derive(Debug, Default)]
pub(in crate::broker) struct PushPlan {
    /// One per item; new messages are those that are no duplicates.
    pub(super) verdicts: Vec<PushVerdict>,
    /// The partition, if it exists.
    partition: Option<PartitionId>,
    /// If it does not, the removed partitions from which it inherits transaction ids.
    predecessors: Option<Box<Predecessors>>,
    /// Offset of the first new message.
    base: Offset,
    /// New messages.
    fresh: usize,
    /// Bytes of their entries.
    bytes: u64,
    /// First duplicate of a message that was stored before, as an index of the items.
    pub(super) stored: Option<usize>,
    /// The duplicates whose original is in another automatic partition: their indexes, and its name.
    elsewhere: Vec<(usize, SmolStr)>,
    /// What has to be looked up before the verdicts hold.
    pub(super) asked: Vec<Lookup>,
}

impl PushPlan {
    /// Whether nothing is to be stored.
    pub(super) fn idle(&self) -> bool {
        self.fresh == 0
    }

    pub(super) fn creates_partition(&self) -> bool {
        self.partition.is_none()
    }

    /// The size of its new messages.
    pub(in crate::broker) fn size(&self) -> Size {
        Size { messages: self.fresh as u64, bytes: self.bytes }
    }

    /// Verdict of one item.
    pub(in crate::broker) fn verdict(&self, item: usize) -> Option<PushVerdict> {
        self.verdicts.get(item).copied()
    }

    /// Bytes of runs and of records that staging it takes.
    pub(super) fn cost(&self, group: &PushGroup) -> (u64, u64) {
        let bytes = self.packed(group).map_or(self.bytes, PackedMessages::bytes);
        let (run_bytes, record_bytes) = cost(group, bytes);
        let inherited = self.predecessors.as_ref().map_or(0, |_| DELTA_BYTES);
        if self.idle() { (0, 0) } else { (run_bytes, record_bytes + inherited) }
    }

    /// The group's messages as their client packed them: only where all of them are stored.
    fn packed<'g>(&self, group: &'g PushGroup) -> Option<&'g PackedMessages> {
        group.packed.as_ref().filter(|_| self.fresh == group.items.len())
    }
}

/// Bytes of runs and of records for a group, its queue and partition included.
fn cost(group: &PushGroup, entries: u64) -> (u64, u64) {
    let names = 3 * group.queue.len() + group.partition.len(); // namespace and task are parts of the queue's name
    (RUN_HEADER_BYTES as u64 + entries, 2 * DELTA_BYTES + names as u64)
}

pub(in crate::broker) fn push(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    work: &mut PushWork,
) -> Result<Vec<Vec<PushVerdict>>, Interrupt> {
    let unstored = work.groups.iter().skip(work.verdicts.len());
    let unstored = unstored.take(if work.checked { PARTITIONS_PER_STEP } else { usize::MAX });
    cx.admit_owned(|parts| unstored.for_each(|group| parts.messages(group)))?;
    if let Some(routes) = work.routes.as_mut().filter(|_| !work.checked) {
        routes.apply(cx, &mut work.groups);
    }
    cx.encrypt_overtaken(work.groups.iter_mut().skip(work.verdicts.len()).take(PARTITIONS_PER_STEP))?;
    need_partitions(
        cx,
        work.groups.iter().skip(work.verdicts.len()).take(if work.checked {
            PARTITIONS_PER_STEP
        } else {
            usize::MAX
        }),
    )?;
    if !work.checked {
        let growth;
        (work.quotas, work.reservation, growth) = admit(cx, keeper, retention, &work.groups)?;
        work.memory = (work.groups.len() > PARTITIONS_PER_STEP).then(|| cx.promise_memory(growth));
        work.checked = true;
    }
    let step_end = work.verdicts.len() + PARTITIONS_PER_STEP;
    let (mut probes, mut outcome) = (Vec::new().into_iter(), Ok(()));
    while let Some(rest @ [group, later @ ..]) = work.groups.get(work.verdicts.len()..) {
        if work.verdicts.len() == step_end {
            return Err(Wait::Yield.into());
        }
        if probes.len() == 0 {
            probes = probe::probe(cx, rest).into_iter();
        }
        let unseen = probes.next().flatten().and_then(|unseen| plan_unseen(cx.state, group, unseen));
        let mut plan = unseen.unwrap_or_else(|| plan_push(cx, group));
        if !plan.asked.is_empty() {
            // One wait serves the following partitions too.
            for (group, _) in later.iter().zip(probes).filter(|(_, unseen)| unseen.is_none()) {
                plan.asked.append(&mut plan_push(cx, group).asked);
            }
            return Err(Wait::Index(plan.asked).into());
        }
        let elsewhere = std::mem::take(&mut plan.elsewhere);
        match store(cx, group, plan) {
            Ok(verdicts) => {
                if let Some(routes) = work.routes.as_mut().filter(|_| !elsewhere.is_empty()) {
                    routes.note_elsewhere(work.verdicts.len(), elsewhere);
                }
                work.verdicts.push(verdicts);
            }
            Err(Interrupt::Failed(error)) => {
                outcome = Err(error.into());
                break;
            }
            Err(blocked) => return Err(blocked),
        }
    }
    count_push(cx, &work.groups, &work.verdicts); // what was stored stays after an error
    (work.reservation, work.memory) = (None, None);
    work.quotas.clear();
    if let Some((routes, chosen)) = work.routes.as_ref().zip(work.chosen.take()) {
        routes.report(&work.groups, &chosen);
    }
    outcome.map(|()| work.routes.take().unwrap_or_default().restore(std::mem::take(&mut work.verdicts)))
}

/// Suspends the task until the partitions of these pushes, and their siblings, are in memory or known to be new.
#[inline]
pub(in crate::broker) fn need_partitions<'a>(
    cx: &Staging<'_>,
    pushes: impl IntoIterator<Item = &'a PushGroup>,
) -> Result<(), Wait> {
    let mut others = SortedSet::new();
    // Without partition tables, the iterator does not run.
    let own = cx.state.need_named(pushes.into_iter().map(|push| {
        if push.partition.starts_with(DEFAULT_PARTITION)
            && let Some(queue) = cx.state.queue_named(&push.queue)
            && let Some(siblings) = Siblings::of(cx, queue, &push.partition)
        {
            let sent = push.messages().filter(|(item, _)| !item.minted && item.repeat_of.is_none());
            others.extend(sent.flat_map(|(_, entry)| siblings.names(entry)).map(|name| (&*push.queue, name)));
        }
        (&*push.queue, &*push.partition)
    }));
    if others.is_empty() {
        return own;
    }
    Wait::both(own, cx.state.need_named(others.iter().map(|(queue, name)| (*queue, name.as_str()))))
}

/// Checks a whole request against all limits. Returns its share of the quotas and backlogs, and the memory that it adds.
fn admit(
    cx: &mut Staging<'_>,
    keeper: &mut EvidenceKeeper,
    retention: &mut Retention,
    groups: &[PushGroup],
) -> Result<(Vec<QuotaHold>, Option<Reservation>, u64), Interrupt> {
    if let Some(error) = refuse_push(cx, groups) {
        return Err(error.into());
    }
    if let Some(free_bytes) = no_space_for(cx, groups) {
        return Err(cx.storage_full(free_bytes).into());
    }
    let quotas = admit_quotas(cx, groups, [])?;
    Ok((quotas, admit_pushes(cx, keeper, retention, groups, [])?, admit_growth(cx, groups)?))
}

/// Stages a plan that needs no lookup, if it fits the open commit.
#[inline]
fn store(cx: &mut Staging<'_>, group: &PushGroup, plan: PushPlan) -> Result<Vec<PushVerdict>, Interrupt> {
    let (bytes, delta_bytes) = plan.cost(group);
    let overtaken = delayed::overtaken(cx, group, &plan.verdicts);
    let delta_bytes = delta_bytes + delayed::removal_bytes(&overtaken);
    match if plan.idle() { Fit::Now } else { cx.journal.fits(bytes, delta_bytes) } {
        Fit::Now => {
            let verdicts = stage_push(cx, group, plan);
            delayed::remove(cx, &group.queue, overtaken);
            Ok(verdicts)
        }
        Fit::Later => Err(Wait::Room.into()),
        Fit::Full { free_bytes, .. } => Err(cx.storage_full(free_bytes).into()),
        Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes, limit }.into()),
    }
}

/// Bytes free, if there is no space for all the groups together: then none is stored, so that the answer is true of
/// the whole request. Room that is lost while the push waits between two groups can still split it.
fn no_space_for(cx: &Staging<'_>, groups: &[PushGroup]) -> Option<u64> {
    let full = |run_bytes: u64| {
        let asked = match cx.journal.fits(run_bytes, 0) {
            Fit::TooLarge { limit } => cx.journal.fits(limit, 0),
            other => other,
        };
        match asked {
            Fit::Full { free_bytes, .. } => Some(free_bytes),
            _ => None,
        }
    };
    let at_most: u64 = groups.iter().map(|group| cost(group, group.entries.len() as u64).0).sum();
    full(at_most)?;
    // Duplicates need no space: look closer only when it is short.
    let run_bytes: u64 = groups.iter().map(|group| plan_push(cx, group).cost(group).0).sum();
    if run_bytes == 0 { None } else { full(run_bytes) }
}

/// What speaks against a push whatever the state of its partitions.
fn refuse_push(cx: &Staging<'_>, groups: &[PushGroup]) -> Option<BrokerError> {
    refuse_names(cx, groups).or_else(|| {
        groups.iter().find_map(|group| {
            let (bytes, delta_bytes) = cost(group, group.entries.len() as u64);
            match cx.journal.fits(bytes, delta_bytes) {
                Fit::TooLarge { limit } => Some(BrokerError::GroupTooLarge { bytes, limit }),
                _ => None,
            }
        })
    })
}

/// The error for the first group whose names are too long.
pub(super) fn refuse_names(cx: &Staging<'_>, groups: &[PushGroup]) -> Option<BrokerError> {
    let limit = cx.settings.name_bytes;
    groups.iter().find_map(|group| {
        let bytes = name_bytes(&group.queue, &group.partition, "");
        (bytes > limit).then_some(BrokerError::NameTooLong { bytes, limit })
    })
}

/// The plan that stores a whole group, unless the probe is out of date or the group repeats an id.
fn plan_unseen(state: &State, group: &PushGroup, Unseen { partition, next }: Unseen) -> Option<PushPlan> {
    let has_repeats = group.items.iter().any(|item| item.repeat_of.is_some());
    state.loaded(partition).filter(|known| known.next == next && !has_repeats)?;
    let verdicts = group.items.iter().zip(next.0..).map(|(item, offset)| PushVerdict {
        id: item.id,
        offset: Offset(offset),
        duplicate: false,
        contracted: None,
    });
    Some(PushPlan {
        verdicts: verdicts.collect(),
        partition: Some(partition),
        predecessors: None,
        base: next,
        fresh: group.items.len(),
        bytes: group.items.last().map_or(0, |item| u64::from(item.end)),
        stored: None,
        elsewhere: Vec::new(),
        asked: Vec::new(),
    })
}

/// Tells new messages from duplicates.
pub(super) fn plan_push(cx: &Staging<'_>, group: &PushGroup) -> PushPlan {
    let queue = cx.state.queue_named(&group.queue);
    let partition = queue
        .and_then(|queue| cx.state.loaded_named(queue, &group.partition))
        .and_then(|id| cx.state.loaded(id));
    let window = queue.map_or(0, |queue| u64::from(queue.options.dedup_window_seconds));
    let since = cx.now.minus_seconds(window);
    let first = || queue.map_or(Offset(0), |queue| cx.state.first_offset(queue.id, &group.partition));
    let base = partition.map_or_else(first, |partition| partition.next);
    let ledger = &cx.state.ledger;
    let is_contracted = || {
        !ledger.contracts.is_empty()
            && queue.is_some_and(|queue| queue.groups.values().any(|group| ledger.contract(*group).is_some()))
    };
    // Only duplicates need this walk over the consumer groups.
    let is_contracted = std::cell::LazyCell::new(is_contracted);
    let siblings = queue.and_then(|queue| Siblings::of(cx, queue, &group.partition));
    let mut plan = PushPlan {
        verdicts: Vec::with_capacity(group.items.len()),
        partition: partition.map(|partition| partition.id),
        base,
        ..PushPlan::default()
    };
    let predecessors =
        queue.map(|queue| cx.predecessors(queue, &group.partition, plan.partition, &mut plan.asked));
    let predecessors = predecessors.filter(|removed| !removed.0.is_empty());
    let hashes = group.items.iter().map(|item| item.hash);
    let is_looked_for = window > 0 && group.items.iter().any(|item| !item.minted);
    let known = match partition.filter(|_| is_looked_for) {
        Some(partition) => cx.state.index.may_know(
            partition.id,
            hashes,
            id_times::earliest(cx.state, id_times::searched(group), since),
        ),
        None => Vec::new(),
    };
    for (index, (item, entry)) in group.messages().enumerate() {
        let first =
            item.repeat_of.and_then(|first| plan.verdicts.get(usize::try_from(first).unwrap_or(usize::MAX)));
        let current = plan.partition.filter(|_| known.get(index) == Some(&true));
        let original = match first {
            Some(first) => Some((first.contracted.or(plan.partition), first.id, first.offset)),
            None if !item.minted && (current.is_some() || predecessors.is_some() || siblings.is_some()) => {
                let since = id_times::earliest(cx.state, [entry], since);
                let removed = predecessors.iter().flat_map(|removed| removed.since(since));
                let hit =
                    cx.find_in_any(current.into_iter().chain(removed), item.hash, since, &mut plan.asked);
                let hit = hit.map(|hit| (plan.partition, hit)).or_else(|| {
                    let ((holder, hit), name) =
                        siblings?.find(cx, (entry, item.hash), since, &mut plan.asked)?;
                    plan.elsewhere.push((index, name));
                    Some((Some(holder), hit))
                });
                if hit.is_some() && plan.stored.is_none() {
                    plan.stored = Some(index);
                }
                hit.map(|(holder, hit)| (holder, hit.id, hit.offset))
            }
            None => None,
        };
        plan.verdicts.push(match original {
            Some((holder, id, offset)) => {
                PushVerdict { id, offset, duplicate: true, contracted: holder.filter(|_| *is_contracted) }
            }
            None => {
                let offset = Offset(base.0 + plan.fresh as u64);
                plan.fresh += 1;
                plan.bytes += entry.len() as u64;
                PushVerdict { id: item.id, offset, duplicate: false, contracted: None }
            }
        });
    }
    plan.predecessors = predecessors.filter(|_| partition.is_none()).map(Box::new);
    plan
}

/// Stages the new messages of a plan and answers the verdicts.
pub(super) fn stage_push(cx: &mut Staging<'_>, group: &PushGroup, plan: PushPlan) -> Vec<PushVerdict> {
    let packed = plan.packed(group);
    let verdicts = plan.verdicts;
    if plan.fresh == 0 {
        return verdicts;
    }
    let mut entries: SmallVec<[&[u8]; 4]> = SmallVec::with_capacity(plan.fresh);
    let mut ids: SmallVec<[(IdHash, MessageId); 4]> = SmallVec::with_capacity(plan.fresh);
    for ((item, entry), verdict) in group.messages().zip(&verdicts) {
        if !verdict.duplicate {
            entries.push(entry);
            ids.push((item.hash, item.id));
        }
    }
    let partition = plan.partition.unwrap_or_else(|| partition_on_use(cx, &group.queue, &group.partition));
    if let Some(predecessors) = plan.predecessors {
        cx.set_attribute(Owner::Partition(partition), *predecessors);
    }
    id_times::record(cx, &entries);
    let base = match packed {
        Some(packed) => cx.stage_run(partition, packed.packing(), &packed.parts(), &ids),
        None => cx.stage_run(partition, Packing::NONE, &entries, &ids),
    };
    debug_assert_eq!(base, plan.base, "a plan is staged in the step that made it, once per partition");
    verdicts
}
