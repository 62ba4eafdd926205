//! The steps of workers, lookups and an operator. Each task is one step, and queues the next.

use serde_json::{Value, json};

use super::{ATTEMPT_SECONDS, SECOND_US, Simulation};
use crate::failure::Failure;
use crate::oracle::state::at;
use crate::state::{rows, text};

/// A worker calls the provider within this time of getting permission, or not at all.
const CALL_US: u64 = SECOND_US;
const LOOKUP_SECONDS: u64 = 8;

pub(super) enum Task {
    Pop,
    /// These hold the message.
    Attempt(Value),
    Call {
        message: Value,
        deadline: u64,
    },
    /// `is_own`: the worker has yet to confirm the result.
    Commit {
        message: Value,
        result: String,
        is_own: bool,
    },
    /// Sends steps, then the ack with these fields.
    Report {
        message: Value,
        steps: Vec<Value>,
        ack: Value,
    },
    /// Lists what needs a lookup.
    List,
    Claim(String),
    /// Queries the provider under a claim that returned this record.
    Query {
        record: Value,
        lookup: String,
    },
    Decide(Vec<Value>),
    /// Reconciles from the provider's complete books.
    Operate,
}

pub(crate) fn merged(mut base: Value, more: Value) -> Value {
    if let (Some(base), Value::Object(more)) = (base.as_object_mut(), more) {
        base.extend(more);
    }
    base
}

fn ownership(message: &Value) -> Value {
    json!({"ownerToken": at(message, "/operation/ownerToken"), "fence": at(message, "/operation/fence")})
}

pub(crate) fn owner_step(message: &Value, name: &str, more: Value) -> Value {
    let step = json!({"operationId": at(message, "/operation/id"), "step": name});
    merged(merged(step, ownership(message)), more)
}

/// The decision that the latest attempt had no effect.
pub(crate) fn did_not_happen(record: &Value, lookup: Option<&str>, reason: u64) -> Value {
    json!({"operationId": at(record, "/id"), "step": "reconcile", "outcome": "did_not_happen", "reconciler": "sim",
        "reason": reason.to_string(), "lookupId": lookup, "attemptId": at(record, "/attempt/id"), "fence": at(record, "/fence")})
}

pub(crate) fn found(record: &Value, result: &str) -> Value {
    json!({"operationId": at(record, "/id"), "step": "found", "resultId": result, "reconciler": "sim"})
}

pub(crate) fn is_indeterminate(record: &Value) -> bool {
    at(record, "/state") == "effect_indeterminate"
}

pub(crate) fn may_be_running(record: &Value) -> bool {
    at(record, "/attempt/callBefore").is_string()
}

impl Simulation {
    /// Takes steps, and returns the result of the last.
    fn steps(&mut self, steps: &[Value]) -> Result<Value, Failure> {
        if steps.is_empty() {
            return Ok(Value::Null);
        }
        let response = self.call("POST /api/v1/operations/batch", &json!({"steps": steps}))?;
        let results = rows(&response, "/results");
        results.iter().try_for_each(|result| self.books.observe(at(result, "/operation")))?;
        Ok(results.last().cloned().unwrap_or_default())
    }

    fn attempt_id(&self, message: &Value) -> Value {
        json!({"attemptId": (!self.setup.is_repeatable).then(|| at(message, "/operation/fence").to_string())})
    }

    pub(super) fn perform(&mut self, task: Task) -> Result<(), Failure> {
        let next = match task {
            Task::Pop => self.pop()?,
            Task::Attempt(message) => {
                let fields = json!({"attemptSeconds": ATTEMPT_SECONDS, "requireLocalCommit": self.setup.is_required_by_workers});
                let step = owner_step(&message, "attempt", merged(fields, self.attempt_id(&message)));
                let deadline = self.now() + CALL_US;
                (at(&self.steps(&[step])?, "/success") == true).then_some(Task::Call { message, deadline })
            }
            Task::Call { message, deadline } => Some(self.call_provider(message, deadline)?),
            Task::Commit { message, result, is_own } => Some(self.commit(message, &result, is_own)),
            Task::Report { message, steps, ack } => {
                self.steps(&steps)?;
                let address = json!({"consumerGroup": "billing", "transactionId": at(&message, "/transactionId"),
                    "partitionId": at(&message, "/partitionId"), "leaseId": at(&message, "/leaseId")});
                self.call("POST /api/v1/ack", &merged(address, ack))?;
                None
            }
            Task::List => {
                let mut records = self.unfinished()?;
                records.retain(|record| is_indeterminate(record) || at(record, "/recheck") == true);
                self.tasks.extend(records.iter().map(|record| Task::Claim(text(record, "/id"))));
                None
            }
            Task::Claim(id) => {
                let (lookup, sent) = (self.random.bits().to_string(), self.now());
                let step = json!({"operationId": id, "step": "lookup", "lookupId": lookup, "seconds": LOOKUP_SECONDS});
                let result = self.steps(&[step])?;
                let record = at(&result, "/operation").clone();
                if at(&result, "/success") != true {
                    self.books.coverage.contended_lookups +=
                        u64::from(at(&result, "/code") == "lookup_claimed");
                    return Ok(());
                }
                self.books.claimed(&record, self.now(), sent + LOOKUP_SECONDS * SECOND_US)?;
                Some(Task::Query { record, lookup })
            }
            Task::Query { record, lookup } => Some(Task::Decide(self.query(&record, &lookup))),
            Task::Decide(steps) => self.steps(&steps).map(|_| None)?,
            Task::Operate => {
                for record in self.unfinished()?.into_iter().filter(is_indeterminate) {
                    let step = match self.books.results(&text(&record, "/id"), u64::MAX).first() {
                        Some(result) => found(&record, result),
                        None if may_be_running(&record) => continue,
                        None => did_not_happen(&record, None, self.random.bits()),
                    };
                    self.steps(&[step])?;
                }
                None
            }
        };
        self.tasks.extend(next);
        Ok(())
    }

    fn pop(&mut self) -> Result<Option<Task>, Failure> {
        let deadline = self.now() + CALL_US;
        let route = "GET /api/v1/pop/queue/orders?consumerGroup=billing&batch=1&reserve=true&leaseSeconds=10";
        let Some(message) = rows(&self.call(route, &Value::Null)?, "/messages").first().cloned() else {
            return Ok(None);
        };
        let operation = at(&message, "/operation").clone();
        self.open.insert(text(&operation, "/id"));
        self.delivered.insert(text(&operation, "/id"));
        let ack = |status: &str| Task::Report {
            message: message.clone(),
            steps: Vec::new(),
            ack: json!({"status": status}),
        };
        Ok(match text(&operation, "/state").as_str() {
            _ if at(&operation, "/failureStepDue") == true && !self.is_fault(3) => {
                let id = text(&operation, "/id");
                self.books.cancel(&id, self.setup.lag_seconds > ATTEMPT_SECONDS)?;
                let steps =
                    vec![json!({"operationId": id, "step": "conclude", "fence": at(&operation, "/fence")})];
                Some(Task::Report { message, steps, ack: json!({"status": "failed"}) })
            }
            "terminal_failure" => Some(ack("failed")),
            _ if at(&operation, "/localCommittedAt").is_string() => Some(ack("completed")),
            "effect_confirmed" | "ack_pending" => {
                self.books.coverage.redelivered_for_commit += 1;
                Some(Task::Commit { result: text(&operation, "/evidence/resultId"), message, is_own: false })
            }
            _ if at(&operation, "/ownerToken").is_null() => None,
            _ if self.setup.is_repeatable => Some(Task::Call { message, deadline }),
            _ => Some(Task::Attempt(message)),
        })
    }

    fn call_provider(&mut self, message: Value, deadline: u64) -> Result<Task, Failure> {
        let step = |sim: &Simulation, name| vec![owner_step(&message, name, sim.attempt_id(&message))];
        let (steps, status) = if self.now() > deadline {
            (step(self, "deny"), "retry")
        } else if self.is_fault(5) {
            self.books.coverage.postponements += 1;
            (step(self, "postpone"), self.random.pick(&["retry", "failed"]))
        } else {
            // The request or the response may be lost.
            if !self.is_fault(6) {
                let lag = self.random.between(0, self.setup.lag_seconds) * SECOND_US;
                let result = self.books.call(&text(&message, "/operation/providerKey"), self.now(), lag)?;
                if !self.is_fault(2) {
                    return Ok(Task::Commit { message, result, is_own: true });
                }
            }
            if self.setup.is_repeatable { (Vec::new(), "failed") } else { (step(self, "unknown"), "retry") }
        };
        Ok(Task::Report { message, steps, ack: json!({"status": status, "retryAfterMs": 2000}) })
    }

    fn commit(&mut self, message: Value, result: &str, is_own: bool) -> Task {
        let result = json!({"resultId": result});
        let mut steps = Vec::from_iter(is_own.then(|| owner_step(&message, "confirm", result.clone())));
        if self.is_fault(3) {
            let ack = json!({"status": self.random.pick(&["failed", "dlq", "completed"])});
            return Task::Report { message, steps, ack };
        }
        let id = text(&message, "/operation/id");
        self.books.store(&id);
        if self.random.one_in(2) {
            steps.push(merged(json!({"operationId": id, "step": "commit"}), result));
            return Task::Report { message, steps, ack: json!({}) };
        }
        let evidence = merged(merged(json!({"localCommit": true}), result), ownership(&message));
        Task::Report { message, steps: Vec::new(), ack: json!({"evidence": evidence}) }
    }

    /// The steps that report a lookup.
    fn query(&mut self, record: &Value, lookup: &str) -> Vec<Value> {
        let id = text(record, "/id");
        let visible = self.books.results(&id, self.now());
        let mut steps: Vec<Value> = visible.iter().map(|result| found(record, result)).collect();
        if may_be_running(record) {
            return steps;
        }
        if at(record, "/recheck") != true {
            steps
                .extend(visible.is_empty().then(|| did_not_happen(record, Some(lookup), self.random.bits())));
        } else if visible == self.books.results(&id, u64::MAX) {
            // A real worker knows this because it has waited for the provider's longest lag.
            steps.push(json!({"operationId": id, "step": "lookup", "lookupId": lookup, "finished": true}));
        }
        steps
    }
}
