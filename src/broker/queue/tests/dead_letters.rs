use comb_storage::types::{DeadLetterId, Offset, PartitionId};

use crate::delivery::tests::ack::payload;
use crate::protocol::{AckStatus, BrokerError};
use crate::query::dead_letters::LetterFilter;
use crate::query::dead_letters::list::{DeadLetterPage, ListWork};
use crate::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::queue::dead_letters::removal::{RemovalWork, Replay, Replayed};
use crate::queue::tasks::DeleteQueue;
use crate::state::journal::Fit;
use crate::tests::bench::forget_group;
use crate::tests::scripted::{Bench, because, hash, item, with};

fn reasons(page: &DeadLetterPage) -> Vec<&str> {
    page.rows.iter().map(|row| &*row.error).collect()
}

/// Gives up the next message of a partition.
fn give_up(bench: &mut Bench, queue: &str, group: &str, id: &str) {
    let partition = bench.partition(queue, "p");
    let next = bench.core.state.partitions().get(&partition).unwrap().next.0;
    let lease = bench.lease(partition, group, next - 1);
    let reason = format!("{queue} {group} {id}");
    let ack = with(lease, because(&reason, item(partition, id, AckStatus::DeadLetter)));
    assert!(bench.ack(group, vec![ack])[0].dead_lettered);
}

fn some() -> Bench {
    let mut bench = Bench::new();
    bench.push("a", "p", &["0", "1"]);
    bench.push("b", "p", &["0"]);
    give_up(&mut bench, "a", "g", "0");
    give_up(&mut bench, "b", "g", "0");
    give_up(&mut bench, "a", "h", "0");
    give_up(&mut bench, "a", "g", "1");
    bench
}

#[test]
fn the_newest_failure_comes_first() {
    let mut bench = some();
    let page = bench.all_letters();
    assert_eq!(reasons(&page), ["a g 1", "a h 0", "b g 0", "a g 0"]);
    assert_eq!(page.total, 4);
    assert!(page.rows.is_sorted_by(|a, b| a.failed > b.failed));
    assert_eq!(payload(&page.rows[1].copy).0, "0");
    assert_eq!(payload(&page.rows[0].copy).0, "1");
}

#[test]
fn queue_and_group_filter_together() {
    let mut bench = some();
    let mut ask = |queue: Option<&str>, group: Option<&str>| {
        let (queue, group) = (queue.map(str::to_owned), group.map(str::to_owned));
        let filter = LetterFilter { queue, group, ..LetterFilter::default() };
        let page = bench.run_task(ListWork::new(filter, 10, 0));
        assert_eq!(page.total, page.rows.len() as u64);
        reasons(&page).join(", ")
    };
    assert_eq!(ask(Some("a"), None), "a g 1, a h 0, a g 0");
    assert_eq!(ask(None, Some("h")), "a h 0");
    assert_eq!(ask(Some("b"), Some("g")), "b g 0");
    assert_eq!(ask(Some("b"), Some("h")), "");
    assert_eq!(ask(Some("nowhere"), None), "");
}

#[test]
fn pages_pass_over_rows_and_count_all_that_match() {
    let mut bench = some();
    let mut ask = |offset, limit| {
        let filter = LetterFilter { queue: Some("a".to_owned()), ..LetterFilter::default() };
        let page = bench.run_task(ListWork::new(filter, limit, offset));
        (reasons(&page).join(", "), page.total)
    };
    assert_eq!(ask(0, 2), ("a g 1, a h 0".to_owned(), 3));
    assert_eq!(ask(2, 2), ("a g 0".to_owned(), 3));
    assert_eq!(ask(3, 2), (String::new(), 3));
    assert_eq!(ask(0, 0), (String::new(), 3));
    assert_eq!(ask(u64::MAX, u32::MAX), (String::new(), 3));
}

#[test]
fn looking_changes_nothing() {
    let mut bench = some();
    let before = bench.records();
    for _ in 0..10 {
        assert_eq!(bench.all_letters().total, 4);
    }
    assert_eq!(bench.records(), before);
}

#[test]
fn dead_letters_are_rebuilt_from_a_snapshots_records() {
    use comb_storage::engine::Machine;

    use crate::state::State;
    let bench = some();
    let mut again = State::default();
    bench.core.state.snapshot(&mut |delta| again.apply(delta).unwrap());
    assert_eq!(again.dead_letters().len(), 4);
    let group = bench.core.state.queue_named("a").unwrap().groups.get("g").unwrap();
    let copies = again.groups().get(group).unwrap().dead_letter_partition;
    assert!(copies.is_some());
    assert_eq!(copies, bench.core.state.groups().get(group).unwrap().dead_letter_partition);
}

fn found(bench: &mut Bench, filter: LetterFilter) -> String {
    let page = bench.run_task(ListWork::new(filter, 100, 0));
    assert_eq!(page.total, page.rows.len() as u64);
    reasons(&page).join(", ")
}

#[test]
fn every_filter_counts() {
    let mut bench = some();
    let rows = bench.all_letters().rows;
    let text = |text: &str| Some(text.to_owned());
    let none = LetterFilter::default;
    let a = bench.partition("a", "p");
    for (filter, expected) in [
        (LetterFilter { id: Some(rows[1].id), ..none() }, "a h 0"),
        (LetterFilter { id: Some(rows[1].id), group: text("g"), ..none() }, ""),
        (LetterFilter { id: Some(DeadLetterId(5)), ..none() }, ""),
        (LetterFilter { partition: text("p"), ..none() }, "a g 1, a h 0, b g 0, a g 0"),
        (LetterFilter { partition: text("p"), queue: text("a"), ..none() }, "a g 1, a h 0, a g 0"),
        (LetterFilter { partition: text("q"), queue: text("a"), ..none() }, ""),
        (LetterFilter { from: Some(rows[2].failed), ..none() }, "a g 1, a h 0, b g 0"),
        (LetterFilter { to: Some(rows[2].failed), ..none() }, "a g 0"),
        (LetterFilter { from: Some(rows[2].failed), to: Some(rows[1].failed), ..none() }, "b g 0"),
        (LetterFilter { from: Some(rows[1].failed), to: Some(rows[2].failed), ..none() }, ""),
        (LetterFilter { error: text("g 0"), ..none() }, "b g 0, a g 0"),
        (LetterFilter { transaction: Some(hash("0")), ..none() }, "a h 0, b g 0, a g 0"),
        (LetterFilter { transaction: Some(hash("0")), queue: text("b"), ..none() }, "b g 0"),
        (LetterFilter { transaction: Some(hash("0")), queue: text("c"), ..none() }, ""),
        (LetterFilter { transaction: Some(hash("0")), place: Some(a), ..none() }, "a h 0, a g 0"),
        (LetterFilter { transaction: Some(hash("1")), place: Some(a), ..none() }, "a g 1"),
        (LetterFilter { transaction: Some(hash("0")), place: Some(PartitionId(99)), ..none() }, ""),
    ] {
        assert_eq!(found(&mut bench, filter.clone()), expected, "{filter:?}");
    }
}

#[test]
fn a_long_list_goes_on_where_a_step_ended() {
    let mut bench = Bench::new();
    let ids: Vec<String> = (0..2500).map(|number| number.to_string()).collect();
    for id in &ids {
        bench.push("a", "p", &[id]);
        give_up(&mut bench, "a", if id.ends_with('7') { "seven" } else { "g" }, id);
    }
    for (filter, expected) in [
        (LetterFilter { error: Some("a seven ".to_owned()), ..LetterFilter::default() }, 250),
        (LetterFilter { group: Some("seven".to_owned()), ..LetterFilter::default() }, 250),
        (LetterFilter::default(), 2500),
    ] {
        for offset in [0, 240] {
            let page = bench.run_task(ListWork::new(filter.clone(), 5, offset));
            assert_eq!((page.rows.len(), page.total), (5, expected), "{filter:?}");
        }
    }
    let oldest = bench.run_task(ListWork::new(LetterFilter::default(), 5, 2499));
    assert_eq!(reasons(&oldest), ["a g 0"]);
    assert_eq!(remove(&mut bench, LetterFilter::default()), 2500);
    assert_eq!(bench.all_letters().total, 0);
    let state = &bench.core.state;
    assert!(state.dead_letters().index_entries().is_empty());
}

fn remove(bench: &mut Bench, filter: LetterFilter) -> u64 {
    bench.run_task(RemovalWork::new(filter))
}

#[test]
fn only_what_matches_is_removed_and_counted_once() {
    let mut bench = some();
    let a = bench.partition("a", "p");
    let at = LetterFilter { transaction: Some(hash("0")), place: Some(a), ..LetterFilter::default() };
    assert_eq!(remove(&mut bench, at.clone()), 2, "of every group");
    assert_eq!(remove(&mut bench, at), 0);
    assert_eq!(reasons(&bench.all_letters()), ["a g 1", "b g 0"]);
    assert_eq!(bench.records_of("DeadLetterRemoved"), 2);
}

#[test]
fn a_deleted_group_is_forgotten_with_its_last_dead_letter() {
    let mut bench = some();
    bench.run_task(forget_group("g", Some("a")));
    assert_eq!(bench.core.state.groups().retired().len(), 1);
    let of_it =
        LetterFilter { queue: Some("a".to_owned()), group: Some("g".to_owned()), ..LetterFilter::default() };
    assert_eq!(found(&mut bench, of_it.clone()), "a g 1, a g 0");
    let last = bench.all_letters().rows[3].id;
    assert_eq!(remove(&mut bench, LetterFilter { id: Some(last), ..LetterFilter::default() }), 1);
    assert_eq!((bench.core.state.groups().retired().len(), bench.records_of("GroupDeleted")), (1, 0));
    assert_eq!(remove(&mut bench, of_it), 1);
    assert_eq!((bench.core.state.groups().retired().len(), bench.records_of("GroupDeleted")), (0, 1));
}

fn replay(bench: &mut Bench, letter: DeadLetterId, queue: &str, id: &str) -> Result<Replayed, BrokerError> {
    let group = bench.group(queue, "p", &[id]);
    let replays = vec![Replay { letter, group, asked: Vec::new() }];
    bench.try_task(ReplayLetters::new(replays, ReplayScope::Queue))?.remove(0)
}

#[test]
fn a_move_stores_the_message_and_ends_the_letter_in_one_unit() {
    let mut bench = some();
    let letter = bench.all_letters().rows[0].id;
    bench.core.journal.fit = Some(Fit::Full { free_bytes: 7, copies: true });
    let full = replay(&mut bench, letter, "a", "new");
    assert!(full.unwrap_err().is_storage_full());
    bench.core.journal.fit = None;
    assert_eq!(bench.all_letters().total, 4, "it is still there");

    let before = bench.records();
    let Ok(Replayed::Moved(verdict)) = replay(&mut bench, letter, "a", "new") else { panic!() };
    assert_eq!(verdict.offset, Offset(2), "behind all that was there");
    assert_eq!(bench.records() - before, 1, "one record beside the message");
    let (run_bytes, delta_bytes) = bench.core.journal.asked.get();
    assert!(run_bytes > 0 && delta_bytes > 0, "room for both is asked for at once");
    assert_eq!(reasons(&bench.all_letters()), ["a h 0", "b g 0", "a g 0"]);
    assert!(matches!(replay(&mut bench, letter, "a", "newer"), Ok(Replayed::Gone)));
    assert_eq!(bench.core.state.partitions()[&bench.partition("a", "p")].next, Offset(3));
}

#[test]
fn a_move_that_repeats_a_message_changes_nothing() {
    let mut bench = some();
    let letter = bench.all_letters().rows[0].id;
    bench.push("elsewhere", "p", &["known"]);
    let before = bench.records();
    let duplicate = replay(&mut bench, letter, "elsewhere", "known");
    assert!(matches!(duplicate, Ok(Replayed::Duplicate(_))), "{duplicate:?}");
    assert_eq!((bench.records(), bench.all_letters().total), (before, 4));
}

#[test]
fn a_letter_of_a_deleted_queue_cannot_be_moved_or_removed() {
    let mut bench = some();
    let letter = bench.all_letters().rows[0].id;
    bench.run_task(DeleteQueue { queue: "a".to_owned(), force: false });
    assert!(matches!(replay(&mut bench, letter, "a", "new"), Ok(Replayed::Gone)));
    assert!(bench.core.state.queue_named("a").is_none(), "nothing was created for it");
    assert_eq!(remove(&mut bench, LetterFilter { id: Some(letter), ..LetterFilter::default() }), 0);
    assert_eq!(reasons(&bench.all_letters()), ["b g 0"]);
}
