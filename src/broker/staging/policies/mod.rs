//! Which policies apply to each queue, and what each team uses (ADR 73).
//!
//! All of it is derived from the state. The usage of each team is kept current as records are staged, and `admission`
//! checks requests against it. Without a policy, each hook costs one comparison.
//!
//! Stored bytes are measured once, then raised by each run and lowered by retention. If the size of removed data is not
//! in memory, the count stays too high until the queue is measured again.

pub(crate) mod admission;

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use comb_storage::format::attribute::{ByQuota, Field, Forced, OwnOptions, Owner, PolicyDefinition, Quota};
use comb_storage::format::delta::Delta;
use comb_storage::format::row::Space;
use comb_storage::format::timer;
use comb_storage::meters::PolicyReport;
use comb_storage::types::{BacklogLimit, LogTime, Offset, PartitionId, QueueId, QueueOptions};
use smallvec::SmallVec;

use super::Staging;
use crate::auth::QueueScope;
use crate::state::rows::namespace_of;
use crate::state::{Queue, State};

/// How long pushes wait for the first measurement of their team's stored bytes.
const MEASUREMENT_WAIT_SECONDS: u64 = 2;

const ROWS_PER_STEP: usize = 4096;

/// Compaction changes sizes without a record, so a measurement of this age counts as stale.
const MEASUREMENT_LIFE_SECONDS: u64 = 600;

pub(crate) type PolicyId = u64;
pub(crate) type PolicyIds = SmallVec<[PolicyId; 2]>;

/// A policy, ready for matching.
#[derive(Clone)]
pub(crate) struct Rule {
    pub(crate) policy: Arc<PolicyDefinition>,
    pub(crate) scope: QueueScope,
    /// Includes the implied options.
    forced: Forced,
}

impl Rule {
    pub(crate) fn new(policy: PolicyDefinition) -> Rule {
        let scope = QueueScope::new(&policy.patterns.iter().map(String::as_str).collect::<Vec<_>>());
        Rule { scope, forced: policy.forced.with_implied(), policy: Arc::new(policy) }
    }
}

/// The forced options of one queue, each with the rule that decides it.
pub(crate) struct Forcing<'a>(BTreeMap<&'static str, (&'static Field, &'a Rule)>);

impl<'a> Forcing<'a> {
    pub(crate) fn new(rules: impl Iterator<Item = &'a Rule>, queue: &str) -> Forcing<'a> {
        let mut rules: Vec<_> = rules.filter(|rule| rule.scope.contains(queue)).collect();
        rules.sort_by_key(|rule| (Reverse(rule.policy.priority), &rule.policy.name));
        let mut fields = BTreeMap::new();
        for rule in rules {
            for field in rule.forced.fields() {
                fields.entry(field.name).or_insert((field, rule));
            }
        }
        Forcing(fields)
    }

    /// Each forced option, and the name of its policy.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&'static Field, &str)> {
        self.0.values().map(|(field, rule)| (*field, rule.policy.name.as_str()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, option: &str) -> bool {
        self.0.contains_key(option)
    }

    pub(crate) fn over(&self, mut options: QueueOptions) -> QueueOptions {
        let enables =
            self.0.get("retentionEnabled").is_some_and(|(_, rule)| rule.forced.values.retention_enabled);
        if enables && !options.retention_enabled {
            // Age limits that were switched off must not start to delete messages.
            (options.retention_seconds, options.completed_retention_seconds) = (0, 0);
        }
        self.0.values().for_each(|(field, rule)| (field.copy)(&rule.forced.values, &mut options));
        options
    }
}

struct ActivePolicy {
    rule: Rule,
    /// Contracts are counted on demand.
    used: ByQuota<u64>,
    /// Admitted for pushes that are not finished.
    reserved: Arc<ByQuota<AtomicU64>>,
    /// The tables whose rows are still being counted.
    scans: Vec<RowScan>,
    /// Its queues whose stored bytes were never measured.
    unmeasured: u64,
    waits_until: LogTime,
    /// A rejection or a reader asks for current numbers.
    is_watched: Cell<bool>,
    rejections: Cell<u64>,
    last_rejection: ByQuota<Cell<Option<LogTime>>>,
}

impl ActivePolicy {
    fn limit(&self, quota: Quota) -> Option<u64> {
        self.rule.policy.quotas[quota]
    }

    fn is_measuring(&self) -> bool {
        !self.scans.is_empty() || (self.unmeasured > 0 && self.limit(Quota::StoredBytes).is_some())
    }

    /// Adds or subtracts the usage of a queue.
    fn count(&mut self, member: &Member, operation: fn(u64, u64) -> u64) {
        let usage =
            [(Quota::StoredBytes, member.bytes), (Quota::Partitions, member.partitions), (Quota::Queues, 1)];
        for (quota, amount) in usage {
            self.used[quota] = operation(self.used[quota], amount);
        }
        self.unmeasured = operation(self.unmeasured, member.measured.is_none().into());
    }

    fn scan_rows(&mut self, state: &State) {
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

/// A queue that some policy matches.
struct Member {
    policies: PolicyIds,
    partitions: u64,
    /// Once measured, at least its stored bytes.
    bytes: u64,
    measured: Option<LogTime>,
    /// An unknown amount was freed since then.
    is_stale: bool,
    /// It is not measured again before this time.
    rests_until: LogTime,
}

#[derive(Default)]
pub(crate) struct Policies {
    policies: BTreeMap<PolicyId, ActivePolicy>,
    members: BTreeMap<QueueId, Member>,
    /// Queues whose stored options may differ from the forced ones.
    pub(crate) unenforced: BTreeSet<QueueId>,
    to_measure: BTreeSet<QueueId>,
    measurement: Option<Measurement>,
}

impl Policies {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    pub(crate) fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.policies.values().map(|team| &team.rule)
    }

    pub(crate) fn forcing(&self, queue: &str) -> Forcing<'_> {
        Forcing::new(self.rules(), queue)
    }

    pub(crate) fn of_queue(&self, queue: QueueId) -> &[PolicyId] {
        self.members.get(&queue).map_or(&[], |member| &member.policies)
    }

    /// The teams of a queue that need not exist.
    pub(crate) fn matching(&self, name: &str) -> PolicyIds {
        self.policies.iter().filter(|(_, team)| team.rule.scope.contains(name)).map(|(id, _)| *id).collect()
    }

    /// `measured` is given for a queue that was just created.
    fn join(&mut self, id: PolicyId, queue: &Queue, measured: Option<LogTime>) {
        let Some(team) = self.policies.get_mut(&id) else { return };
        let member = self.members.entry(queue.id).or_insert(Member {
            policies: PolicyIds::new(),
            partitions: queue.partitions.len() as u64,
            bytes: 0,
            measured,
            is_stale: false,
            rests_until: LogTime(0),
        });
        member.policies.push(id);
        team.count(member, u64::saturating_add);
        if member.measured.is_none() && team.limit(Quota::StoredBytes).is_some() {
            self.to_measure.insert(queue.id);
        }
    }

    fn add(&mut self, state: &State, now: LogTime, rule: Rule) {
        let id = self.policies.last_key_value().map_or(0, |(last, _)| last + 1);
        let scope = rule.scope.clone();
        let team = ActivePolicy {
            scans: RowScan::for_policy(&rule.policy),
            rule,
            used: ByQuota::default(),
            reserved: Arc::default(),
            unmeasured: 0,
            waits_until: now.plus_seconds(MEASUREMENT_WAIT_SECONDS),
            is_watched: Cell::new(false),
            rejections: Cell::new(0),
            last_rejection: ByQuota::default(),
        };
        self.policies.entry(id).or_insert(team).scan_rows(state);
        for queue in state.queues().values().filter(|queue| scope.contains(&queue.name)) {
            self.join(id, queue, None);
            self.unenforced.insert(queue.id);
        }
    }

    fn remove(&mut self, id: PolicyId) {
        self.policies.remove(&id);
        self.members.retain(|queue, member| {
            if member.policies.contains(&id) {
                member.policies.retain(|team| *team != id);
                // A policy of lower priority may decide an option now.
                self.unenforced.insert(*queue);
            }
            !member.policies.is_empty()
        });
    }

    fn contracts(&self, state: &State) -> BTreeMap<PolicyId, u64> {
        let mut counts = BTreeMap::new();
        let groups = state.ledger().contracts.keys().filter_map(|group| state.groups().get(group));
        groups
            .flat_map(|group| self.of_queue(group.queue))
            .for_each(|id| *counts.entry(*id).or_default() += 1);
        counts
    }

    /// The usage of every team, by name.
    pub(crate) fn reports(&self, state: &State, now: LogTime) -> Vec<PolicyReport> {
        let contracts = self.contracts(state);
        let report = |(id, team): (&PolicyId, &ActivePolicy)| {
            let (mut used, mut is_rejecting) = (team.used, ByQuota::default());
            used[Quota::Contracts] = contracts.get(id).copied().unwrap_or(0);
            for quota in Quota::ALL {
                is_rejecting[quota] =
                    team.last_rejection[quota].get().is_some_and(|time| now < time.plus_seconds(60));
            }
            let (policy, rejections) = (Arc::clone(&team.rule.policy), team.rejections.get());
            PolicyReport { policy, used, is_rejecting, rejections, is_measuring: team.is_measuring() }
        };
        let mut reports: Vec<_> = self.policies.iter().map(report).collect();
        reports.sort_by(|one, other| one.policy.name.cmp(&other.policy.name));
        reports
    }

    /// Whether a new team's first measurement is still worth waiting for.
    pub(crate) fn is_starting(&self, now: LogTime) -> bool {
        self.policies.values().any(|team| team.is_measuring() && now < team.waits_until)
    }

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
    pub(in crate::staging) fn count_run(&mut self, queue: QueueId, bytes: u64) {
        if !self.is_empty() {
            self.resize(queue, bytes, Some(0));
        }
    }

    /// `None` if the record changes no usage.
    #[inline]
    pub(in crate::staging) fn before(&self, state: &State, delta: &Delta<'_>) -> Option<Before> {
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
            Delta::Queue(def) if !state.queues().contains_key(&def.queue) => def.queue,
            Delta::QueueDeleted(queue) => *queue,
            Delta::Partition(def) => def.queue,
            Delta::PartitionDeleted(partition) => queue_of(partition)?,
            Delta::GroupDeleted(group) => state.groups().get(group)?.queue,
            Delta::DeadLetterRemoved(id) => {
                let letter = state.letter_with_id(*id)?;
                state.group_of_letters(letter.group)?.queue
            }
            _ => return None,
        };
        Some(Before { queue, head_bytes: None })
    }

    pub(in crate::staging) fn after(
        &mut self,
        state: &State,
        now: LogTime,
        delta: &Delta<'_>,
        before: &Before,
    ) {
        let Some(queue) = state.queues().get(&before.queue) else {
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
    pub(in crate::staging) fn count_row(&mut self, state: &State, space: Space, key: &[u8], bytes: u64) {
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
    pub(crate) fn scan_rows(&mut self, state: &State) -> bool {
        self.policies
            .values_mut()
            .find(|team| !team.scans.is_empty())
            .map(|team| team.scan_rows(state))
            .is_some()
    }

    /// Asks for current numbers of every team.
    pub(crate) fn watch(&self) {
        self.policies.values().for_each(|team| team.is_watched.set(true));
    }

    /// Schedules the measurement of queues whose count may be too high, if that matters.
    pub(crate) fn schedule_stale(&mut self, now: LogTime) {
        let wanting = self.policies.iter().filter_map(|(id, team)| {
            let is_watched = team.is_watched.take();
            (team.used[Quota::StoredBytes] > team.limit(Quota::StoredBytes)? / 4 * 3 || is_watched)
                .then_some((id, is_watched))
        });
        let wanting: BTreeMap<_, _> = wanting.collect();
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

    pub(crate) fn needs_measurement(&self) -> bool {
        !self.to_measure.is_empty()
    }

    /// The next queue to measure.
    pub(crate) fn begin_measurement(&mut self) -> Option<QueueId> {
        let queue = self.to_measure.pop_first()?;
        self.measurement = Some(Measurement { queue, appended: 0, has_changed: false });
        Some(queue)
    }

    pub(crate) fn finish_measurement(&mut self, bytes: u64, now: LogTime, rest_us: u64) {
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

impl Staging<'_> {
    /// Loads the recovered policies. It runs after `open_encryption`, before the first request.
    pub(crate) fn open_policies(&mut self) {
        for (_, policy) in self.state.attributes().of::<PolicyDefinition>(Owner::Log) {
            self.policies.add(self.state, self.now, Rule::new(policy.clone()));
        }
        // A crash may have interrupted the deletion of a policy.
        for (key, _) in self.state.attributes().range::<OwnOptions>(..) {
            if let Owner::Queue(queue) = key.owner {
                self.policies.unenforced.insert(queue);
            }
        }
        self.publish_rules();
    }

    /// Stages a policy or its removal. The caller has checked `Journal::fits`.
    pub(crate) fn set_policy_definition(&mut self, name: &str, rule: Option<Rule>) {
        let old =
            self.policies.policies.iter().find(|(_, team)| team.rule.policy.name == name).map(|(id, _)| *id);
        match rule {
            // Added first, so that the queues of both keep their measurements.
            Some(rule) => {
                self.set_attribute(PolicyDefinition::key(name), PolicyDefinition::clone(&rule.policy));
                self.policies.add(self.state, self.now, rule);
            }
            None => self.remove_attribute::<PolicyDefinition>(PolicyDefinition::key(name)),
        }
        if let Some(old) = old {
            self.policies.remove(old);
        }
        self.publish_rules();
    }

    /// The first push to a queue is encoded and admitted before the queue has options.
    fn publish_rules(&mut self) {
        self.backlogs.has_limits |=
            self.policies.rules().any(|rule| rule.forced.values.max_backlog != BacklogLimit::default());
        let encrypted = self.policies.rules().filter(|rule| rule.forced.values.encryption_enabled);
        self.encryption.set_forced(encrypted.map(|rule| rule.scope.clone()).collect());
    }
}

/// The quota that a row counts against, and the name that decides its teams.
fn owner_of(space: Space, key: &[u8]) -> Option<(Quota, &str)> {
    let (quota, name) = match space {
        Space::KeyValue => (Quota::KvBytes, namespace_of(key)),
        Space::Timers => (Quota::TimerBytes, timer::queue_of(key)),
        Space::Streams => return None,
    };
    Some((quota, str::from_utf8(name).ok()?))
}

/// The first count of a team's rows in a table.
struct RowScan {
    space: Space,
    /// What all of the team's keys start with.
    prefix: Vec<u8>,
    /// Rows up to this key are counted.
    last: Vec<u8>,
}

impl RowScan {
    fn for_policy(policy: &PolicyDefinition) -> Vec<RowScan> {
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

/// What happened to the queue that is being measured.
struct Measurement {
    queue: QueueId,
    appended: u64,
    has_changed: bool,
}

/// What must be known of a record's queue before the record is applied.
pub(in crate::staging) struct Before {
    queue: QueueId,
    head_bytes: Option<u64>,
}

/// The size of a partition's spans up to the one that holds `offset`, if it is known.
fn head_bytes(state: &State, partition: PartitionId, offset: Offset) -> Option<u64> {
    let spans = state.loaded(partition)?.spans.iter();
    spans.take_while(|span| span.base <= offset).map(|span| span.stored_bytes()).sum()
}
