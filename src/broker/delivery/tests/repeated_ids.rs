//! The work for a transaction id does not grow with the number of messages that carry it.

use comb_storage::index::{EXAMINED, IdQuery};

use crate::protocol::pop::Pop;
use crate::protocol::{AckStatus, Patch};
use crate::query::browse::message::MessageWork;
use crate::query::dead_letters::LetterFilter;
use crate::query::dead_letters::list::ListWork;
use crate::queue::push::PushWork;
use crate::tests::bench::{Bench, GROUP, ack_item, named, pop};

/// A queue with five runs of copies of one id. Two sealed segments hold the first four.
fn repeated(per_run: usize) -> Bench {
    let mut bench = Bench::new();
    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(0));
    (0..5).for_each(|_| bench.push_named("q", "p", &vec!["x"; per_run]));
    bench
}

#[test]
fn acks_dedup_and_message_search_examine_few_copies_of_a_repeated_id() {
    let mut bench = repeated(10_000);
    let partition = bench.partition("q", "p");
    let item = ack_item(partition, "x", AckStatus::Completed, None);
    EXAMINED.set(0);

    bench.pop(pop("q"));
    assert!(bench.try_acks(GROUP, vec![item.clone(); 10])[9].lease_released);
    // Without a lease, the id means its oldest copy after the cursor.
    bench.try_acks(GROUP, vec![item.clone(); 1000]);
    assert_eq!(bench.cursor("q", "p", GROUP).next.0, 11);

    bench.pop(Pop { conflation: true, ..named("latest", pop("q")) });
    assert_eq!(bench.try_acks("latest", vec![item.clone()])[0].conflated, Some(49_999));
    assert!(bench.try_acks("latest", vec![item.clone()])[0].noop);

    let found = bench.run_task(MessageWork::new(partition, item.hash.unwrap()));
    assert_eq!(found.unwrap().slice.first.0, 49_999);

    bench.options("q", |change| change.options.dedup_window_seconds = Patch::Set(60));
    let again = bench.group_named("q", "p", &[1], &["x"]);
    let verdicts = bench.run_task(PushWork::new(vec![again])).verdicts;
    assert_eq!((verdicts[0][0].duplicate, verdicts[0][0].offset.0), (true, 49_999));
    assert!(EXAMINED.get() < 50, "{} copies were examined", EXAMINED.get());

    let (held, lookups): (Vec<_>, _) = (bench.core.shared.finds.keys().copied().collect(), bench.looked_up());
    assert_eq!(held.len(), 2);
    held.into_iter().for_each(|lookup| bench.core.with(|cx, _| cx.release_lookup(lookup)));
    assert!(bench.try_acks(GROUP, vec![item])[0].success());
    assert_eq!(bench.looked_up(), lookups, "the next ack does not read the index again");
}

#[test]
fn a_search_that_takes_several_steps_finds_every_dead_letter_with_an_id() {
    let mut bench = repeated(250);
    for _ in 0..1250 {
        let reply = bench.pop(pop("q"));
        bench.ack(&reply, "x", AckStatus::DeadLetter);
    }
    let transaction = ack_item(bench.partition("q", "p"), "x", AckStatus::Completed, None).hash;
    let filter = LetterFilter { transaction, ..LetterFilter::default() };
    let page = bench.run_task(ListWork::new(filter, 1, 0));
    assert_eq!((page.total, page.rows[0].offset.0), (1250, 1249));
}

#[test]
fn copies_from_before_a_time_do_not_use_up_the_limit_of_a_search() {
    let mut bench = repeated(100);
    bench.pass_ms(1);
    let (partition, since) = (bench.partition("q", "p"), bench.core.now);
    let hash = ack_item(partition, "x", AckStatus::Completed, None).hash.unwrap();
    let query = IdQuery { since, newest_first: false, ..IdQuery::newest(partition, hash) };
    // The first push shares a resident segment with old copies, and the second one seals it.
    for _ in 0..2 {
        bench.push_named("q", "p", &["x", "x"]);
        bench.run_task(MessageWork::new(partition, hash)); // performs the lookups
        assert_eq!(
            bench.core.with(|cx, _| cx.query_ids(&query, |_| false, &mut Vec::new()))[0].offset.0,
            500
        );
    }
}

#[test]
fn a_new_time_ordered_id_reads_no_old_index_and_skewed_ones_are_still_duplicates() {
    let mut bench = Bench::new();
    let id = |bench: &mut Bench, skew_seconds: i64| {
        let ms =
            bench.core.with(|cx, _| cx.wall_of(cx.now).0 / 1000).saturating_add_signed(skew_seconds * 1000);
        comb_storage::types::MessageId(u128::from(ms) << 80 | 7 << 76 | 1 << 63).text()
    };
    let is_duplicate = |bench: &mut Bench, id: &str| {
        let push = bench.group_named("q", "p", &[1], &[id]);
        bench.run_task(PushWork::new(vec![push])).verdicts[0][0].duplicate
    };
    let sent = [0, 4, 5, 30, -30, -86_400, 86_400, 1 << 33].map(|skew| id(&mut bench, skew));
    assert!(sent.iter().all(|id| !is_duplicate(&mut bench, id)));
    bench.push("q", "p", 1);
    bench.pass_ms(600_000);
    bench.core.shared.finds.clear();
    let (new, before) = (id(&mut bench, 0), bench.looked_up());
    assert!(!is_duplicate(&mut bench, &new));
    assert_eq!(bench.looked_up(), before);
    assert!(sent.iter().all(|id| is_duplicate(&mut bench, id)));
    assert!(bench.looked_up() > before);
}
