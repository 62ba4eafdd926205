//! Keeps the usage of each team current as records are staged.
//!
//! Stored bytes are measured once, then raised by each run and lowered by retention. If the size of removed data is not
//! in memory, the count stays too high until the queue is measured again.

use super::{ActivePolicy, Member, Policies};
use crate::broker::state::State;
use crate::broker::state::rows::namespace_of;
use crate::format::attribute::policy_definition::{PolicyDefinition, Quota};
use crate::format::delta::Delta;
use crate::format::row::Space;
use crate::format::timer;
use crate::sorted::SortedMap;
use crate::types::{LogTime, Offset, PartitionId, QueueId};

const ROWS_PER_STEP: usize = 4096;

/// Compaction changes sizes without a record, so a measurement of this age counts as stale.
const MEASUREMENT_LIFE_SECONDS: u64 = 600;

/// The quota that a row counts against, and the name that decides its teams.
pub(super) fn owner_of(space: Space, key: &[u8]) -> Option<(Quota, &str)> {
    let (quota, name) = match space {
        Space::KeyValue => (Quota::KvBytes, namespace_of(key)),
        Space::Timers => (Quota::TimerBytes, timer::queue_of(key)),
        Space::Streams => return None,
    };
    Some((quota, str::from_utf8(name).ok()?))
}

/// The first count of a team's rows in a table.
pub(super) struct RowScan {
    space: Space,
    /// What all of the team's keys start with.
    prefix: Vec<u8>,
    /// Rows up to this key are counted.
    last: Vec<u8>,
}

impl RowScan {
    pub(super) fn for_policy(policy: &PolicyDefinition) -> Vec<RowScan> {
        let first = policy.patterns.iter().take(1).flat_map(|pattern| pattern.bytes().enumerate());
        let shared = first.take_while(|(at, byte)| {
            *byte != b'*' && policy.patterns.iter().all(|other| other.as_bytes().get(*at) == Some(byte))
        });
        let prefix: Vec<u8> = shared.map(|(_, byte)| byte).collect();
        [(Quota::KvBytes, Space::KeyValue), (Quota::TimerBytes, Space::Timers)]
            .into_iter()
            .filter(|(quota, _)| policy.quotas[*quota].is_some())
            .map(|(_, space)| RowScan { space, prefix: prefix.clone(), last: Vec::new() })
            .collect()
    }
}

impl ActivePolicy {
    pub(super) fn scan_rows(&mut self, state: &State) {
        self.scans.retain_mut(|scan| {
            for (index, row) in state.rows(scan.space).scan(&scan.prefix, Some(&scan.last)).enumerate() {
                if let Some((quota, name)) = owner_of(scan.space, row.key())
                    && self.rule.scope.contains(name)
                {
                    self.used[quota] += row.memory_bytes();
                }
                if index == ROWS_PER_STEP {
                    scan.last = row.key().to_vec();
                    return true;
                }
            }
            false
        });
    }
}

/// What happened to the queue that is being measured.
pub(super) struct Measurement {
    queue: QueueId,
    appended: u64,
    has_changed: bool,
}

/// What must be known of a record's queue before the record is applied.
pub(in crate::broker::staging) struct Before {
    queue: QueueId,
    head_bytes: Option<u64>,
}

/// The size of a partition's spans up to the one that holds `offset`, if it is known.
fn head_bytes(state: &State, partition: PartitionId, offset: Offset) -> Option<u64> {
    let spans = state.loaded(partition)?.spans.iter();
    spans.take_while(|span| span.base <= offset).map(|span| span.stored_bytes()).sum()
}

impl Policies {
    fn update(&mut self, queue: QueueId, change: impl FnOnce(&mut Member)) {
        let Some(member) = self.members.get_mut(&queue) else { return };
        let mut count = |member: &Member, operation: fn(u64, u64) -> u64| {
            for id in &member.policies {
                self.policies.entry(*id).and_modify(|team| team.count(member, operation));
            }
        };
        count(member, u64::saturating_sub);
        change(member);
        count(member, u64::saturating_add);
    }

    /// `freed` is `None` for an unknown amount.
    fn resize(&mut self, queue: QueueId, added: u64, freed: Option<u64>) {
        self.update(queue, |member| {
            member.bytes = (member.bytes + added).saturating_sub(freed.unwrap_or(0));
            member.is_stale |= freed.is_none();
        });
        if let Some(running) = self.measurement.as_mut().filter(|running| running.queue == queue) {
            (running.appended, running.has_changed) = (running.appended + added, true);
        }
    }

    #[inline]
    pub(in crate::broker::staging) fn count_run(&mut self, queue: QueueId, bytes: u64) {
        if !self.is_empty() {
            self.resize(queue, bytes, Some(0));
        }
    }

    /// `None` if the record changes no usage.
    #[inline]
    pub(in crate::broker::staging) fn before(&self, state: &State, delta: &Delta<'_>) -> Option<Before> {
        if self.is_empty() {
            return None;
        }
        let queue_of = |id: &PartitionId| state.loaded(*id).map(|partition| partition.queue);
        let queue = match delta {
            Delta::PartitionStart { partition, start } => {
                return Some(Before {
                    queue: queue_of(partition)?,
                    head_bytes: head_bytes(state, *partition, *start),
                });
            }
            Delta::Queue(def) if !state.queues.contains_key(&def.queue) => def.queue,
            Delta::QueueDeleted(queue) => *queue,
            Delta::Partition(def) => def.queue,
            Delta::PartitionDeleted(partition) => queue_of(partition)?,
            Delta::GroupDeleted(group) => state.groups.get(group)?.queue,
            Delta::DeadLetterRemoved(id) => {
                let letter = state.letter_with_id(*id)?;
                state.group_of_letters(letter.group)?.queue
            }
            _ => return None,
        };
        Some(Before { queue, head_bytes: None })
    }

    pub(in crate::broker::staging) fn after(
        &mut self,
        state: &State,
        now: LogTime,
        delta: &Delta<'_>,
        before: &Before,
    ) {
        let Some(queue) = state.queues.get(&before.queue) else {
            self.update(before.queue, |member| member.policies.clear());
            self.members.remove(&before.queue);
            return;
        };
        match delta {
            Delta::Queue(_) => {
                self.matching(&queue.name).into_iter().for_each(|id| self.join(id, queue, Some(now)))
            }
            Delta::Partition(_) | Delta::PartitionDeleted(_) => {
                self.update(queue.id, |member| member.partitions = queue.partitions.len() as u64);
            }
            Delta::PartitionStart { partition, start } => {
                let sizes = before.head_bytes.zip(head_bytes(state, *partition, *start));
                self.resize(queue.id, 0, sizes.and_then(|(old, new)| old.checked_sub(new)));
            }
            _ => self.resize(queue.id, 0, None),
        }
    }

    /// Call before a row is replaced by one that takes `bytes`, or is removed.
    pub(in crate::broker::staging) fn count_row(
        &mut self,
        state: &State,
        space: Space,
        key: &[u8],
        bytes: u64,
    ) {
        if self.is_empty() {
            return;
        }
        let Some((quota, name)) = owner_of(space, key) else { return };
        for team in self.policies.values_mut() {
            let is_ahead = team.scans.iter().any(|scan| scan.space == space && *key > *scan.last);
            if team.limit(quota).is_some() && !is_ahead && team.rule.scope.contains(name) {
                let old = state.rows(space).get(key).map_or(0, |row| row.memory_bytes());
                team.used[quota] = (team.used[quota] + bytes).saturating_sub(old);
            }
        }
    }

    /// Counts some rows of a new team. Returns whether there were any to count.
    pub(in crate::broker) fn scan_rows(&mut self, state: &State) -> bool {
        self.policies
            .values_mut()
            .find(|team| !team.scans.is_empty())
            .map(|team| team.scan_rows(state))
            .is_some()
    }

    /// Asks for current numbers of every team.
    pub(in crate::broker) fn watch(&self) {
        self.policies.values().for_each(|team| team.is_watched.set(true));
    }

    /// Schedules the measurement of queues whose count may be too high, if that matters.
    pub(in crate::broker) fn schedule_stale(&mut self, now: LogTime) {
        let wanting = self.policies.iter().filter_map(|(id, team)| {
            let is_watched = team.is_watched.take();
            (team.used[Quota::StoredBytes] > team.limit(Quota::StoredBytes)? / 4 * 3 || is_watched)
                .then_some((id, is_watched))
        });
        let wanting: SortedMap<_, _> = wanting.collect();
        if wanting.is_empty() {
            return;
        }
        for (queue, member) in self.members.iter().filter(|(_, member)| member.rests_until <= now) {
            let is_old = member.measured.is_none_or(|time| time.plus_seconds(MEASUREMENT_LIFE_SECONDS) < now);
            let mut policies = member.policies.iter().filter_map(|id| wanting.get(id));
            if policies.any(|is_watched| member.is_stale || (is_old && *is_watched)) {
                self.to_measure.insert(*queue);
            }
        }
    }

    pub(in crate::broker) fn needs_measurement(&self) -> bool {
        !self.to_measure.is_empty()
    }

    /// The next queue to measure.
    pub(in crate::broker) fn begin_measurement(&mut self) -> Option<QueueId> {
        let queue = self.to_measure.pop_first()?;
        self.measurement = Some(Measurement { queue, appended: 0, has_changed: false });
        Some(queue)
    }

    pub(in crate::broker) fn finish_measurement(&mut self, bytes: u64, now: LogTime, rest_us: u64) {
        let Some(Measurement { queue, appended, has_changed }) = self.measurement.take() else { return };
        self.update(queue, |member| {
            // The survey saw an unknown part of what was appended while it ran.
            member.bytes = match member.measured {
                Some(_) if has_changed => member.bytes.min(bytes + appended),
                _ => bytes + appended,
            };
            (member.measured, member.is_stale) = (Some(now), has_changed);
            member.rests_until = now.plus_us(rest_us);
        });
    }
}
