//! Which policies apply to each queue, and what each team uses (ADR 73).
//!
//! All of it is derived from the state: `usage` follows the staged records, and `admission` checks requests. Without a
//! policy, each hook costs one comparison.

pub(in crate::broker) mod admission;
mod usage;

use std::cell::Cell;
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use smallvec::SmallVec;

use self::usage::{Measurement, RowScan};
use super::Staging;
use crate::auth::QueueScope;
use crate::broker::state::{Queue, State};
use crate::format::attribute::Owner;
use crate::format::attribute::policy::BacklogLimit;
use crate::format::attribute::policy_definition::{
    AllOptions, ByQuota, Field, Forced, OwnOptions, PolicyDefinition, Quota,
};
use crate::meters::quotas::PolicyReport;
use crate::sorted::{SharedSort as _, SortedMap, SortedSet};
use crate::types::{LogTime, QueueId};

/// How long pushes wait for the first measurement of their team's stored bytes.
const MEASUREMENT_WAIT_SECONDS: u64 = 2;

pub(in crate::broker) type PolicyId = u64;
pub(in crate::broker) type PolicyIds = SmallVec<[PolicyId; 2]>;

/// A policy, ready for matching.
#[derive(Clone)]
pub(in crate::broker) struct Rule {
    pub(in crate::broker) policy: Arc<PolicyDefinition>,
    pub(in crate::broker) scope: QueueScope,
    /// Includes the implied options.
    forced: Forced,
}

impl Rule {
    pub(in crate::broker) fn new(policy: PolicyDefinition) -> Rule {
        let scope = QueueScope::new(&policy.patterns.iter().map(String::as_str).collect::<Vec<_>>());
        Rule { scope, forced: policy.forced.with_implied(), policy: Arc::new(policy) }
    }
}

/// The forced options of one queue, each with the rule that decides it.
pub(in crate::broker) struct Forcing<'a>(SortedMap<&'static str, (&'static Field, &'a Rule)>);

impl<'a> Forcing<'a> {
    pub(in crate::broker) fn new(rules: impl Iterator<Item = &'a Rule>, queue: &str) -> Forcing<'a> {
        let mut rules: Vec<_> = rules.filter(|rule| rule.scope.contains(queue)).collect();
        rules.shared_sort_by_key(|rule| (Reverse(rule.policy.priority), &rule.policy.name));
        let mut fields = SortedMap::new();
        for rule in rules {
            for field in rule.forced.fields() {
                fields.entry(field.name).or_insert((field, rule));
            }
        }
        Forcing(fields)
    }

    /// Each forced option, and the name of its policy.
    pub(in crate::broker) fn fields(&self) -> impl Iterator<Item = (&'static Field, &str)> {
        self.0.values().map(|(field, rule)| (*field, rule.policy.name.as_str()))
    }

    pub(in crate::broker) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::broker) fn contains(&self, option: &str) -> bool {
        self.0.contains_key(option)
    }

    pub(in crate::broker) fn over(&self, mut options: AllOptions) -> AllOptions {
        let enables =
            self.0.get("retentionEnabled").is_some_and(|(_, rule)| rule.forced.values.base.retention_enabled);
        if enables && !options.base.retention_enabled {
            // Age limits that were switched off must not start to delete messages.
            (options.base.retention_seconds, options.base.completed_retention_seconds) = (0, 0);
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
pub(in crate::broker) struct Policies {
    policies: SortedMap<PolicyId, ActivePolicy>,
    members: SortedMap<QueueId, Member>,
    /// Queues whose stored options may differ from the forced ones.
    pub(in crate::broker) unenforced: SortedSet<QueueId>,
    to_measure: SortedSet<QueueId>,
    measurement: Option<Measurement>,
}

impl Policies {
    #[inline]
    pub(in crate::broker) fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    pub(in crate::broker) fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.policies.values().map(|team| &team.rule)
    }

    pub(in crate::broker) fn forcing(&self, queue: &str) -> Forcing<'_> {
        Forcing::new(self.rules(), queue)
    }

    pub(in crate::broker) fn of_queue(&self, queue: QueueId) -> &[PolicyId] {
        self.members.get(&queue).map_or(&[], |member| &member.policies)
    }

    /// The teams of a queue that need not exist.
    pub(in crate::broker) fn matching(&self, name: &str) -> PolicyIds {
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
        for queue in state.queues.values().filter(|queue| scope.contains(&queue.name)) {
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

    fn contracts(&self, state: &State) -> SortedMap<PolicyId, u64> {
        let mut counts = SortedMap::new();
        let groups = state.ledger.contracts.keys().filter_map(|group| state.groups.get(group));
        groups
            .flat_map(|group| self.of_queue(group.queue))
            .for_each(|id| *counts.entry(*id).or_default() += 1);
        counts
    }

    /// The usage of every team, by name.
    pub(in crate::broker) fn reports(&self, state: &State, now: LogTime) -> Vec<PolicyReport> {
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
        reports.shared_sort_by(|one, other| one.policy.name.cmp(&other.policy.name));
        reports
    }

    /// Whether a new team's first measurement is still worth waiting for.
    pub(in crate::broker) fn is_starting(&self, now: LogTime) -> bool {
        self.policies.values().any(|team| team.is_measuring() && now < team.waits_until)
    }
}

impl Staging<'_> {
    /// Loads the recovered policies. It runs after `open_encryption`, before the first request.
    pub(in crate::broker) fn open_policies(&mut self) {
        for (_, policy) in self.state.attributes.of::<PolicyDefinition>(Owner::Log) {
            self.policies.add(self.state, self.now, Rule::new(policy.clone()));
        }
        // A crash may have interrupted the deletion of a policy.
        for (key, _) in self.state.attributes.range::<OwnOptions>(..) {
            if let Owner::Queue(queue) = key.owner {
                self.policies.unenforced.insert(queue);
            }
        }
        self.publish_rules();
    }

    /// Stages a policy or its removal. The caller has checked `Journal::fits`.
    pub(in crate::broker) fn set_policy_definition(&mut self, name: &str, rule: Option<Rule>) {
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
        self.backlogs.has_limits |= self
            .policies
            .rules()
            .any(|rule| rule.forced.values.extensions.max_backlog != BacklogLimit::default());
        let encrypted = self.policies.rules().filter(|rule| rule.forced.values.base.encryption_enabled);
        self.encryption.set_forced(encrypted.map(|rule| rule.scope.clone()).collect());
    }
}
