//! Large operations do a bounded amount of work per storage step, and pops stay correct while they run.

use comb_storage::types::WallTime;

use crate::delivery::groups::GroupWork;
use crate::delivery::ready::deferred::SLICE;
use crate::protocol::pop::{Pop, PopReply, StartRequest};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, GroupChange, Patch, SeekTo};
use crate::queue::push::PushWork;
use crate::queue::tasks::{ChangeQueue, DeleteQueue};
use crate::staging::task::Task;
use crate::tests::bench::{
    Bench, GROUP, Spans, discovery, forget_group, named, pinned, pop, seek_group, span, spans, waiting,
};

/// Several times more than a step may process.
const MANY: usize = 16 * SLICE;

/// Maximum number of evaluations and records in one turn of a task, or in one tick.
const WORK_MAX: usize = 3 * SLICE;

impl Bench {
    fn work_done(&self) -> usize {
        self.core.features.dispatcher.ready().evaluations + self.records()
    }

    fn bounded<T>(&mut self, step: impl FnOnce(&mut Bench) -> T) -> T {
        let before = self.work_done();
        let result = step(self);
        let work = self.work_done() - before;
        assert!(work <= WORK_MAX, "{work} units of work in one step");
        result
    }

    /// One turn of a task. Index rows stay in memory.
    fn turn<T: Task>(&mut self, work: &mut T) -> Option<Result<T::Output, BrokerError>> {
        self.bounded(|bench| {
            let step = bench.core.run_step(work);
            bench.core.settle();
            match step {
                Ok(output) => Some(Ok(output)),
                Err(Interrupt::Failed(error)) => Some(Err(error)),
                Err(Interrupt::Blocked(Wait::Yield)) => None,
                Err(other) => panic!("{other:?}"),
            }
        })
    }

    /// Runs a task to its end without any background work.
    fn sliced<T: Task>(&mut self, mut work: T) -> Result<T::Output, BrokerError> {
        (0..MANY).find_map(|_| self.turn(&mut work)).expect("the task ends")
    }

    fn sliced_pop(&mut self, pop: Pop) -> PopReply {
        self.sliced(pop).unwrap()
    }

    fn sliced_spans(&mut self, pop: Pop) -> Spans {
        spans(&self.sliced_pop(pop))
    }

    /// One push of one message to each partition.
    fn spread(&mut self, queue: &str, partitions: impl IntoIterator<Item = usize>) {
        let groups = partitions.into_iter().map(|number| self.group_of(queue, &number.to_string(), &[1]).0);
        let mut groups: Vec<_> = groups.collect();
        // Generated ids need no duplicate check in the sealed index.
        groups.iter_mut().for_each(|group| group.items[0].minted = true);
        let mut work = PushWork::new(groups);
        assert!((0..MANY).any(|_| self.core.run_step(&mut work).is_ok()));
        self.core.settle();
    }

    fn finish_deferred(&mut self) {
        while self.core.tick_due().is_some_and(|due| due <= self.core.now) {
            self.bounded(|bench| bench.core.tick());
        }
    }

    /// Pops until a response is empty; returns the partition numbers in the order of delivery.
    fn drain_numbers(&mut self, pop: &Pop) -> Vec<usize> {
        let pop = Pop { partitions: 64, batch: 1000, ..pop.clone() };
        let pops = std::iter::repeat_with(|| self.sliced_spans(pop.clone()));
        pops.take_while(|spans| !spans.is_empty()).flatten().map(|(name, ..)| name.parse().unwrap()).collect()
    }

    fn set_delay(&mut self, seconds: u32) {
        let mut change = crate::protocol::Configure { queue: "q".to_owned(), ..Default::default() };
        change.options.delayed_processing_seconds = Patch::Set(seconds);
        self.sliced(ChangeQueue(change)).unwrap();
    }
}

fn large_queue() -> Bench {
    let mut bench = Bench::new();
    bench.spread("q", 0..MANY);
    bench
}

fn large_namespace() -> (Bench, Pop) {
    let mut bench = Bench::new();
    for number in 0..MANY {
        bench.spread(&format!("n.t.{number}"), [number]);
    }
    (bench, discovery(Some("n"), None))
}

fn queue_with_many_groups() -> Bench {
    let mut bench = Bench::new();
    for group in 0..50 {
        bench.pop(named(&group.to_string(), pop("q")));
    }
    bench
}

fn all() -> Vec<usize> {
    (0..MANY).collect()
}

#[test]
fn registration_seek_and_restart_deliver_partitions_in_id_order() {
    let mut bench = large_queue();
    assert_eq!(bench.drain_numbers(&pop("q")), all());
    bench.sliced(seek_group(GROUP, "q", None, SeekTo::Time(WallTime(0)))).unwrap();
    assert_eq!(bench.drain_numbers(&pop("q")), all());
    let mut bench = bench.restart(1000);
    assert!(bench.core.features.dispatcher.ready().evaluations <= WORK_MAX);
    assert_eq!(bench.drain_numbers(&pop("q")), all());
}

#[test]
fn a_pop_during_a_scan_finds_the_only_message_in_the_last_partition() {
    let mut bench = large_queue();
    let start = StartRequest::From(bench.core.stamp());
    bench.spread("q", [MANY - 1]);
    let last = (MANY - 1).to_string();
    assert_eq!(bench.sliced_spans(Pop { start, ..pop("q") }), span(&last, 1, 1));
    let mut work = named("h", pinned("q", &last));
    let Some(Ok(reply)) = bench.turn(&mut work) else { panic!("a pinned pop waits for no scan") };
    assert_eq!(spans(&reply), span(&last, 0, 1));
}

#[test]
fn a_scan_that_needs_the_sealed_index_misses_nothing() {
    let mut bench = Bench::new();
    bench.set_delay(1);
    bench.spread("q", 0..3 * SLICE);
    bench.pass_ms(1000);
    let wide = Pop { partitions: 64, batch: 64, ..pop("q") };
    let pops = std::iter::repeat_with(|| bench.spans(wide.clone()).len());
    assert_eq!(pops.take_while(|claims| *claims > 0).sum::<usize>(), 3 * SLICE);
}

#[test]
fn a_changed_delay_applies_at_once_while_the_lists_are_rebuilt() {
    let mut bench = large_queue();
    bench.sliced_pop(pinned("q", "absent"));
    bench.finish_deferred();
    bench.set_delay(100);
    assert_eq!(bench.sliced_spans(pop("q")), []);
    bench.set_delay(50);
    bench.set_delay(0);
    let mut delivered = bench.drain_numbers(&pop("q"));
    delivered.sort_unstable();
    assert_eq!(delivered, all());
}

#[test]
fn a_mass_expiry_in_one_queue_does_not_hide_an_expired_lease_in_another() {
    let mut bench = large_queue();
    bench.drain_numbers(&Pop { lease_seconds: Some(1), ..pop("q") });
    bench.spread("other", [0]);
    bench.sliced_pop(Pop { lease_seconds: Some(2), ..pop("other") });
    bench.core.now = bench.core.now.plus_seconds(3);
    assert_eq!(bench.sliced_spans(pop("other")), span("0", 0, 0));
    bench.finish_deferred();
    assert_eq!(bench.core.features.dispatcher.ready().claimable(bench.registered("q", GROUP).unwrap()), MANY);
}

#[test]
fn a_deleted_group_is_freed_in_slices() {
    let mut bench = large_queue();
    bench.drain_numbers(&pop("q"));
    bench.sliced(forget_group(GROUP, None)).unwrap();
    assert!(bench.core.has_deferred() && bench.core.features.dispatcher.ready().next_due().is_none());
    bench.finish_deferred();
    bench.core.state.free_some(usize::MAX);
    assert_eq!(
        (bench.core.features.dispatcher.ready().kept(), bench.core.state.cursors().len()),
        ((0, 0, 0), 0)
    );
}

#[test]
fn a_push_to_a_queue_with_many_groups_reaches_every_group() {
    let mut bench = queue_with_many_groups();
    let poll = bench.park(waiting(named("48", pinned("q", "199"))));
    bench.bounded(|bench| bench.spread("q", 0..200));
    assert_eq!(bench.drain_numbers(&named("49", pop("q"))), (0..200).collect::<Vec<_>>());
    bench.bounded(|bench| bench.core.tick());
    assert_eq!(bench.served(), [(poll, span("199", 0, 0))], "groups with a long poll go first");
    bench.finish_deferred();
    assert_eq!(bench.core.features.dispatcher.ready().kept().0, 50 * 200);
}

#[test]
fn an_empty_pop_ends_while_producers_keep_pushing() {
    let mut bench = queue_with_many_groups();
    bench.set_delay(100);
    let mut work = named("49", pop("q"));
    assert!((0..4).any(|_| {
        bench.spread("q", 0..2 * SLICE);
        bench.turn(&mut work).is_some()
    }));
}

#[test]
fn pops_over_many_queues_consider_only_the_queues_they_claim_from() {
    let (mut bench, _) = large_namespace();
    for request in [discovery(Some("n"), None), discovery(None, Some("t")), discovery(Some("n"), Some("t"))] {
        assert_eq!(bench.drain_numbers(&request), all());
        assert!(bench.turn(&mut request.clone()).is_some());
        bench.core.now = bench.core.now.plus_seconds(1000);
        bench.core.tick();
        let groups = bench.core.with(|cx, all| all.dispatcher.groups_of(cx, &mut all.keeper, &request));
        assert!(groups.unwrap().len() <= 3);
    }
}

#[test]
fn a_sliced_registration_starts_every_queue_at_the_first_pop() {
    let (mut bench, request) = large_namespace();
    let request = Pop { start: StartRequest::New, ..request };
    assert!(bench.turn(&mut request.clone()).is_none());
    bench.spread(&format!("n.t.{}", MANY - 1), [7]);
    assert_eq!(bench.drain_numbers(&request), [7]);
}

#[test]
fn a_pop_over_many_queues_sees_the_policy_of_each() {
    let (mut bench, request) = large_namespace();
    bench.sliced_pop(Pop { conflation: true, ..pop("n.t.100") });
    assert!(bench.sliced_pop(request.clone()).conflation.conflict);
    let reply = bench.sliced(Pop { auto_ack: true, ..request });
    assert!(matches!(reply, Err(BrokerError::ConflatingCommit { .. })), "{reply:?}");
}

#[test]
fn a_long_poll_keeps_working_when_its_namespace_grows_large() {
    let mut bench = Bench::new();
    let poll = bench.park(waiting(discovery(Some("n"), None)));
    for number in 0..SLICE {
        bench.options(&format!("q{number}"), |change| change.namespace = Patch::Set("n".to_owned()));
    }
    bench.spread("q200", [0]);
    bench.finish_deferred();
    assert_eq!(bench.served(), [(poll, span("0", 0, 0))]);
}

/// Compares every pop with a direct evaluation of all partitions, while background work is mostly withheld.
#[test]
fn a_pop_is_empty_only_if_nothing_is_claimable_whatever_changes() {
    use crate::delivery::ready::{Visibility, evaluate};

    let mut bench = Bench::new();
    let random = comb_storage::io::IdSource::seeded(comb_storage::io::Clock::manual(0, 0).0, 21);
    let below = |limit: u64| random.random_u64() % limit;
    for _ in 0..1200 {
        let (queue, group) = (format!("n.t.{}", below(50)), below(7).to_string());
        match below(16) {
            0..=3 => bench.spread(&queue, 0..[1, 1, 2, 45][below(4) as usize]),
            4 => bench.options(&queue, |change| {
                change.namespace = Patch::Set(["n", "n", "m"][below(3) as usize].to_owned());
                change.options.window_buffer_seconds = Patch::Set(below(2) as u32 * 50);
            }),
            5 if below(3) == 0 => _ = bench.run_task(DeleteQueue { queue, force: false }),
            6 => {
                let (queue, forget) = (Some(queue), below(2) == 0);
                bench.run_task(GroupWork::new(GroupChange::Delete { group, queue, forget, force: false }));
            }
            7 => bench.core.now = bench.core.now.plus_seconds(below(20)),
            8 => bench.core.tick(),
            _ => {
                let request = named(&group, discovery(Some("n"), (below(2) == 0).then_some("t")));
                let filter = crate::delivery::matching::Labels::of_pop(&request).unwrap();
                let reply = bench.pop(Pop { partitions: 64, batch: 1000, auto_ack: below(4) > 0, ..request });
                let state = &bench.core.state;
                for claim in &reply.claims {
                    assert!(filter.matches(&state.queues()[&state.partitions()[&claim.partition].queue]));
                }
                for queue in
                    state.queues().values().filter(|queue| reply.claims.is_empty() && filter.matches(queue))
                {
                    let group = queue.groups[group.as_str()];
                    let visibility = |partition| evaluate(state, bench.core.now, partition, group);
                    assert!(queue.partitions.values().map(visibility).all(|found| found != Visibility::Now));
                }
            }
        }
    }
    assert!(!bench.core.features.dispatcher.ready().views.is_empty());
    for number in 0..50 {
        bench.run_task(DeleteQueue { queue: format!("n.t.{number}"), force: false });
    }
    assert!(bench.core.features.dispatcher.ready().views.is_empty());
}
