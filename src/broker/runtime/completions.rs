//! Finished tasks whose results wait for a commit.

use std::collections::VecDeque;

use crate::broker::staging::task::AnyTask;
use crate::broker::state::slack::Slack;
use crate::types::Seq;

/// Maximum waiting results that keep their task; see `Task::is_light`.
const KEPT_MAX: usize = 256;

/// Ordered by commit. The assertions hold in release builds: the process must stop rather than confirm what it can lose.
#[derive(Default)]
pub(super) struct Completions {
    waiting: VecDeque<(Seq, AnyTask)>,
    /// The newest commit that a result has waited for, or whose results were released.
    newest: Seq,
}

impl Completions {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a result that depends on everything up to `commit`.
    pub(super) fn push(&mut self, commit: Seq, mut task: AnyTask) {
        assert!(
            commit >= self.newest,
            "a response waits for commit {commit}, but depends on {}",
            self.newest
        );
        self.newest = commit;
        task.shed(self.len() < KEPT_MAX);
        self.waiting.push_back((commit, task));
    }

    /// Takes the results up to `durable`. `submitted` is the last commit that went to the disk or the cluster.
    pub(super) fn release(&mut self, durable: Seq, submitted: Seq) -> impl Iterator<Item = AnyTask> {
        assert!(
            durable <= submitted,
            "commit {durable} counts as durable, but only {submitted} was submitted"
        );
        self.newest = self.newest.max(durable);
        let count = self.waiting.partition_point(|(commit, _)| *commit <= durable);
        self.waiting.drain(..count).map(move |(commit, task)| {
            assert!(commit <= durable, "a response would precede its commit {commit}");
            task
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
