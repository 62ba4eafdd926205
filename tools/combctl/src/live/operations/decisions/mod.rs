//! `combctl operations reconcile`, `terminate`, `reopen`, `commit` and `conclude`, for one operation or many.

mod bulk;
mod list;

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use self::bulk::{Matching, Selected};
use super::{Operator, describe, get, operation_id};
use crate::failure::{Failure, bail, failure};
use crate::live::confirm::{Confirm, Plan};
use crate::live::input::{name, time};
use crate::live::print::{count, plain, rows};
use crate::live::{Client, Route, Session};
use crate::output::warn;

/// The operations that a decision is about, and who makes it.
#[derive(Debug, Args)]
struct Decision {
    /// Operation ids. Without them, --file or a filter selects the operations.
    #[arg(value_name = "ID", value_parser = operation_id)]
    ids: Vec<uuid::Uuid>,
    /// File with an operation id on each line, optionally followed by its result id; or the JSON of `list`, `export` or
    /// a dry run, whose revisions, attempts and fences are kept. - reads standard input.
    #[arg(short, long, conflicts_with = "ids", value_parser = crate::arguments::path())]
    file: Option<PathBuf>,
    /// The attempt that you checked; fails if there is a newer one [default: the latest]
    #[arg(long, value_name = "ID", value_parser = name)]
    attempt: Option<String>,
    #[command(flatten)]
    operator: Operator,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    matching: Matching,
}

#[derive(Debug, Args)]
pub(crate) struct Justified {
    /// Reason to record in the ledger.
    #[arg(long, value_parser = name)]
    reason: String,
    #[command(flatten)]
    decision: Decision,
}

impl Justified {
    pub(crate) fn run(
        &self,
        session: &Session,
        name: &'static str,
        effect: &'static str,
    ) -> Result<bool, Failure> {
        self.decision
            .submit(session, &Step { name, effect, fields: vec![("reason", self.reason.as_str().into())] })
    }
}

#[derive(Debug, Args)]
pub(crate) struct Commit {
    /// The result that you stored; fails if the ledger confirmed another.
    #[arg(long, value_name = "ID", value_parser = name)]
    result_id: Option<String>,
    #[command(flatten)]
    justified: Justified,
}

impl Commit {
    pub(crate) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Justified { reason, decision } = &self.justified;
        if decision.attempt.is_some() {
            bail!("a commit names no attempt; use --result-id instead of --attempt");
        }
        let fields = vec![("reason", reason.as_str().into()), ("resultId", self.result_id.clone().into())];
        let effect =
            "record that the application's state is updated, so that workers skip their local commit";
        decision.submit(session, &Step { name: "commit", effect, fields })
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Outcome {
    Happened,
    #[value(alias = "did_not_happen")]
    DidNotHappen,
}

#[derive(Debug, Args)]
pub(crate) struct Reconcile {
    /// What the provider's records show.
    #[arg(long, ignore_case = true)]
    outcome: Outcome,
    /// The provider's id for the effect. For several operations, put these ids in --file.
    #[arg(long, value_name = "ID", value_parser = name)]
    result_id: Option<String>,
    /// The system in which you found the effect.
    #[arg(long, value_parser = name)]
    source: Option<String>,
    /// When the effect was observed.
    #[arg(long, value_name = "TIME", value_parser = time)]
    observed_at: Option<Timestamp>,
    /// Reason to record in the ledger.
    #[arg(long, value_parser = name)]
    reason: Option<String>,
    /// With did-not-happen: end the operation in the same commit, so that no worker attempts it again.
    #[arg(long, requires = "reason")]
    terminate: bool,
    /// With happened: record the result although the operation has another one, which makes it a double effect, or is
    /// terminated or has an open attempt.
    #[arg(long, conflicts_with_all = ["reason", "attempt", "matching"])]
    contrary: bool,
    #[command(flatten)]
    decision: Decision,
}

impl Reconcile {
    pub(crate) fn run(&self, session: &Session) -> Result<bool, Failure> {
        if self.terminate && (matches!(self.outcome, Outcome::Happened) || self.decision.ids.len() != 1) {
            bail!("--terminate needs --outcome did-not-happen and exactly one operation id");
        }
        let mut fields: Vec<(_, Value)> = vec![
            ("resultId", self.result_id.clone().into()),
            ("source", self.source.clone().into()),
            ("observedAt", self.observed_at.map(|time| time.to_string()).into()),
        ];
        let (outcome, effect) = match self.outcome {
            Outcome::Happened if self.contrary => {
                let effect =
                    "record the result even if it contradicts the ledger; a second result is a double effect";
                return self.decision.submit(session, &Step { name: "found", effect, fields });
            }
            Outcome::Happened => ("happened", "record that the effect happened"),
            Outcome::DidNotHappen if self.contrary || fields.iter().any(|(_, value)| !value.is_null()) => {
                bail!("--result-id, --source, --observed-at and --contrary need --outcome happened");
            }
            Outcome::DidNotHappen if self.terminate => {
                ("did_not_happen", "record that the effect did not happen, and terminate it")
            }
            Outcome::DidNotHappen => {
                ("did_not_happen", "record that the effect did not happen, which allows another attempt")
            }
        };
        fields.extend([("outcome", outcome.into()), ("reason", self.reason.clone().into())]);
        let step = Step { name: "reconcile", effect, fields };
        match self.decision.ids.first().filter(|_| self.terminate) {
            Some(id) => self.decision.submit_one(session, &step, &id.to_string(), true),
            None => self.decision.submit(session, &step),
        }
    }
}

/// What a decision records.
struct Step {
    name: &'static str,
    /// Completes the sentence "This will ... and ...".
    effect: &'static str,
    /// The fields that are the same for every operation.
    fields: Vec<(&'static str, Value)>,
}

impl Step {
    /// The name of the command.
    fn verb(&self) -> &'static str {
        if self.name == "found" { "reconcile" } else { self.name }
    }

    fn field(&self, name: &str) -> Option<&Value> {
        self.fields.iter().find(|(key, value)| *key == name && !value.is_null()).map(|(_, value)| value)
    }

    /// The state that a filter selects unless it names one.
    fn usual_state(&self) -> Option<&'static str> {
        match self.name {
            "commit" | "conclude" => None,
            "reopen" => Some("terminal_failure"),
            _ => Some("indeterminate"),
        }
    }

    /// What the operations that a filter selects must be waiting for.
    fn awaited(&self) -> Option<&'static str> {
        match self.name {
            "commit" => Some("local_commit"),
            "conclude" => Some("failure_step"),
            _ => None,
        }
    }

    fn takes_result(&self) -> bool {
        matches!(self.name, "commit" | "found")
            || self.field("outcome").is_some_and(|outcome| outcome == "happened")
    }

    /// The request for an operation, which has these fields of its own.
    fn body(&self, by: &str, own: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
        // These steps are about a result, whichever attempt produced it.
        let own = own.into_iter().filter(|(key, _)| {
            !matches!((self.name, *key), ("commit" | "found", "attemptId") | ("found", "fence"))
        });
        let by = (if self.verb() == "reconcile" { "reconciler" } else { "by" }, by.into());
        let fields = self.fields.iter().cloned().chain([by]).chain(own).filter(|(_, value)| !value.is_null());
        fields.map(|(key, value)| (key.to_owned(), value)).collect::<Map<_, _>>().into()
    }

    /// What to append to the action of a plan that reopens work which may have been cancelled; otherwise empty.
    /// If the plan will not be shown, this prints the warning itself.
    fn caution(&self, operations: &[Value], confirm: Confirm) -> String {
        if self.name != "reopen" {
            return String::new();
        }
        let causes =
            [("decidedBy", "an operator terminated"), ("failureStepAt", "the failure step has run for")];
        let mut found = Vec::new();
        for (field, cause) in causes {
            let affected = operations
                .iter()
                .filter(|it| it["state"] == "terminal_failure" && it[field].is_string())
                .count();
            if affected > 0 {
                found.push(format!("{cause} {}", count(affected as u64, "operation")));
            }
        }
        if found.is_empty() {
            return String::new();
        }
        let warning = format!(
            "{}. A replay or redelivery then runs or repeats the effect, even if the work was cancelled",
            found.join(", and ")
        );
        if !confirm.previews() {
            warn(&warning);
        }
        format!(". Warning: {warning}")
    }
}

impl Decision {
    fn submit(&self, session: &Session, step: &Step) -> Result<bool, Failure> {
        if let [id] = self.ids.as_slice() {
            return self.submit_one(session, step, &id.to_string(), false);
        }
        if self.attempt.is_some() || step.field("resultId").is_some() {
            bail!(
                "--attempt and --result-id need exactly one operation id; for several, put the values in --file"
            );
        }
        let by = self.operator.name(&session.client)?;
        let selected =
            Selected::read(&session.client, step, (&self.ids, self.file.as_ref(), &self.matching))?;
        selected.decide(session, step, &by, self.confirm)
    }

    /// The request names the revision that the user saw, so that it cannot apply to an operation that has changed.
    fn submit_one(
        &self,
        session: &Session,
        step: &Step,
        id: &str,
        terminates: bool,
    ) -> Result<bool, Failure> {
        let operation = get(&session.client, id)?;
        let client = &session.client.of(&operation);
        let by = self.operator.name(client)?;
        let attempt = self.attempt.as_deref().or(operation["attempt"]["id"].as_str());
        let seen = ["fence", "revision"].map(|field| (field, operation[field].clone()));
        let body = step.body(&by, seen.into_iter().chain([("attemptId", attempt.into())]));
        let needs_replay = step.name == "reopen" && !rows(&operation["deadLetters"]).is_empty();
        let caution = step.caution(std::slice::from_ref(&operation), self.confirm);
        let plan = Plan {
            action: format!("{} operation {id} as {by:?} and {}{caution}", step.verb(), step.effect),
            details: describe(&operation),
            affected: operation,
        };
        self.confirm.run(session, plan, || {
            let response = match terminates {
                true => reconcile_and_terminate(client, id, body),
                false => client.post(&Route::api(&["operations", id, step.name]), body),
            }?;
            let state = plain(&response["state"]);
            let mut text = match response["unchanged"] == true {
                true => format!(
                    "Nothing was recorded, because operation {id} already has this decision. It is {state}."
                ),
                false => format!("Operation {id} is now {state}."),
            };
            if response["verdict"] == "double_effect" {
                text.push_str(" Its verdict is double_effect.");
            }
            if response["localCommitRequired"] == true
                && response["localCommittedAt"].is_null()
                && response["state"] == "effect_confirmed"
            {
                text.push_str(" A worker still has to run its local commit.");
            }
            if response["failureStepDue"] == true {
                text.push_str(" A worker still has to run its failure step.");
            }
            if needs_replay {
                text.push_str(" Its message is a dead letter; deliver it again with `combctl dlq replay`.");
            }
            session.report(&response, text)
        })
    }
}

/// Takes both steps or neither, and returns the operation.
fn reconcile_and_terminate(client: &Client, id: &str, mut reconcile: Value) -> Result<Value, Failure> {
    let terminate = json!({"operationId": id, "step": "terminate", "by": reconcile["reconciler"], "reason": reconcile["reason"]});
    (reconcile["operationId"], reconcile["step"]) = (id.into(), "reconcile".into());
    let response = client.post(&Route::api(&["transaction"]), json!({"steps": [reconcile, terminate]}))?;
    match response["success"] == true {
        true => get(client, id),
        false => Err(failure!("nothing was recorded: {}", plain(&response["error"]))),
    }
}
