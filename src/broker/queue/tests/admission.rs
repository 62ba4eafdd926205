//! The result that each origin of messages gets at each limit, and at each pair of limits.

use std::fmt::Write as _;
use std::sync::Arc;

use comb_storage::format::attribute::{ByQuota, Forced, Owner, PolicyDefinition, Quota, StoredAssignment};
use comb_storage::shards::{Assignment, Rule, Shard, ShardMap};
use comb_storage::types::{BacklogLimit, QueueOptions};

use crate::encryption::Mode;
use crate::evidence::EvidenceKeeper;
use crate::memory::{self, Budget, Part, Priority};
use crate::policies::change::ChangePolicies;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{
    AckStatus, BrokerError, Configure, Patch, PushGroup, RollbackReason, Transaction, TransactionAck,
    TransactionReply,
};
use crate::queue::append::append_due_timers;
use crate::queue::copy::CopyMessages;
use crate::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::queue::dead_letters::removal::Replay;
use crate::queue::push::PushWork;
use crate::queue::push::check::CheckPush;
use crate::queue::push::combined::CombinedPush;
use crate::queue::tasks::ChangeQueue;
use crate::queue::transaction::TransactionWork;
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::tests::bench::{Bench, GROUP, ack_item, pinned};

/// Each row names the limits that are reached, and has one word for each [`Target`] with one letter for each [`Sender`].
///
/// | letter | result |
/// |---|---|
/// | `+`, `=` | the message is stored; the request succeeds without storing it |
/// | `S`, `X` | `WrongShard`, `CrossShard` |
/// | `E`, `N`, `Q`, `B`, `M` | `Encryption`, `NameTooLong`, `QuotaExceeded`, `BacklogFull`, `MemoryFull` |
/// | `T`, `D` | `GroupTooLarge`, `StorageFull` |
/// | `t`, `r` | the transaction rolls back because it is too large; because it repeats a stored message |
/// | `l`, `c` | the request waits for a load; for the next commit |
/// | `u` | a combined push is left untouched, to be sent again by itself |
const EXPECTED: &str = include_str!("admission.txt");

#[derive(Clone, Copy, Debug, PartialEq)]
enum Limit {
    Shard,
    Encryption,
    Loading,
    Names,
    Quota,
    Backlog,
    /// Memory is left for consumers, but not for producers.
    LowMemory,
    NoMemory,
    TooLarge,
    DiskFull,
    CommitFull,
}

const LIMITS: [Limit; 11] = [
    Limit::Shard,
    Limit::Encryption,
    Limit::Loading,
    Limit::Names,
    Limit::Quota,
    Limit::Backlog,
    Limit::LowMemory,
    Limit::NoMemory,
    Limit::TooLarge,
    Limit::DiskFull,
    Limit::CommitFull,
];

#[derive(Clone, Copy)]
enum Sender {
    Push,
    Combined,
    Import,
    Transaction,
    /// A transaction that also acknowledges a message, as the cycle of a stream does.
    Consumer,
    Timer,
    Replay,
    DryRun,
}

const SENDERS: [Sender; 8] = [
    Sender::Push,
    Sender::Combined,
    Sender::Import,
    Sender::Transaction,
    Sender::Consumer,
    Sender::Timer,
    Sender::Replay,
    Sender::DryRun,
];

#[derive(Clone, Copy)]
enum Target {
    NewPartition,
    ExistingPartition,
    /// The message is stored already.
    Resend,
}

/// Appends as a due timer or a schedule does.
struct DueTimer(PushGroup);

impl Task for DueTimer {
    type Output = u64;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);

    fn step(&mut self, cx: &mut Staging<'_>, (keeper, retention): Self::Uses<'_>) -> Result<u64, Interrupt> {
        append_due_timers(cx, keeper, retention, std::slice::from_mut(&mut self.0), 64)
            .map(|ids| ids.len() as u64)
    }
}

fn set_quota(bench: &mut Bench) {
    let options = QueueOptions::configured();
    let (forced, mut quotas) = (Forced::new(options, |_| false), ByQuota::<Option<u64>>::default());
    quotas[Quota::StoredBytes] = Some(1);
    let policy =
        PolicyDefinition { name: "p".into(), patterns: vec!["q".into()], priority: 0, forced, quotas };
    let policies = [("p".to_owned(), Some(policy))].into_iter().collect();
    let mut change = ChangePolicies::new(policies, Default::default(), false);
    // The change waits a limited time for the first measurement of its queues.
    let is_done = (0..20).any(|_| {
        bench.pass_ms(30_000);
        bench.core.run_step(&mut change).is_ok()
    });
    assert!(is_done);
}

/// Fills the memory until requests of this priority have none left.
fn fill_memory(bench: &mut Bench, priority: Priority) {
    let budget = Budget::default();
    budget.set_limit(memory::Limit { bytes: 256 << 20, source: "cgroup", setting: None });
    let mut levels = (0..256).map(|mib: u64| {
        budget.set(Part::Partitions, mib << 20);
        budget.shares().unwrap()
    });
    bench.core.shared.memory.update(levels.find(|shares| shares.headroom(priority) == 0).unwrap(), 1);
}

/// Makes the queue `q` reach a limit. `set_quota` takes time, so it is called before the leases are taken.
fn reach(bench: &mut Bench, limit: Limit) {
    match limit {
        Limit::Shard => {
            let shards = ["a", "b"].map(|id| Shard { id: id.into(), urls: Vec::new() }).into();
            let rules = vec![Rule { prefix: "q".into(), shards: vec![1], auto_partitions: false }];
            let map = ShardMap { deployment: "d".into(), version: 1, shards, rules };
            bench.core.with(|cx, _| {
                cx.room(4096).unwrap();
                cx.set_attribute(Owner::Log, StoredAssignment(Arc::new(Assignment { shard: 0, map })));
            });
        }
        Limit::Encryption => {
            bench.core.shared.encryption.activate();
            bench.core.shared.encryption.set_mode("q", Some(Mode::Required));
        }
        Limit::Loading => bench.core.state.store.congest(),
        Limit::Names => bench.core.settings.name_bytes = 0,
        Limit::Quota | Limit::Backlog => {}
        Limit::LowMemory => fill_memory(bench, Priority::Produce),
        Limit::NoMemory => fill_memory(bench, Priority::Consume),
        Limit::TooLarge => bench.core.journal.limit = Some(10),
        Limit::DiskFull => bench.core.journal.full_above = Some(0),
        Limit::CommitFull => bench.core.journal.room = Some(0),
    }
}

fn letter_of(interrupt: Interrupt) -> char {
    match interrupt {
        Interrupt::Failed(BrokerError::WrongShard(_)) => 'S',
        Interrupt::Failed(BrokerError::CrossShard(_)) => 'X',
        Interrupt::Failed(BrokerError::Encryption(_)) => 'E',
        Interrupt::Failed(BrokerError::NameTooLong { .. }) => 'N',
        Interrupt::Failed(BrokerError::QuotaExceeded(_)) => 'Q',
        Interrupt::Failed(BrokerError::BacklogFull(_)) => 'B',
        Interrupt::Failed(BrokerError::MemoryFull { .. }) => 'M',
        Interrupt::Failed(BrokerError::GroupTooLarge { .. }) => 'T',
        Interrupt::Failed(BrokerError::StorageFull { .. }) => 'D',
        Interrupt::Blocked(Wait::Tables(_)) => 'l',
        Interrupt::Blocked(Wait::Room) => 'c',
        other => panic!("{other:?}"),
    }
}

/// Sends one message to the queue `q`. Returns the letter of the result, unless the request succeeds.
fn send(bench: &mut Bench, sender: Sender, batch: PushGroup, ack: TransactionAck) -> Option<char> {
    let result = match sender {
        Sender::Push => bench.attempt(&mut PushWork::new(vec![batch])).map(|_| None),
        Sender::Combined => bench
            .attempt(&mut CombinedPush::new(vec![batch]))
            .and_then(|mut task| Ok(task.results.remove(0)?.is_none().then_some('u'))),
        Sender::Import => bench.attempt(&mut CopyMessages::single(batch, true, None)).map(|_| None),
        Sender::Transaction | Sender::Consumer => {
            let acks = matches!(sender, Sender::Consumer).then_some(ack).into_iter().collect();
            let transaction = Transaction { acks, pushes: vec![batch], ..Transaction::default() };
            bench.attempt(&mut TransactionWork::new(transaction, &[])).map(|result| match result {
                TransactionReply::Committed { .. } => None,
                TransactionReply::RolledBack { reason: RollbackReason::TooLarge, .. } => Some('t'),
                TransactionReply::RolledBack { reason: RollbackReason::Duplicate, .. } => Some('r'),
                other @ TransactionReply::RolledBack { .. } => panic!("{other:?}"),
            })
        }
        Sender::Timer => bench.attempt(&mut DueTimer(batch)).map(|_| None),
        Sender::Replay => {
            let letter = bench.core.state.dead_letters().values().next().unwrap().id;
            let replays = vec![Replay { letter, group: batch, asked: Vec::new() }];
            bench.attempt(&mut ReplayLetters::new(replays, ReplayScope::Queue)).map(|_| None)
        }
        Sender::DryRun => bench.attempt(&mut CheckPush::new(vec![batch])).map(|_| None),
    };
    result.unwrap_or_else(|interrupt| Some(letter_of(interrupt)))
}

fn outcome(sender: Sender, target: Target, limits: &[Limit]) -> char {
    let mut bench = Bench::new();
    let mut queue = Configure { queue: "q".to_owned(), ..Configure::default() };
    queue.options.dedup_window_seconds = Patch::Set(3600);
    let messages = limits.contains(&Limit::Backlog).into();
    let max_backlog = Patch::Set(BacklogLimit { messages, bytes: 0 });
    queue.options.max_backlog = max_backlog;
    bench.run_task(ChangeQueue(queue));
    let first = bench.group_named("q", "old", &[1], &["first"]);
    let batch = match target {
        Target::NewPartition => bench.group_named("q", "new", &[1], &["second"]),
        Target::ExistingPartition => bench.group_named("q", "old", &[1], &["second"]),
        Target::Resend => PushGroup {
            queue: first.queue.clone(),
            partition: first.partition.clone(),
            items: first.items.clone(),
            entries: first.entries.clone(),
            packed: None,
        },
    };
    bench.run_task(PushWork::new(vec![first]));
    if limits.contains(&Limit::Quota) {
        set_quota(&mut bench);
    }
    let [dead, leased] = ["dead", "leased"].map(|name| {
        bench.push_named("source", name, &[name]);
        bench.pop(pinned("source", name))
    });
    bench.ack(&dead, "dead", AckStatus::DeadLetter);
    let item = ack_item(leased.claims[0].partition, "leased", AckStatus::Completed, leased.lease);
    limits.iter().for_each(|limit| reach(&mut bench, *limit));

    let letter = send(&mut bench, sender, batch, TransactionAck { group: GROUP.to_owned(), item });
    let state = &bench.core.state;
    let partitions = ["old", "new"].map(|name| state.resident_named(state.queue_named("q").unwrap(), name));
    let stored: u64 = partitions.into_iter().flatten().map(|id| state.resident(id).unwrap().next.0).sum();
    assert!(letter.is_none() || stored == 1, "a request that did not succeed has stored its message");
    letter.unwrap_or(if stored == 1 { '=' } else { '+' })
}

#[test]
fn every_origin_gets_its_recorded_result_at_every_limit_and_pair_of_limits() {
    let mut rows = vec![Vec::new()];
    rows.extend(LIMITS.map(|limit| vec![limit]));
    for (index, first) in LIMITS.iter().enumerate() {
        rows.extend(LIMITS[index + 1..].iter().map(|second| vec![*first, *second]));
    }
    let mut table = String::new();
    for limits in rows {
        let words = [Target::NewPartition, Target::ExistingPartition, Target::Resend]
            .map(|target| String::from_iter(SENDERS.map(|sender| outcome(sender, target, &limits))));
        writeln!(table, "{}  {limits:?}", words.join(" ")).unwrap();
    }
    assert!(table.lines().eq(EXPECTED.lines()), "the results differ from admission.txt:\n{table}");
}
