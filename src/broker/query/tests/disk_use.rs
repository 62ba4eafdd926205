//! The sizes in a survey, compared with the runs that were staged.

use comb_storage::format::delta::Delta;
use comb_storage::format::run::{RUN_HEADER_BYTES, RunHeader};
use comb_storage::types::{Offset, PartitionId};

use crate::protocol::pop::Pop;
use crate::protocol::{AckStatus, Patch};
use crate::query::survey::{Survey, SurveyQuery, TakeSurvey};
use crate::state::usage::Tally;
use crate::tests::bench::{Bench, GROUP, SWEEP_US, pinned};
use crate::tests::journal::Staged;

impl Bench {
    /// The size of the staged runs that are still needed and match a filter.
    fn live_bytes(&self, filter: impl Fn(&RunHeader) -> bool) -> u64 {
        let state = &self.core.state;
        let is_live = |run: &RunHeader| match state.partitions().get(&run.partition) {
            Some(copies) if copies.dead_letters_of().is_some() => {
                state.dead_letters().copies_in(copies.id, &(run.base..run.end())).next().is_some()
            }
            partition => partition.is_some_and(|partition| run.end() > partition.start),
        };
        let size = |staged: &Staged| match staged {
            Staged::Run(run, ..) if is_live(run) && filter(run) => {
                RUN_HEADER_BYTES as u64 + u64::from(run.bytes)
            }
            _ => 0,
        };
        self.core.journal.log.iter().map(size).sum()
    }

    /// Takes a survey, and checks the size of every queue.
    fn checked_sizes(&mut self) -> Survey {
        let survey = self.run_task(TakeSurvey::new(SurveyQuery::default()));
        let partitions = self.core.state.partitions();
        for row in &survey.queues {
            let is_own = |run: &RunHeader| partitions[&run.partition].queue == row.id;
            assert_eq!(row.bytes, self.live_bytes(is_own), "{}", row.name);
            let is_copy =
                |run: &RunHeader| is_own(run) && partitions[&run.partition].dead_letters_of().is_some();
            assert_eq!(row.dead_letter_bytes, self.live_bytes(is_copy), "{}", row.name);
        }
        self.core.state.verify_sizes().unwrap();
        survey
    }

    fn cut(&mut self, partition: PartitionId, start: u64) {
        self.core.stage(&Delta::PartitionStart { partition, start: Offset(start) });
    }
}

#[test]
fn sizes_are_exact_through_expiry_dead_letters_and_recovery() {
    let mut bench = Bench::new();
    bench.push("mixed", "p0", 1);
    bench.options("mixed", |change| change.options.max_wait_seconds = Patch::Set(100));
    for round in 0..400_usize {
        let (queue, partition) = (["mixed", "mixed", "kept"][round % 3], format!("p{}", round / 5 % 2));
        let size = if round % 7 == 0 { 20_000 } else { round };
        bench.push_sized(queue, &partition, &vec![size; 1 + round % 4]);
        if round % 4 == 1 {
            let reply = bench.pop(Pop { batch: 1, ..pinned(queue, &partition) });
            bench.settle_first(GROUP, &reply, AckStatus::DeadLetter);
        }
        if round % 11 == 10 {
            let letters = bench.core.state.dead_letters();
            let (_, id) = *letters.keys().nth(letters.len() / 2).unwrap();
            bench.core.stage(&Delta::DeadLetterRemoved(id));
        }
        if round % 13 == 12 {
            bench.pass_us(SWEEP_US);
        }
        if round % 97 == 96 {
            bench = bench.recover();
        }
        if round % 3 == 0 {
            bench.checked_sizes();
        }
    }
    let survey = bench.checked_sizes();
    assert!(survey.queues.iter().all(|row| row.dead_letter_bytes > 0));
    assert!(bench.core.state.partitions()[&bench.partition("mixed", "p0")].start > Offset(100));
}

#[test]
fn a_span_that_is_cut_without_its_rows_is_measured_once() {
    let mut bench = Bench::new();
    for size in [50_000, 10, 10, 10, 10] {
        bench.push_sized("q", "p", &[size]);
    }
    bench.sweep();
    let id = bench.partition("q", "p");
    bench.cut(id, 1);
    assert!(bench.core.state.tally_lookup(id).is_some());
    assert!(bench.checked_sizes().queues[0].bytes < 1000);
    bench.core.state.index_mut().cold = Default::default();
    assert_eq!(Tally::new(id, Offset(0)).advance(&mut bench.core.state, &mut 1), Ok(true));
}

#[test]
fn an_unreadable_index_does_not_fail_the_survey() {
    let mut bench = Bench::new();
    for _ in 0..3 {
        bench.push_sized("q", "p", &[1000]);
    }
    bench.sweep();
    let id = bench.partition("q", "p");
    bench.cut(id, 1);
    let state = &mut bench.core.state;
    let segment = state.tally_lookup(id).unwrap().segment().unwrap();
    state.index_mut().set_unreadable(segment);
    let mut tally = Tally::new(id, Offset(0));
    assert_eq!(tally.advance(state, &mut 10), Ok(true));
    assert!((2000..2300).contains(&tally.bytes()), "{tally:?}");
}

#[test]
fn a_size_is_not_cached_if_its_span_changes_during_the_measurement() {
    let mut bench = Bench::new();
    for _ in 0..200 {
        bench.push("q", "p", 1);
    }
    let id = bench.partition("q", "p");
    bench.cut(id, 100);
    bench.core.state.partition_mut(id).unwrap().spans.set_bytes(Offset(100), None);
    let mut tally = Tally::new(id, Offset(0));
    assert_eq!(tally.advance(&mut bench.core.state, &mut 1), Ok(false));
    bench.cut(id, 102);
    while !tally.advance(&mut bench.core.state, &mut 1).unwrap() {}
    assert_eq!(bench.core.state.partitions()[&id].spans.iter().next().unwrap().stored_bytes(), None);
    bench.checked_sizes();
}

#[test]
fn consumed_bytes_end_at_the_run_of_the_slowest_group() {
    let mut bench = Bench::new();
    for _ in 0..70 {
        bench.push("filler", "p", 1);
    }
    for sizes in [&[30_000][..], &[10, 10], &[10], &[10]] {
        bench.push_sized("q", "p", sizes);
    }
    let id = bench.partition("q", "p");
    let queue = bench.core.state.partitions()[&id].queue;
    let consumed = |bench: &mut Bench| {
        bench.checked_sizes().queues.iter().find(|row| row.id == queue).expect("the queue").consumed_bytes
    };
    assert_eq!(consumed(&mut bench), 0);
    let reply = bench.pop(Pop { batch: 2, ..pinned("q", "p") });
    bench.complete(GROUP, &reply);
    let first = bench.live_bytes(|run| run.partition == id && run.base == Offset(0));
    assert_eq!(consumed(&mut bench), first);
}
