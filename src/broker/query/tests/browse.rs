//! Pages of messages, compared with a look at every message there is.

use comb_storage::format::delta::{Delta, StartPolicy};
use comb_storage::types::{Offset, PartitionId, QUEUE_MODE_GROUP, WallTime};
use hashbrown::HashMap;
use proptest::prelude::*;

use crate::protocol::pop::{Pop, StartRequest};
use crate::protocol::settings::PageLimits;
use crate::protocol::{AckStatus, BrokerError};
use crate::query::browse::standing::Status;
use crate::query::browse::{BrowseQuery, BrowseWork, MessagePage, Mode};
use crate::query::survey::{SurveyQuery, TakeSurvey};
use crate::tests::bench::{Bench, named, pinned, pop};

const QUEUES: [&str; 2] = ["a.x", "b.x"];

const PARTITIONS: [&str; 3] = ["p", "q", "r"];

const GROUPS: [&str; 3] = [QUEUE_MODE_GROUP, "g", "h"];

const MINUTE_US: u64 = 60_000_000;

/// Everything, newest first.
fn everything() -> BrowseQuery {
    BrowseQuery { from: Some(WallTime(0)), limit: 1000, ..BrowseQuery::default() }
}

fn browse(bench: &mut Bench, query: BrowseQuery) -> MessagePage {
    bench.run_task(BrowseWork::new(query))
}

/// A message as (creation time, queue, partition, offset, status).
type Seen = (u64, String, String, u64, Status);

fn seen(page: &MessagePage) -> Vec<Seen> {
    let mut all = Vec::new();
    for slice in &page.slices {
        let run = &slice.piece.run;
        for offset in (slice.piece.first.0..=slice.piece.last.0).rev() {
            assert!((run.base.0..run.end().0).contains(&offset));
            let (queue, partition) = (slice.queue.to_string(), slice.partition.to_string());
            all.push((run.created.0, queue, partition, offset, slice.cursor_status(Offset(offset))));
        }
    }
    all
}

/// When each message was created.
type Times = HashMap<(PartitionId, u64), WallTime>;

/// Looks at every message, and at every group for each.
fn slowly(bench: &Bench, times: &Times, query: &BrowseQuery) -> Vec<Seen> {
    let state = &bench.core.state;
    let fits = |asked: &Option<String>, known: &str| asked.as_deref().is_none_or(|asked| asked == known);
    let to = query.to.unwrap_or(state.last_stamp()).0 / MINUTE_US * MINUTE_US + MINUTE_US;
    let mut all = Vec::new();
    for partition in state.partitions().values().filter(|known| known.dead_letters_of().is_none()) {
        let queue = state.queues().get(&partition.queue).unwrap();
        if !(fits(&query.queue, &queue.name)
            && fits(&query.partition, &partition.name)
            && fits(&query.namespace, &queue.namespace)
            && fits(&query.task, &queue.task))
        {
            continue;
        }
        for offset in partition.start.0..partition.next.0 {
            let created = times[&(partition.id, offset)];
            let mut status = if queue.groups.is_empty() { Status::Pending } else { Status::Completed };
            let unregistered = GROUPS.iter().filter(|name| !queue.groups.contains_key(**name));
            if unregistered
                .filter_map(|name| state.subscribed_since(name, queue))
                .any(|since| created >= since)
            {
                status = Status::Pending;
            }
            for group in queue.groups.values() {
                let begin = match state.groups().get(group).unwrap().start {
                    StartPolicy::All => true,
                    StartPolicy::From(time) => created >= time,
                };
                let cursor = state.cursors().get(&(partition.id, *group));
                let read = cursor.map_or(!begin, |cursor| cursor.next.0 > offset);
                let lease =
                    cursor.and_then(|cursor| cursor.lease).filter(|lease| lease.expires >= bench.core.now);
                if !read && lease.is_some_and(|lease| lease.end.0 >= offset) {
                    status = Status::Processing;
                } else if !read && status == Status::Completed {
                    status = Status::Pending;
                }
            }
            let mut letters = state.dead_letters().values();
            if letters.any(|letter| (letter.partition, letter.offset) == (partition.id, Offset(offset))) {
                status = Status::DeadLetter;
            }
            if created >= query.from.unwrap()
                && created.0 < to
                && query.status.is_none_or(|asked| asked == status)
            {
                all.push((created.0, queue.name.to_string(), partition.name.to_string(), offset, status));
            }
        }
    }
    all.sort_by_key(|(created, _, _, offset, _)| std::cmp::Reverse((*created, *offset)));
    let skip = usize::try_from(query.offset).unwrap();
    all.into_iter().skip(skip).take(query.limit as usize).collect()
}

#[derive(Clone, Debug)]
enum Act {
    Push(usize, usize, usize),
    /// Queue, partition, group, batch, and what becomes of it.
    Pop(usize, usize, usize, u32, Option<AckStatus>),
    Pass(u64),
    Expire(usize, u64),
}

fn acts() -> impl Strategy<Value = Act> {
    let status = prop_oneof![
        Just(None),
        Just(Some(AckStatus::Completed)),
        Just(Some(AckStatus::Completed)),
        Just(Some(AckStatus::DeadLetter)),
    ];
    prop_oneof![
        4 => (0..2_usize, 0..3_usize, 1..5_usize).prop_map(|(queue, partition, count)| Act::Push(queue, partition, count)),
        4 => (0..2_usize, 0..3_usize, 0..3_usize, 1..5_u32, status)
            .prop_map(|(queue, partition, group, batch, status)| Act::Pop(queue, partition, group, batch, status)),
        1 => (1..100_u64).prop_map(Act::Pass),
        1 => (0..3_usize, 1..4_u64).prop_map(|(partition, count)| Act::Expire(partition, count)),
    ]
}

fn queries() -> impl Strategy<Value = BrowseQuery> {
    let name = |names: &'static [&'static str]| prop::option::weighted(0.3, prop::sample::select(names));
    let status = prop::sample::select(vec![
        None,
        Some(Status::Pending),
        Some(Status::Processing),
        Some(Status::Completed),
        Some(Status::DeadLetter),
    ]);
    let minutes = prop::option::weighted(0.5, 0..12_u64);
    (
        name(&QUEUES),
        name(&PARTITIONS),
        name(&["a", "b"]),
        status,
        minutes.clone(),
        minutes,
        (1..9_u32, 0..9_u64),
    )
        .prop_map(|(queue, partition, namespace, status, from, to, (limit, offset))| {
            let minute = |minutes: u64| WallTime(1_800_000_000_000_000 + minutes * MINUTE_US + 7);
            BrowseQuery {
                queue: queue.map(str::to_owned),
                partition: partition.map(str::to_owned),
                namespace: namespace.map(str::to_owned),
                task: None,
                status,
                from: Some(from.map_or(WallTime(0), minute)),
                to: to.map(minute),
                limit,
                offset,
                ..BrowseQuery::default()
            }
        })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::effort::cases(400), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_page_is_what_a_look_at_every_message_finds(
        acts in prop::collection::vec(acts(), 1..50),
        queries in prop::collection::vec(queries(), 12),
    ) {
        let mut bench = Bench::new();
        let mut times = Times::new();
        for act in acts {
            match act {
                Act::Push(queue, partition, count) => {
                    bench.push(QUEUES[queue], PARTITIONS[partition], count);
                    let id = bench.partition(QUEUES[queue], PARTITIONS[partition]);
                    let known = &bench.core.state.partitions()[&id];
                    let new = known.next.0 - count as u64..known.next.0;
                    times.extend(new.map(|offset| ((id, offset), known.last_created)));
                }
                Act::Pop(queue, partition, group, batch, status) => {
                    let start = if group == 2 { StartRequest::New } else { StartRequest::All };
                    let one = pinned(QUEUES[queue], PARTITIONS[partition]);
                    let reply = bench.pop(Pop { batch, start, ..named(GROUPS[group], one) });
                    match status {
                        Some(AckStatus::Completed) => bench.complete(GROUPS[group], &reply),
                        Some(status) => bench.settle_first(GROUPS[group], &reply, status),
                        None => {}
                    }
                }
                Act::Pass(seconds) => bench.pass_ms(seconds * 1000),
                Act::Expire(partition, count) => {
                    let state = &bench.core.state;
                    let known = state.partitions().values().find(|known| known.name == PARTITIONS[partition]);
                    if let Some(known) = known {
                        let start = Offset((known.start.0 + count).min(known.next.0));
                        let partition = known.id;
                        bench.core.stage(&Delta::PartitionStart { partition, start });
                        bench.core.settle();
                    }
                }
            }
        }
        for query in queries {
            let page = browse(&mut bench, query.clone());
            let rest = BrowseQuery { offset: query.offset - page.unskipped, ..query };
            prop_assert_eq!(seen(&page), slowly(&bench, &times, &rest), "{:?}", rest);
        }
        // The same rules count for the survey.
        let survey = bench.run_task(TakeSurvey::new(SurveyQuery::default()));
        let all = slowly(&bench, &times, &everything());
        let count = |status| all.iter().filter(|seen| seen.4 == status).count() as u64;
        if count(Status::DeadLetter) == 0 {
            let counted = survey.queues.iter().fold((0, 0), |sum, row| {
                (sum.0 + row.counts.pending, sum.1 + row.counts.processing)
            });
            prop_assert_eq!(counted, (count(Status::Pending), count(Status::Processing)));
        }
    }
}

#[test]
fn a_page_takes_from_many_cold_partitions_and_asks_for_them_together() {
    let mut bench = Bench::new();
    for number in 0..300 {
        bench.push("q", &format!("p{number}"), 1);
    }
    bench.pass_ms(200_000);
    for number in 0..300 {
        bench.push("q", &format!("p{number}"), 2);
    }
    // What was pushed first, although every partition has newer messages.
    let first = BrowseQuery { to: Some(WallTime(1_800_000_000_000_000)), ..everything() };
    bench.core.settings.pages.lookups = 100;
    let error = bench.rejection(BrowseWork::new(first.clone()));
    assert!(matches!(error, BrokerError::PageTooCostly { limit: 100 }));
    let newest = browse(&mut bench, BrowseQuery { limit: 1, ..everything() });
    assert_eq!(seen(&newest).len(), 1, "when it was is in memory");

    bench.core.settings.pages = PageLimits::default();
    let found = seen(&browse(&mut bench, first));
    assert_eq!((found.len(), found.iter().all(|seen| seen.3 == 0)), (300, true));
    assert!(found.is_sorted_by(|one, other| one.0 > other.0));
}

#[test]
fn a_page_ends_early_for_its_size_and_says_so() {
    let mut bench = Bench::new();
    bench.core.settings.pages.bytes = 3000;
    for _ in 0..5 {
        bench.push_sized("q", "p", &[1000]);
    }
    let page = browse(&mut bench, everything());
    assert_eq!((seen(&page).len(), page.truncated), (2, true));
    let rest = browse(&mut bench, BrowseQuery { offset: 2, limit: 1, ..everything() });
    assert_eq!((seen(&rest)[0].3, rest.truncated), (2, false));
    bench.push_sized("q", "p", &[9000]);
    assert_eq!(seen(&browse(&mut bench, everything())).len(), 1, "one is shown whatever its size");
}

#[test]
fn the_mode_follows_from_cursors() {
    let mut bench = Bench::new();
    bench.push("q", "p", 1);
    let mode = |bench: &mut Bench, queue: &str| {
        browse(bench, BrowseQuery { queue: Some(queue.to_owned()), ..everything() }).mode
    };
    assert_eq!(mode(&mut bench, "q"), Mode::default());
    bench.pop(named(QUEUE_MODE_GROUP, pop("q")));
    assert_eq!(mode(&mut bench, "q"), Mode { queue_mode: true, groups: 0 });
    bench.pop(named("g", pop("q")));
    bench.pop(named("h", Pop { start: StartRequest::New, ..pop("q") }));
    assert_eq!(mode(&mut bench, "q"), Mode { queue_mode: true, groups: 1 }, "one group got nothing yet");
    assert_eq!(mode(&mut bench, "elsewhere"), Mode::default());
}
