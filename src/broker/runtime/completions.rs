//! Holds the results of finished tasks until the commits that they depend on are durable.
//!
//! Tasks run against a state that includes changes which are not durable yet, so any result may reveal such a change.
//! Each result is therefore queued with a barrier, which names the newest commit at the time when the task finished.
//! Commits become durable in order, so results leave from the front of the queue.

use std::collections::VecDeque;

use comb_storage::types::Seq;

use crate::staging::task::AnyTask;
use crate::state::slack::Slack;

/// Maximum number of waiting results that keep their task's memory, so that the caller's thread frees it; see
/// `Task::is_light`.
const KEPT_MAX: usize = 256;

/// The condition for releasing a result. Barriers compare by `commit` first, because a later commit proves the
/// leadership as well as a confirmation does. Do not reorder the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReleaseBarrier {
    /// The commit that must be durable.
    pub(super) commit: Seq,
    /// In a cluster, the number of the leadership confirmation that must have arrived (see `reads`); 0 if none is
    /// needed.
    pub(super) confirmation: u64,
}

/// Finished tasks in the order of their barriers. The assertions also run in release builds, because stopping the
/// process is better than confirming a change that could be lost.
#[derive(Default)]
pub(super) struct Completions {
    waiting: VecDeque<(ReleaseBarrier, AnyTask)>,
    /// The highest commit that was in a barrier or has become durable. No new result may wait for an earlier one.
    newest: Seq,
}

impl Completions {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// The barrier of the newest waiting result.
    pub(super) fn last(&self) -> Option<ReleaseBarrier> {
        self.waiting.back().map(|(barrier, _)| *barrier)
    }

    /// Adds a finished task, whose result is held until `barrier` is reached.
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

    /// Removes the tasks whose barriers are at most `reached`. `submitted` is the last commit that was sent to the disk
    /// or the cluster; it is only used to check `reached`.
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

    /// Removes all waiting tasks after a storage failure or a loss of leadership. The caller must fail them.
    pub(super) fn abandon(&mut self) -> Vec<AnyTask> {
        self.waiting.drain(..).map(|(_, task)| task).collect()
    }

    pub(super) fn give_back(&mut self) -> bool {
        self.waiting.give_back()
    }
}
