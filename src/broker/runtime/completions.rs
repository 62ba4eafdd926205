//! Finished tasks whose results wait for a commit.

use std::collections::VecDeque;

use crate::broker::staging::task::AnyTask;
use crate::broker::state::slack::Slack;
use crate::types::Seq;

/// Maximum waiting results that keep their task; see `Task::is_light`.
const KEPT_MAX: usize = 256;

/// What a result waits for. A later commit stands in for a confirmation, so the order of the fields matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReleaseBarrier {
    pub(super) commit: Seq,
    /// The number of a confirmation of the leadership (see `reads`); 0 for none.
    pub(super) confirmation: u64,
}

/// Ordered by barrier. The assertions hold in release builds: the process must stop rather than confirm what it can lose.
#[derive(Default)]
pub(super) struct Completions {
    waiting: VecDeque<(ReleaseBarrier, AnyTask)>,
    /// The newest commit that a result has waited for, or whose results were released.
    newest: Seq,
}

impl Completions {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// What the newest result waits for.
    pub(super) fn last(&self) -> Option<ReleaseBarrier> {
        self.waiting.back().map(|(barrier, _)| *barrier)
    }

    /// Adds a result that depends on everything up to `barrier`.
    pub(super) fn push(&mut self, barrier: ReleaseBarrier, mut task: AnyTask) {
        let commit = barrier.commit;
        assert!(
            commit >= self.newest,
            "a response waits for commit {commit}, but depends on {}",
            self.newest
        );
        self.newest = commit;
        task.shed(self.len() < KEPT_MAX);
        self.waiting.push_back((barrier, task));
    }

    /// Takes the results up to `reached`. `submitted` is the last commit that went to the disk or the cluster.
    pub(super) fn release(
        &mut self,
        reached: ReleaseBarrier,
        submitted: Seq,
    ) -> impl Iterator<Item = AnyTask> {
        let durable = reached.commit;
        assert!(
            durable <= submitted,
            "commit {durable} counts as durable, but only {submitted} was submitted"
        );
        self.newest = self.newest.max(durable);
        std::iter::from_fn(move || {
            self.waiting.front().filter(|(barrier, _)| *barrier <= reached)?;
            self.waiting.pop_front().map(|(_, task)| task)
        })
    }

    /// Takes the tasks whose commits will not be confirmed. The caller must fail them.
    pub(super) fn abandon(&mut self) -> Vec<AnyTask> {
        self.waiting.drain(..).map(|(_, task)| task).collect()
    }

    pub(super) fn give_back(&mut self) -> bool {
        self.waiting.give_back()
    }
}
