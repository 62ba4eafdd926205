//! A schedule that catches up after downtime, and a delayed push whose id a plain push repeats.
//!
//! Invariants:
//! - With `catchUp: "all"` and `skipIfUnfinished`, every missed occurrence runs, in order and one at a time.
//! - An id that is delayed and then pushed is delivered once, although the deduplication window ends before the delay.

use serde_json::{Value, json};

use super::{ROUND_SECONDS, SECOND_US, Simulation, rows, text};
use crate::failure::{Failure, Invariant, check};
use crate::oracle::state::at;

const MISSED: u64 = 4;

impl Simulation {
    pub(super) fn run_jobs(&mut self) -> Result<(), Failure> {
        let mut seconds = self.machine.clock.boot_us() / SECOND_US + ROUND_SECONDS;
        self.advance_to(seconds);
        self.call(
            "POST /api/v1/configure",
            &json!({"queue": "mails", "options": {"dedupWindowSeconds": 2}}),
        )?;
        let delayed = json!({"op": "push", "queue": "mails", "txn": "a", "data": 0, "delayMs": 5000});
        self.call("POST /api/v1/timers", &json!([delayed]))?;
        self.call(
            "POST /api/v1/push",
            &json!({"items": [{"queue": "mails", "transactionId": "a", "payload": 0}]}),
        )?;
        let schedule = json!({"everySeconds": 60, "catchUp": "all", "skipIfUnfinished": true});
        let declared = self.call("PUT /api/v1/schedules/reports/s", &schedule)?;
        let time = |text: &str| comb_broker::config::parse::timestamp(text).map(|time| time.0).ok();
        let first = time(&text(&declared, "/nextRuns/0"));
        seconds += 60 * MISSED;
        self.advance_to(seconds);
        self.restart()?;
        for number in 0..MISSED {
            seconds += ROUND_SECONDS;
            self.advance_to(seconds);
            if self.random.one_in(3) {
                self.restart()?;
            }
            let popped = self.pop_all("reports")?;
            let ids = Vec::from_iter(rows(&popped, "/messages").iter().map(|it| text(it, "/transactionId")));
            let times = Vec::from_iter(ids.iter().map(|id| time(id.trim_start_matches("s@"))));
            check(
                first.is_some() && times == [first.map(|us| us + number * 60 * SECOND_US)],
                Invariant::CursorOrder,
                || format!("missed occurrence {number} of {declared} was delivered as {ids:?}"),
            )?;
            let ack = json!({"transactionId": ids.first(), "status": "completed",
                "partitionId": at(&popped, "/messages/0/partitionId"), "leaseId": at(&popped, "/messages/0/leaseId")});
            self.call("POST /api/v1/ack", &ack)?;
        }
        let mails = self.pop_all("mails")?;
        check(rows(&mails, "/messages").len() == 1, Invariant::Dedup, || mails.to_string())
    }

    fn pop_all(&mut self, queue: &str) -> Result<Value, Failure> {
        (0..20).try_for_each(|_| self.step())?;
        self.call(&format!("GET /api/v1/pop/queue/{queue}?subscriptionMode=all&batch=10"), &Value::Null)
    }
}
