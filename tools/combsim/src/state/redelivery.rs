//! A worker that retries messages through timers, on a queue that a producer keeps full.
//!
//! Invariants:
//! - A timer with the id of the message that its transaction acknowledges delivers that message once more.
//! - No push is accepted ahead of a timer that waits for capacity.

use std::collections::VecDeque;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::{ROUND_SECONDS, ROUNDS, Simulation, number, rows, text};
use crate::failure::{Failure, Invariant, check};
use crate::oracle::state::at;

const MAX_BACKLOG: usize = 3;
const TURNS: u64 = 12;

impl Simulation {
    pub(super) fn redeliver_through_timers(&mut self) -> Result<(), Failure> {
        let options = json!({"maxBacklog": {"messages": MAX_BACKLOG}});
        self.call("POST /api/v1/configure", &json!({"queue": "hooks", "options": options}))?;
        // The ids in the order in which they must arrive. Those beyond the limit are timers that wait.
        let (mut expected, mut pushed, mut scheduled) = (VecDeque::new(), 0, None);
        for turn in 0..TURNS {
            self.advance_to((ROUNDS + 2 + turn) * ROUND_SECONDS);
            if self.random.one_in(4) {
                self.restart()?;
            }
            expected.extend(scheduled.take());
            (0..20).try_for_each(|_| self.step())?;
            let popped =
                self.call("GET /api/v1/pop/queue/hooks?subscriptionMode=all&batch=1", &Value::Null)?;
            let message = rows(&popped, "/messages").first();
            let (id, next) = (message.map(|message| number(message, "/transactionId")), expected.pop_front());
            check(id == next, Invariant::CursorOrder, || format!("received {id:?}, expected {next:?}"))?;
            if let Some(message) = message {
                scheduled = id.filter(|_| self.random.one_in(2));
                self.ack_and_schedule(message, scheduled.is_some())?;
            }
            while self.push_hook(pushed)? {
                expected.push_back(pushed);
                pushed += 1;
                check(expected.len() <= MAX_BACKLOG, Invariant::RefusedPush, || {
                    format!("a push took the capacity of a due timer: {expected:?}")
                })?;
            }
            check(expected.len() >= MAX_BACKLOG, Invariant::RefusedPush, || {
                format!("a push was rejected with a backlog of {expected:?}")
            })?;
        }
        Ok(())
    }

    fn ack_and_schedule(&mut self, message: &Value, schedules: bool) -> Result<(), Failure> {
        let id = text(message, "/transactionId");
        let ack = json!({"type": "ack", "transactionId": id, "status": "completed",
            "partitionId": at(message, "/partitionId"), "leaseId": at(message, "/leaseId")});
        let timer = json!({"op": "schedule", "queue": "hooks", "timerKey": id, "txn": id, "delayMs": 5000,
            "payload": BASE64_STANDARD.encode("0")});
        let body = json!({"operations": [ack], "timers": Vec::from_iter(schedules.then_some(timer))});
        let response = self.call("POST /api/v1/transaction", &body)?;
        check(at(&response, "/success") == true, Invariant::Lease, || response.to_string())
    }

    /// Returns whether the push was accepted.
    fn push_hook(&mut self, id: u64) -> Result<bool, Failure> {
        let item = json!({"queue": "hooks", "transactionId": id.to_string(), "payload": 0});
        let pending = self.server.send("POST /api/v1/push", &json!({"items": [item]}));
        while pending.get().is_none() {
            self.step()?;
        }
        Ok(pending.get().is_some_and(|(status, _)| *status == 201))
    }
}
