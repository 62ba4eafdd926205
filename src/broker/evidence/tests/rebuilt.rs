//! The log says the same as the state: replayed from the beginning, and over a checkpoint that was taken in slices.

use comb_storage::engine::{Machine, Snapshot};
use comb_storage::format::record::Record;

use super::world::World;
use crate::state::State;
use crate::state::tests::tables;
use crate::tests::journal::Staged;

/// A checkpoint that is being taken.
#[derive(Default)]
pub(super) struct Checkpoint {
    cursor: Snapshot,
    records: Vec<Vec<u8>>,
    /// What was in the log when it began.
    begun: Option<usize>,
    /// Ends of groups in the log.
    groups: Vec<usize>,
}

fn apply(state: &mut State, mut bytes: &[u8]) {
    let delta = Record::decode(&mut bytes).unwrap();
    state.apply_record(&delta).unwrap_or_else(|error| panic!("{error}: {delta:?}"));
}

/// Applies a group as recovery does: its records, then its runs.
fn apply_group(state: &mut State, group: &[Staged], with_records: bool) {
    for staged in group {
        if let (Staged::Record(bytes), true) = (staged, with_records) {
            apply(state, bytes);
        }
    }
    for staged in group {
        if let Staged::Run(run, ids, place) = staged {
            state.apply_run(run, ids, *place).unwrap();
        }
    }
    state.forget_notes();
}

impl World {
    /// Ends a group of the log now and then, and takes a slice of a checkpoint.
    pub(super) fn slice(&mut self) {
        self.bench.core.state.free_some(usize::try_from(self.chance.below(20)).unwrap());
        let end = self.bench.core.journal.log.len();
        if self.chance.one_in(3) || self.checkpoint.begun.is_some() {
            self.checkpoint.groups.push(end);
        }
        if !self.chance.one_in(3) || self.checkpoint.groups.last() != Some(&end) {
            return;
        }
        let Checkpoint { cursor, records, begun, .. } = &mut self.checkpoint;
        begun.get_or_insert(end);
        let budget = 1 + usize::try_from(self.chance.below(12)).unwrap();
        let done = cursor.slice(&self.bench.core.state, budget, &mut |delta| {
            let mut bytes = Vec::new();
            delta.encode(&mut bytes);
            records.push(bytes);
        });
        if done {
            self.compare_checkpoint();
            self.checkpoint = Checkpoint::default();
        }
    }

    fn compare_checkpoint(&mut self) {
        let begun = self.checkpoint.begun.unwrap();
        let mut state = State::default();
        state.set_catching_up(true);
        self.checkpoint.records.iter().for_each(|bytes| apply(&mut state, bytes));
        state.forget_notes();
        let log = &self.bench.core.journal.log;
        apply_group(&mut state, &log[..begun], false);
        let mut from = begun;
        for end in self.checkpoint.groups.iter().copied().filter(|end| *end > begun).chain([log.len()]) {
            apply_group(&mut state, &log[from..end], true);
            from = end;
        }
        state.set_catching_up(false);
        state.verify().unwrap();
        self.compare_with(&state, "over a checkpoint");
    }

    /// The whole log, replayed, is the state.
    pub(super) fn compare(&mut self) {
        let mut state = State::default();
        let log = &self.bench.core.journal.log;
        let mut from = 0;
        for end in self.checkpoint.groups.iter().copied().chain([log.len()]) {
            apply_group(&mut state, &log[from..end], true);
            from = end;
        }
        state.verify().unwrap();
        assert_eq!(state.last_stamp(), self.bench.core.state.last_stamp());
        self.compare_with(&state, "from the beginning");
    }

    fn compare_with(&mut self, rebuilt: &State, how: &str) {
        self.bench.core.state.free_some(usize::MAX);
        let (rebuilt, live) = (tables(rebuilt), tables(&self.bench.core.state));
        let differs = rebuilt.iter().zip(&live).find(|(rebuilt, live)| rebuilt != live);
        if let Some((rebuilt, live)) = differs {
            panic!("replayed {how}:\n{rebuilt}\nlive:\n{live}");
        }
        assert_eq!(rebuilt.len(), live.len());
    }
}
