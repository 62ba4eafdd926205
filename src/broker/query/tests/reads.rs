//! Reads by offset and time, and partitions that changed. Nearly every message is in a sealed segment.

use comb_storage::types::{Offset, PartitionId, WallTime};

use crate::delivery::tasks::CancelPoll;
use crate::protocol::pop::PopTicket;
use crate::protocol::step::{Caller, Interrupt};
use crate::protocol::{BrokerError, Patch, Reference};
use crate::query::reads::ReadFault;
use crate::query::reads::changed::{Changed, ChangedEntry, ChangedQuery, ChangedWork};
use crate::query::reads::fetch::{Fetch, FetchEntry, FetchWork, Fetched};
use crate::query::reads::times::{TimeQuery, TimesWork};
use crate::tests::bench::{Bench, pop, span, waiting};

/// Queue, partition, first offset.
type Place<'a> = (&'a str, &'a str, u64);

fn fetch(places: &[Place<'_>]) -> Fetch {
    let entry = |(queue, partition, offset): &Place<'_>| FetchEntry {
        queue: (*queue).to_owned(),
        partition: (*partition).to_owned(),
        offset: Offset(*offset),
        bytes: 1 << 20,
    };
    Fetch {
        ticket: PopTicket(0),
        entries: places.iter().map(entry).collect(),
        messages: 10_000,
        bytes: 8 << 20,
        min_bytes: 1,
        wait_us: 0,
    }
}

fn patient(places: &[Place<'_>]) -> Fetch {
    Fetch { wait_us: 20_000_000, ..fetch(places) }
}

/// First and last offset of what an entry found.
fn ends(found: &Fetched) -> Option<(u64, u64)> {
    for pair in found.pieces.windows(2) {
        assert_eq!(pair[0].last.next(), pair[1].first, "pieces are contiguous");
    }
    Some((found.pieces.first()?.first.0, found.pieces.last()?.last.0))
}

fn bounds(found: &Fetched) -> (u64, u64) {
    (found.bounds.start.0, found.bounds.next.0)
}

impl Bench {
    fn fetch(&mut self, fetch: Fetch) -> Vec<Fetched> {
        self.run_task(FetchWork::new(fetch))
    }

    fn wait(&mut self, fetch: Fetch) -> Caller {
        let ticket = PopTicket(self.core.now.0 + self.core.parked_polls() as u64);
        self.start(FetchWork::new(Fetch { ticket, ..fetch })).unwrap_err()
    }

    /// Resumes the fetches that were woken, and returns the results of those that finish.
    fn resumed(&mut self) -> Vec<(Caller, Vec<Fetched>)> {
        self.wake::<FetchWork>().into_iter().map(|(caller, found)| (caller, found.unwrap())).collect()
    }

    /// Fetches that were answered since the last call, each with what its first entry found.
    fn woken(&mut self) -> Vec<(Caller, Option<(u64, u64)>)> {
        self.resumed().iter().map(|(caller, found)| (*caller, ends(&found[0]))).collect()
    }

    fn changed(&mut self, entries: &[ChangedEntry]) -> Changed {
        let query = ChangedQuery { queues: entries.to_vec(), partitions: 10_000 };
        self.run_task(ChangedWork::new(query))
    }

    fn expire(&mut self, queue: &str) {
        self.options(queue, |configure| {
            configure.options.max_wait_seconds = crate::protocol::Patch::Set(1);
        });
        self.pass_us(crate::tests::bench::SWEEP_US);
        self.pass_us(crate::tests::bench::SWEEP_US);
    }
}

fn page(queue: &str) -> ChangedEntry {
    ChangedEntry { queue: queue.to_owned(), since: None, behind: Reference::Absent, partitions: 1000 }
}

#[test]
fn a_fetch_reads_from_an_offset_to_the_end_and_changes_nothing() {
    let mut bench = Bench::new();
    for _ in 0..7 {
        bench.push("q", "p", 3);
    }
    bench.push("q", "r", 2);
    // Only the first fetch of a queue is recorded, so that its offsets are not reused.
    let records = bench.records() + 1;
    bench.fetch(fetch(&[("q", "p", 0)]));
    assert_eq!(bench.records(), records);
    let found = bench.fetch(fetch(&[("q", "p", 0), ("q", "r", 1), ("q", "p", 19), ("q", "p", 21)]));
    assert_eq!(
        found.iter().map(ends).collect::<Vec<_>>(),
        [Some((0, 20)), Some((1, 1)), Some((19, 20)), None]
    );
    assert_eq!(found.iter().map(bounds).collect::<Vec<_>>(), [(0, 21), (0, 2), (0, 21), (0, 21)]);
    assert!(found.iter().all(|found| found.fault.is_none()));
    assert_eq!(bench.records(), records);
    assert_eq!(bench.spans(pop("q")), span("p", 0, 9), "a pop still gets everything");
}

#[test]
fn what_is_not_there_is_said_per_entry() {
    let mut bench = Bench::new();
    bench.push("q", "p", 3);
    let found = bench.fetch(fetch(&[("none", "p", 0), ("q", "new", 5), ("q", "p", 4), ("q", "p", 2)]));
    let faults: Vec<_> = found.iter().map(|found| found.fault).collect();
    assert_eq!(faults, [Some(ReadFault::UnknownQueue), None, Some(ReadFault::OffsetOutOfRange), None]);
    assert_eq!(found.iter().map(bounds).collect::<Vec<_>>(), [(0, 0), (0, 0), (0, 3), (0, 3)]);
    assert_eq!(ends(&found[3]), Some((2, 2)));

    bench.expire("q");
    bench.push("q", "p", 1);
    let found = bench.fetch(fetch(&[("q", "p", 2), ("q", "p", 3)]));
    assert_eq!((found[0].fault, bounds(&found[0])), (Some(ReadFault::OffsetOutOfRange), (3, 4)));
    assert_eq!(ends(&found[1]), Some((3, 3)));
}

#[test]
fn limits_leave_the_rest_to_the_next_call_and_always_give_something() {
    let mut bench = Bench::new();
    for partition in ["a", "b"] {
        for _ in 0..4 {
            bench.push_sized("q", partition, &[1000]);
        }
    }
    let both = [("q", "a", 0), ("q", "b", 0)];
    let narrow = |bytes: u64| {
        let mut request = fetch(&both);
        request.entries = request.entries.iter().map(|entry| FetchEntry { bytes, ..entry.clone() }).collect();
        request
    };
    let mut found = |request: Fetch| bench.fetch(request).iter().map(ends).collect::<Vec<_>>();
    assert_eq!(found(narrow(1)), [Some((0, 0)), Some((0, 0))], "one message whatever its size");
    assert_eq!(found(narrow(2500)), [Some((0, 1)), Some((0, 1))]);
    assert_eq!(found(Fetch { bytes: 1, ..fetch(&both) }), [Some((0, 0)), None], "the call has a limit, too");
    assert_eq!(found(Fetch { bytes: 5500, ..fetch(&both) }), [Some((0, 3)), Some((0, 0))]);
    assert_eq!(found(Fetch { messages: 5, ..fetch(&both) }), [Some((0, 3)), Some((0, 0))]);
    assert_eq!(found(Fetch { messages: 4, ..fetch(&both) }), [Some((0, 3)), None]);
}

#[test]
fn a_waiting_fetch_is_woken_by_an_append_to_any_of_its_partitions() {
    let mut bench = Bench::new();
    bench.push("q", "a", 1);
    for partition in ["a", "b", "new"] {
        let places = [("q", partition, if partition == "new" { 0 } else { 1 }), ("q", "other", 0)];
        bench.push("q", "b", usize::from(partition == "b"));
        let caller = bench.wait(patient(&places));
        bench.push("q", "bystander", 1);
        bench.push("r", partition, 1);
        assert!(bench.woken().is_empty(), "{partition}");
        bench.push("q", partition, 2);
        let first = places[0].2;
        assert_eq!(bench.woken(), [(caller, Some((first, first + 1)))], "{partition}");
    }
    assert_eq!(bench.core.features.fetches.index_entries(), 0);
}

#[test]
fn a_fetch_that_waits_in_vain_ends_in_time_and_costs_nothing_until_then() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let caller = bench.wait(patient(&[("q", "p", 1)]));
    let due = bench.core.now.plus_us(20_000_000);
    assert_eq!(bench.core.tick_due(), Some(due));
    bench.pass_us(19_999_999);
    assert!(bench.woken().is_empty());
    bench.pass_us(1);
    assert_eq!(bench.woken(), [(caller, None)]);
    assert_eq!(bench.core.features.fetches.index_entries(), 0);
}

#[test]
fn nothing_is_waited_for_where_there_is_something_to_say() {
    let mut bench = Bench::new();
    bench.push("q", "p", 2);
    let now = |bench: &mut Bench, request: Fetch| bench.fetch(request).len();
    assert_eq!(now(&mut bench, patient(&[("q", "p", 2), ("q", "p", 1)])), 2, "a message");
    assert_eq!(now(&mut bench, patient(&[("q", "p", 2), ("none", "p", 0)])), 2, "a fault");
    assert_eq!(now(&mut bench, Fetch { min_bytes: 0, ..patient(&[("q", "p", 2)]) }), 1, "nothing asked for");
    assert_eq!(now(&mut bench, patient(&[])), 0, "no place to wait for");
    let more = Fetch { min_bytes: 1 << 30, messages: 1, ..patient(&[("q", "p", 0)]) };
    assert_eq!(now(&mut bench, more), 1, "a limit was reached: waiting would add nothing");
}

#[test]
fn a_fetch_waits_until_there_is_enough() {
    let mut bench = Bench::new();
    bench.push_sized("q", "p", &[1000]);
    let caller = bench.wait(Fetch { min_bytes: 3000, ..patient(&[("q", "p", 0)]) });
    bench.push_sized("q", "p", &[1000]);
    assert!(bench.woken().is_empty());
    bench.push_sized("q", "p", &[1000]);
    assert!(bench.woken().is_empty(), "it rests, so that appends cost nothing");
    bench.pass_ms(101);
    assert_eq!(bench.woken(), [(caller, Some((0, 2)))]);

    let caller = bench.wait(Fetch { min_bytes: 9000, ..patient(&[("q", "p", 0)]) });
    bench.pass_ms(20_000);
    assert_eq!(bench.woken(), [(caller, Some((0, 2)))], "what is there when time is over");
}

#[test]
fn a_waiting_fetch_hears_at_once_that_its_queue_or_its_messages_are_gone() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let caller = bench.wait(patient(&[("q", "p", 1), ("q", "new", 0)]));
    bench.delete("q");
    bench.push("q", "p", 5);
    let found = bench.resumed();
    assert_eq!((found[0].0, found[0].1[0].fault), (caller, None), "it is another queue by now");

    let caller = bench.wait(patient(&[("q", "p", 5)]));
    bench.delete("q");
    let found = bench.resumed();
    assert_eq!((found[0].0, found[0].1[0].fault), (caller, Some(ReadFault::UnknownQueue)));

    bench.push("q", "p", 2);
    let caller = bench.wait(Fetch { min_bytes: 1 << 20, wait_us: u64::MAX, ..fetch(&[("q", "p", 0)]) });
    bench.expire("q");
    let found = bench.resumed();
    assert_eq!((found[0].0, found[0].1[0].fault), (caller, Some(ReadFault::OffsetOutOfRange)));
}

#[test]
fn entries_of_waiting_fetches_count_as_parked_polls() {
    let mut bench = Bench::new();
    bench.core.settings.parked_polls = 3;
    bench.push("q", "p", 1);
    bench.pop(pop("q"));
    bench.wait(patient(&[("q", "p", 1), ("q", "r", 0)]));
    bench.park(waiting(pop("q")));
    let full = BrokerError::TooManyPolls { limit: 3 };
    assert_eq!(bench.rejection(waiting(pop("q"))), full);
    assert_eq!(bench.rejection(FetchWork::new(patient(&[("q", "p", 1)]))), full);
    assert_eq!(bench.fetch(fetch(&[("q", "p", 1)])).len(), 1, "who does not wait needs no place");
}

#[test]
fn a_fetch_whose_client_left_is_forgotten() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let request = Fetch { ticket: PopTicket(9), ..patient(&[("q", "p", 1)]) };
    let caller = bench.start(FetchWork::new(request)).unwrap_err();
    bench.run_task(CancelPoll(PopTicket(9)));
    assert_eq!(bench.core.features.fetches.index_entries(), 0);
    assert!(matches!(&bench.resumed()[..], [(woken, found)] if *woken == caller && found.is_empty()));
}

#[test]
fn shutdown_answers_waiting_fetches() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let caller = bench.wait(patient(&[("q", "p", 1)]));
    bench.core.release_all_parked();
    assert_eq!(bench.woken(), [(caller, None)]);
}

#[test]
fn offsets_are_found_by_time() {
    let mut bench = Bench::new();
    let mut stamps = Vec::new();
    for _ in 0..9 {
        bench.push("q", "p", 2);
        bench.hands.advance_us(1_000_000);
        stamps.push(bench.core.state.last_stamp().0);
    }
    let query = |queue: &str, partition: &str, time| TimeQuery {
        queue: queue.to_owned(),
        partition: partition.to_owned(),
        time: WallTime(time),
    };
    let queries = vec![
        query("q", "p", 0),
        query("q", "p", stamps[3]),
        query("q", "p", stamps[3] + 1),
        query("q", "p", stamps[8] + 1),
        query("q", "new", 0),
        query("none", "p", 0),
    ];
    let found = bench.run_task(TimesWork::new(queries));
    let first: Vec<_> =
        found.iter().map(|found| found.first.map(|(offset, time)| (offset.0, time.0))).collect();
    assert_eq!(first, [Some((0, stamps[0])), Some((6, stamps[3])), Some((8, stamps[4])), None, None, None]);
    assert_eq!(found[3].bounds.next, Offset(18));
    assert_eq!(found[5].fault, Some(ReadFault::UnknownQueue));
}

#[test]
fn partitions_are_listed_in_the_order_of_their_creation_page_by_page() {
    let mut bench = Bench::new();
    let names: Vec<String> = (0..25).map(|number| format!("p{}", number * 7 % 25)).collect();
    for name in &names {
        bench.push("q", name, 2);
        bench.push("other", name, 1);
    }
    let (mut listed, mut behind, mut pages) = (Vec::new(), Reference::Absent, Vec::new());
    loop {
        let changed = bench.changed(&[ChangedEntry { behind, partitions: 10, ..page("q") }]);
        let queue = &changed.queues[0];
        pages.push(queue.partitions.len());
        listed.extend(queue.partitions.iter().map(|known| known.name.to_string()));
        let Some(next) = queue.next else { break };
        behind = Reference::Id(next);
        bench.push("q", "late", 1);
    }
    assert_eq!(pages, [10, 10, 6]);
    assert_eq!((&listed[..25], listed[25].as_str()), (&names[..], "late"), "what came meanwhile is last");
}

#[test]
fn only_partitions_that_were_written_to_since_a_time_are_listed() {
    let mut bench = Bench::new();
    for name in ["a", "b", "c"] {
        bench.push("q", name, 1);
    }
    let before = bench.changed(&[]).until;
    bench.pop(pop("q"));
    bench.push("q", "b", 1);
    let entry = ChangedEntry { since: Some(WallTime(before.0 + 1)), ..page("q") };
    let changed = bench.changed(&[entry, page("none")]);
    let found: Vec<_> = changed.queues[0].partitions.iter().collect();
    assert_eq!((found.len(), found[0].name.as_str(), found[0].bounds.next), (1, "b", Offset(2)));
    assert_eq!(found[0].last_created, changed.until, "the newest write is counted in");
    assert_eq!(changed.queues[1].fault, Some(ReadFault::UnknownQueue));
    let inclusive = bench.changed(&[ChangedEntry { since: Some(before), ..page("q") }]);
    assert_eq!(inclusive.queues[0].partitions.len(), 2, "the time itself counts");
}

#[test]
fn nothing_appears_at_or_below_the_time_of_an_answer_and_only_writes_move_it() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    bench.pop(pop("q"));
    let first = bench.changed(&[]).until;
    for _ in 0..3 {
        bench.pop(pop("q"));
        bench.park(waiting(pop("nowhere")));
        bench.pass_ms(1000);
    }
    let quiet = bench.changed(&[]).until;
    bench.push("q", "p", 1);
    let written = bench.changed(&[page("q")]);
    assert!(written.queues[0].partitions[0].last_created > quiet);
    let bench = &mut bench.restart(5);
    bench.hands.advance_us(0);
    assert_eq!(bench.changed(&[]).until, written.until, "a start is no write");
    assert!(first <= quiet && quiet < written.until);
}

#[test]
fn a_place_that_was_never_given_out_is_refused() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    for behind in [Reference::Malformed, Reference::Id(PartitionId(2)), Reference::Id(PartitionId(u64::MAX))]
    {
        let changed = bench.changed(&[ChangedEntry { behind, ..page("q") }]);
        assert_eq!(changed.queues[0].fault, Some(ReadFault::BadCursor), "{behind:?}");
    }
    let all = ChangedEntry { behind: Reference::Id(PartitionId(1)), ..page("q") };
    assert!(bench.changed(&[all]).queues[0].partitions.is_empty());
}

#[test]
fn a_call_for_many_queues_has_a_limit_and_says_where_to_go_on() {
    let mut bench = Bench::new();
    for name in ["a", "b", "c"] {
        bench.push("q", name, 1);
        bench.push("r", name, 1);
    }
    let queues = vec![page("q"), page("r")];
    let query = ChangedQuery { queues, partitions: 3 };
    let changed = bench.run_task(ChangedWork::new(query));
    assert_eq!(changed.queues[0].partitions.len(), 3);
    assert!(changed.queues[1].partitions.is_empty());
    let next = changed.queues[1].next.map_or(Reference::Absent, Reference::Id);
    assert_eq!(bench.changed(&[ChangedEntry { behind: next, ..page("r") }]).queues[0].partitions.len(), 3);
}

#[test]
fn a_walk_over_very_many_partitions_takes_many_steps() {
    let mut bench = Bench::new();
    for number in 0..10_000 {
        bench.push("q", &number.to_string(), 1);
    }
    let since = Some(WallTime(u64::MAX));
    let query = ChangedQuery { queues: vec![ChangedEntry { since, ..page("q") }], partitions: 10 };
    let mut work = ChangedWork::new(query);
    let mut steps = 1;
    while let Err(Interrupt::Blocked(_)) = bench.core.run_step(&mut work) {
        steps += 1;
    }
    assert!(steps > 2, "{steps}");
}

#[test]
fn a_fetch_returns_no_expired_message_before_the_sweep() {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.max_wait_seconds = Patch::Set(1));
    bench.push("q", "p", 2);
    bench.pass_ms(1001);
    (0..20).for_each(|_| _ = bench.push("q", "p", 1));
    let found = bench.fetch(fetch(&[("q", "p", 0), ("q", "p", 2)]));
    assert_eq!((found[0].fault, bounds(&found[0])), (Some(ReadFault::OffsetOutOfRange), (2, 22)));
    assert_eq!(ends(&found[1]), Some((2, 21)));
}
