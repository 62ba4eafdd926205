//! One decision for many operations, which a list or a filter selects.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Args;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::Step;
use super::list::{self, Named};
use crate::failure::{Failure, bail};
use crate::live::client::found;
use crate::live::confirm::{Confirm, Plan, preview};
use crate::live::deployment::shard_of;
use crate::live::input::{name, time};
use crate::live::operations::{Filter, Scope, get, keyword};
use crate::live::print::{self, Column, PAGE_ROWS, count, plain, short, text};
use crate::live::{Client, Route, Session};
use crate::output::progress::Progress;
use crate::output::warn;

/// Decisions per request.
const BATCH_STEPS: usize = 100;

const PLANNED: &[Column] = &[
    ("ID", "/id", plain),
    ("QUEUE", "/queue", plain),
    ("GROUP", "/group", plain),
    ("KEY", "/key", short),
    ("STATE", "/state", plain),
    ("ATTEMPT", "/attemptId", plain),
    (">FENCE", "/fence", plain),
    ("RESULT", "/resultId", short),
    ("HELD", "/held", plain),
    ("REASON", "/reason", short),
];

const DECIDED: &[Column] = &[
    ("ID", "/id", plain),
    ("ATTEMPT", "/attemptId", plain),
    (">FENCE", "/fence", plain),
    ("STATE", "/state", plain),
    ("REJECTED", "/code", plain),
    ("ERROR", "/error", plain),
];

/// Selects operations by their fields.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filter")]
#[group(id = "matching", conflicts_with_all = ["ids", "file"])]
pub(super) struct Matching {
    /// Only this queue.
    #[arg(short, long, value_parser = name)]
    queue: Option<String>,
    /// Only this consumer group.
    #[arg(short, long, value_parser = name)]
    group: Option<String>,
    /// Only this state [default: indeterminate; terminal-failure for reopen; for commit and conclude, any that awaits it]
    #[arg(long, value_parser = keyword)]
    state: Option<String>,
    /// Only operations whose recorded reason contains this text (case-sensitive).
    #[arg(long, value_name = "TEXT", value_parser = name)]
    error: Option<String>,
    /// Only those first delivered at or after a time, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    received_since: Option<Timestamp>,
    /// Only those first delivered before a time, or an age such as 10m.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    received_before: Option<Timestamp>,
    /// Decide at most N operations.
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroUsize>,
}

impl Matching {
    fn operations(&self, client: &Client, step: &Step) -> Result<Vec<Value>, Failure> {
        if self.queue.is_none() && self.group.is_none() && self.state.is_none() {
            bail!("select the operations with their ids, --file, --queue, --group or --state");
        }
        let scope = Scope { queue: self.queue.clone(), group: self.group.clone() };
        scope.check(client);
        let filter = Filter::of(scope, self.state.as_deref().or(step.usual_state()), step.awaited());
        let (mut planned, limit) = (Vec::new(), self.limit.map_or(usize::MAX, NonZeroUsize::get));
        let mut seen = std::collections::HashSet::new();
        filter.search(client, &filter.route().with("keys", true).with("limit", PAGE_ROWS), |operation| {
            // An operation that changes during the search can be listed twice.
            if self.matches(operation) && seen.insert(text(&operation["id"]).to_owned()) {
                planned.push(plan(operation, &Named::default()));
            }
            Ok(planned.len() < limit)
        })?;
        Ok(planned)
    }

    fn matches(&self, operation: &Value) -> bool {
        let received = text(&operation["receivedAt"]).parse::<Timestamp>().ok();
        self.error.as_ref().is_none_or(|error| text(&operation["reason"]).contains(error))
            && self.received_since.is_none_or(|since| received.is_some_and(|received| received >= since))
            && self.received_before.is_none_or(|before| received.is_some_and(|received| received < before))
    }
}

/// The decision for one operation. It names the revision, attempt and fence that the user checked, or else the current ones.
fn plan(operation: &Value, named: &Named) -> Value {
    let mut planned = json!({
        "id": operation["id"],
        "queue": operation["queue"],
        "group": operation["group"],
        "key": operation["key"],
        "state": operation["state"],
        "reason": operation["reason"],
        "attemptId": named.attempt.as_deref().or(operation["attempt"]["id"].as_str()),
        "fence": named.fence.or(operation["fence"].as_u64()),
        "revision": named.revision.as_deref().or(operation["revision"].as_str()),
        "resultId": named.result_id,
    });
    for field in ["shard", "held", "decidedBy", "failureStepAt"] {
        if let Some(value) = operation.get(field) {
            planned[field] = value.clone();
        }
    }
    planned
}

/// The operations of a bulk decision.
pub(super) struct Selected {
    planned: Vec<Value>,
    /// The results of the ids that the daemon does not know.
    unknown: Vec<Value>,
}

impl Selected {
    pub(super) fn read(
        client: &Client,
        step: &Step,
        (ids, file, matching): (&[uuid::Uuid], Option<&PathBuf>, &Matching),
    ) -> Result<Selected, Failure> {
        let all = match file {
            Some(path) => list::read(path)?,
            None if ids.is_empty() => {
                return Ok(Selected { planned: matching.operations(client, step)?, unknown: Vec::new() });
            }
            None => ids.iter().map(|id| Named { id: *id, ..Named::default() }).collect(),
        };
        let (mut selected, mut seen) =
            (Selected { planned: Vec::new(), unknown: Vec::new() }, HashMap::new());
        for named in &all {
            let id = named.id.to_string();
            if named.result_id.is_some() && !step.takes_result() {
                bail!(
                    "operation {id} is listed with a result id, which contradicts this decision; remove it from the list"
                );
            }
            if let Some(word) = named.placeholder() {
                bail!(
                    "operation {id} is listed with the result id {word:?}, which looks like no result; remove it from the list, \
                     or add a prefix such as `id-` if it really is an id"
                );
            }
            if named.happened.is_some_and(|happened| happened != step.takes_result()) {
                bail!(
                    "operation {id} is listed with an outcome that contradicts this decision; use one list for each outcome"
                );
            }
            match seen.insert(named.id, named) {
                Some(earlier) if earlier == named => {}
                Some(_) => {
                    bail!("operation {id} is listed twice with different values; decide it separately");
                }
                None => match found(get(client, &id))? {
                    Some(operation) => selected.planned.push(plan(&operation, named)),
                    None => selected.unknown.push(json!({
                        "id": id, "applied": false, "code": "no_such_operation", "error": "it is unknown or has expired",
                    })),
                },
            }
        }
        Ok(selected)
    }

    /// Shows or applies the decision. Returns false if it was rejected for any operation.
    pub(super) fn decide(
        self,
        session: &Session,
        step: &Step,
        by: &str,
        confirm: Confirm,
    ) -> Result<bool, Failure> {
        let Selected { planned, unknown } = self;
        let is_complete = unknown.is_empty();
        for result in &unknown {
            warn(&format!("operation {} is unknown or has expired", text(&result["id"])));
        }
        let caution = step.caution(&planned, confirm);
        let plan = Plan {
            action: format!(
                "{} {} as {by:?} and {}{caution}",
                step.verb(),
                count(planned.len() as u64, "operation"),
                step.effect
            ),
            details: match confirm.is_dry_run() {
                true => print::table(PLANNED, &planned),
                false => preview(PLANNED, &planned, planned.len()),
            },
            affected: json!({"operations": planned}),
        };
        let is_applied = confirm.only_if(!planned.is_empty()).run(session, plan, || {
            let mut results = unknown;
            let sent = send(&session.client, step, by, &planned, &mut results);
            let is_applied = report(session, step, &results)?;
            sent.map(|()| is_applied)
        })?;
        Ok(is_applied && is_complete)
    }
}

/// Sends the decisions in batches, and appends a result for each.
fn send(
    client: &Client,
    step: &Step,
    by: &str,
    planned: &[Value],
    results: &mut Vec<Value>,
) -> Result<(), Failure> {
    let progress = Progress::new("deciding");
    let mut done = 0;
    for (client, batch) in client.batches(planned.iter().map(|it| (shard_of(it), it)).collect(), BATCH_STEPS)
    {
        progress.set(done as u64, planned.len() as u64);
        let steps = batch.iter().map(|planned| {
            let own =
                ["attemptId", "fence", "revision", "resultId"].map(|field| (field, planned[field].clone()));
            let address = [("operationId", planned["id"].clone()), ("step", step.name.into())];
            step.body(by, own.into_iter().chain(address))
        });
        let body = json!({"steps": steps.collect::<Vec<_>>()});
        let response = client.post(&Route::api(&["operations", "batch"]), body).map_err(|failure| {
            failure.note(format!("the last {} of {} have no result", planned.len() - done, planned.len()))
        })?;
        results.extend(
            batch.iter().enumerate().map(|(index, planned)| result(planned, &response["results"][index])),
        );
        done += batch.len();
    }
    Ok(())
}

fn result(planned: &Value, response: &Value) -> Value {
    let operation = &response["operation"];
    let is_unchanged = operation["unchanged"] == true;
    json!({
        "id": planned["id"],
        "attemptId": planned["attemptId"],
        "fence": planned["fence"],
        "applied": response["success"] == true && !is_unchanged,
        "unchanged": is_unchanged,
        "state": operation["state"],
        "verdict": operation["verdict"],
        "code": response["code"],
        "error": response["error"],
    })
}

/// Prints the results, and returns whether none was rejected.
fn report(session: &Session, step: &Step, results: &[Value]) -> Result<bool, Failure> {
    let (applied, rest): (Vec<_>, Vec<_>) = results.iter().partition(|result| result["applied"] == true);
    let (unchanged, rejected): (Vec<_>, Vec<_>) =
        rest.into_iter().partition(|result| result["unchanged"] == true);
    let mut summary =
        format!("Applied {}; {} rejected.", count(applied.len() as u64, "decision"), rejected.len());
    if !unchanged.is_empty() {
        let operations = count(unchanged.len() as u64, "operation");
        summary.push_str(&format!(" Nothing was recorded for {operations} that already had this decision."));
    }
    let doubled = results.iter().filter(|result| result["verdict"] == "double_effect").count();
    if doubled > 0 {
        warn(&format!("the verdict of {} is double_effect", count(doubled as u64, "operation")));
    }
    if step.name == "reopen" && !applied.is_empty() {
        summary
            .push_str(" If their messages are dead letters, deliver them again with `combctl dlq replay`.");
    }
    // The rejected ones come last, next to the summary.
    let ordered: Vec<Value> =
        applied.iter().chain(&unchanged).chain(&rejected).map(|result| (*result).clone()).collect();
    let response = json!({"applied": applied.len(), "unchanged": unchanged.len(), "rejected": rejected.len(), "results": results});
    print::result(session.output, &response, &[print::table(DECIDED, &ordered), summary])?;
    Ok(rejected.is_empty())
}
