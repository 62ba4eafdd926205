//! Groups that must receive the messages of a queue before they are registered in it.

use super::Oracle;
use crate::profile::{LATE, QUEUES};

impl Oracle {
    /// A pop by namespace returned: retention now waits for its group in all present and future queues there.
    pub(crate) fn popped_by_namespace(&mut self, group: usize, now: u64) {
        for (queue, _) in QUEUES.iter().enumerate().filter(|(_, name)| name.starts_with("sim.")) {
            self.subscribed.entry((queue, group)).or_insert(now);
        }
    }

    /// A queue was deleted: its groups read the next queue of that name from the first message.
    pub(crate) fn queue_deleted(&mut self, queue: usize) {
        let registered = self.model.queues.get(queue).into_iter().flat_map(|known| &known.registered);
        self.subscribed.extend(registered.map(|(group, since)| ((queue, *group), *since)));
        self.model.forget_queue(queue);
        if self.subscribed.contains_key(&(queue, LATE)) {
            for lane in self.model.queues.get(queue).map(|known| known.lanes.clone()).unwrap_or_default() {
                self.model.cursor(lane, LATE).high = Some(0);
            }
        }
    }
}
