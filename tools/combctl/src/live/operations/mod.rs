//! `combctl operations`

pub(crate) mod decisions;

use std::collections::BTreeMap;
use std::io::Write as _;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::{Value, json};

use self::decisions::{Commit, Justified, Reconcile};
use super::client::connection::variable;
use super::client::found;
use super::confirm::{Confirm, Plan};
use super::contracts::lost_interval::warn_of_undelivered;
use super::input::{name, time};
use super::print::{self, Column, Listing, PAGE_ROWS, Paging, count, number, plain, rows, short, text};
use super::{Client, Route, Session, queues};
use crate::failure::{Failure, failure};
use crate::output::{buffered, warn};

const LIST: &[Column] = &[
    ("ID", "/id", plain),
    ("QUEUE", "/queue", plain),
    ("GROUP", "/group", plain),
    ("KEY", "/key", short),
    ("STATE", "/state", plain),
    ("VERDICT", "/verdict", plain),
    ("RESULT", "/evidence/resultId", short),
    ("RECEIVED", "/receivedAt", plain),
];

const HISTORY: &[Column] = &[("TIME", "/at", plain), ("EVENT", "/event", plain), ("DETAILS", "", details)];

fn details(event: &Value) -> String {
    let fields = print::flatten(event).into_iter().filter(|(key, _)| key != "at" && key != "event");
    fields.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Find open and settled operations by operation key or transaction id.
    #[command(
        after_help = "Exit status 3 means that nothing matches.\n\nExample:\n  combctl operations find 4711 --queue orders"
    )]
    Find {
        /// Operation key or transaction id.
        #[arg(value_parser = name)]
        key: String,
        #[command(flatten)]
        scope: Scope,
    },
    /// List open and recently settled operations, or those that match a filter.
    ///
    /// `--settled`, `--verdict`, a time or a final state extends it to the cold ledger.
    #[command(alias = "ls", after_help = "Example:\n  combctl operations list --state indeterminate")]
    List {
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show an operation's statement, record and history.
    Show {
        /// Operation id.
        #[arg(value_parser = operation_id)]
        id: uuid::Uuid,
    },
    /// Record whether an effect happened, after checking with the provider.
    ///
    /// A filter needs `--queue`, `--group` or `--state`. In a text file, the result id follows after a space, tab,
    /// comma or semicolon; JSON objects have `id` and optionally `revision`, `attemptId`, `fence` and `resultId`.
    /// Decisions are sent in batches of 100. An unknown id gives exit status 1.
    ///
    /// A decision is rejected, and changes nothing, if the operation has changed since it was shown or saved.
    #[command(after_help = "\
Exit status 1 means that one of several decisions was rejected.

Examples:
  combctl operations reconcile ID --outcome happened --result-id ch_4711
  combctl operations reconcile ID --outcome did-not-happen --attempt 1 --reason 'not in the list of charges'
  combctl operations reconcile --queue orders --error KeyError --outcome did-not-happen --dry-run
  combctl operations reconcile --file charges.txt --outcome happened")]
    Reconcile(Reconcile),
    /// Forbid further attempts of operations.
    #[command(
        after_help = "Example:\n  combctl operations terminate --queue orders --state conflicting --reason 'test data'"
    )]
    Terminate(Justified),
    /// Allow attempts of terminated operations again.
    #[command(
        after_help = "Example:\n  combctl operations reopen --queue orders --received-since 2h --reason fixed --dry-run"
    )]
    Reopen(Justified),
    /// Record the local commit of confirmed effects, after updating the application's own state by hand.
    ///
    /// Workers then acknowledge the messages without running their own local commit.
    #[command(after_help = "\
Examples:
  combctl operations list --awaiting local-commit
  combctl operations commit ID --result-id ch_4711 --reason 'marked as paid by hand'")]
    Commit(Commit),
    /// Record the failure step of failed operations, after updating the application's own state by hand.
    ///
    /// Their messages then become dead letters or stay in the review queue, and workers skip the step.
    #[command(after_help = "\
Examples:
  combctl operations list --awaiting failure-step
  combctl operations conclude ID --reason 'order cancelled by hand'")]
    Conclude(Justified),
    /// Record a refund or other remedy for a terminated operation or a double effect.
    Compensate(Compensate),
    /// Print open and settled operations as NDJSON, for an audit.
    ///
    /// It fails if any of the cold ledger is unreadable.
    #[command(
        after_help = "Example:\n  combctl operations export --since 2026-01-01 --before 2026-02-01 > january.ndjson"
    )]
    Export {
        #[command(flatten)]
        filter: Filter,
        /// Add operation keys from the retained messages; slower, and may expose payload data.
        #[arg(long)]
        keys: bool,
    },
}

#[derive(Debug, Default, Args)]
pub(crate) struct Scope {
    /// Only this queue.
    #[arg(short, long, value_parser = name)]
    pub(super) queue: Option<String>,
    /// Only this consumer group.
    #[arg(short, long, value_parser = name)]
    pub(super) group: Option<String>,
}

impl Scope {
    fn route(&self) -> Route {
        Route::api(&["operations"]).optional("queue", &self.queue).optional("group", &self.group)
    }

    /// Warns about a possible typo. It is not an error, because evidence outlives its queue.
    pub(super) fn check(&self, client: &Client) {
        if let Some(Err(Failure::NotFound(cause))) =
            self.queue.as_ref().map(|queue| queues::require(client, queue))
        {
            warn(&cause);
        }
    }
}

#[derive(Debug, Default, Args)]
pub(crate) struct Filter {
    #[command(flatten)]
    scope: Scope,
    /// Only this state, such as indeterminate, attempt-open or terminal-failure.
    #[arg(long, value_parser = keyword)]
    state: Option<String>,
    /// Only this verdict, such as complete, failed or double-effect.
    #[arg(long, value_parser = keyword)]
    verdict: Option<String>,
    /// Only those that wait for this: local-commit, failure-step, release (after a restore), or recheck (a lookup after a
    /// repeated attempt).
    #[arg(long, value_name = "STEP", value_parser = keyword)]
    awaiting: Option<String>,
    /// Only those that have been unresolved for longer than their contract allows.
    #[arg(long)]
    overdue: bool,
    /// Only open operations.
    #[arg(long, conflicts_with_all = ["settled", "since", "before"])]
    open: bool,
    /// Only settled operations, including archived ones.
    #[arg(long)]
    settled: bool,
    /// Only those settled at or after a time, or an age such as 7d.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    since: Option<Timestamp>,
    /// Only those settled before a time, or an age such as 1d.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    before: Option<Timestamp>,
}

pub(super) fn keyword(text: &str) -> Result<String, &'static str> {
    name(&text.to_lowercase().replace('-', "_"))
}

impl Filter {
    pub(super) fn of(scope: Scope, state: Option<&str>, awaiting: Option<&str>) -> Filter {
        Filter {
            scope,
            state: state.map(str::to_owned),
            awaiting: awaiting.map(str::to_owned),
            ..Filter::default()
        }
    }

    pub(super) fn route(&self) -> Route {
        let state = self
            .state
            .as_deref()
            .map(|state| if state == "indeterminate" { "effect_indeterminate" } else { state });
        self.scope
            .route()
            .optional("state", &state)
            .optional("verdict", &self.verdict)
            .optional("awaiting", &self.awaiting)
            .optional("overdue", &self.overdue.then_some(true))
            .optional("from", &self.since)
            .optional("to", &self.before)
    }

    fn includes_indeterminate(&self) -> bool {
        let allows = |word: &Option<String>| word.as_ref().is_none_or(|word| word.ends_with("indeterminate"));
        allows(&self.state)
            && allows(&self.verdict)
            && self.awaiting.as_ref().is_none_or(|step| step == "release")
            && self.settled() != Some(true)
    }

    /// Whether only settled or only open operations are selected.
    fn settled(&self) -> Option<bool> {
        let is_final = matches!(self.state.as_deref(), Some("acknowledged" | "terminal_failure"));
        let is_settled = is_final || self.settled || self.since.is_some() || self.before.is_some();
        (self.open || is_settled || self.state.is_some()).then_some(is_settled && !self.open)
    }

    /// Visits each matching operation once, including archived ones, until `proceed` returns false.
    pub(super) fn search(
        &self,
        client: &Client,
        route: &Route,
        mut proceed: impl FnMut(&Value) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        if (self.awaiting.is_some() || self.overdue) && !self.open && !self.settled {
            // Operations that wait for a step are not archived.
            return scan(client, route, proceed).map(drop);
        }
        if let Some(settled) = self.settled() {
            return scan(client, &route.with("settled", settled), proceed).map(drop);
        }
        // An operation that settles between the two scans is in both, so the open ones are held back.
        let (mut open, mut is_wanted) = (BTreeMap::new(), true);
        scan(client, &route.with("settled", false), |operation| {
            open.insert(text(&operation["id"]).to_owned(), operation.clone());
            Ok(true)
        })?;
        scan(client, &route.with("settled", true), |operation| {
            open.remove(text(&operation["id"]));
            is_wanted = proceed(operation)?;
            Ok(is_wanted)
        })?;
        for operation in open.values() {
            is_wanted = is_wanted && proceed(operation)?;
        }
        Ok(())
    }
}

/// Pages through a list until `proceed` returns false, and returns the daemon's warning, if any.
pub(super) fn scan(
    client: &Client,
    route: &Route,
    mut proceed: impl FnMut(&Value) -> Result<bool, Failure>,
) -> Result<Option<String>, Failure> {
    let (mut after, mut unreadable, mut warning) = (None, 0, None);
    'pages: loop {
        let page: Value = client.get(&route.optional("after", &after))?;
        warning = page["warning"].as_str().map(str::to_owned).or(warning);
        unreadable += number(&page["unreadable"]);
        for operation in rows(&page["operations"]) {
            if !proceed(operation)? {
                break 'pages;
            }
        }
        let Some(next) = page["next"].as_str() else { break };
        after = Some(next.to_owned());
    }
    match unreadable {
        0 => Ok(warning),
        _ => Err(failure!(
            "the result is incomplete: {} could not be read; run `combctl verify`",
            count(unreadable, "archived operation")
        )),
    }
}

#[derive(Debug, Args)]
pub(crate) struct Operator {
    /// Who made the decision [default: the token's subject, or $USER]
    #[arg(long, value_name = "NAME", value_parser = name)]
    by: Option<String>,
}

impl Operator {
    pub(super) fn name(&self, client: &Client) -> Result<String, Failure> {
        let subject = || {
            let identity: Value = client.has_token().then(|| client.get(&Route::root("/auth/me")))?.ok()?;
            identity["subject"].as_str().map(str::to_owned)
        };
        let name = self.by.clone().or_else(subject).or_else(|| variable("USER"));
        name.ok_or_else(|| failure!("the ledger records who made a decision; add --by NAME"))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Compensate {
    /// Operation id.
    #[arg(value_parser = operation_id)]
    id: uuid::Uuid,
    /// The provider's id for the compensation.
    #[arg(long, value_name = "ID", value_parser = name)]
    result_id: String,
    /// The system that holds the compensation.
    #[arg(long, value_parser = name)]
    source: Option<String>,
    /// Reason to record in the ledger.
    #[arg(long, value_parser = name)]
    reason: Option<String>,
    #[command(flatten)]
    operator: Operator,
    #[command(flatten)]
    confirm: Confirm,
}

impl Compensate {
    fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (client, id) = (&session.client, self.id.to_string());
        let (operation, by) = (get(client, &id)?, self.operator.name(client)?);
        let owner = client.of(&operation);
        let action = format!("record compensation {:?} for operation {id} as {by:?}", self.result_id);
        let body = json!({
            "resultId": self.result_id, "source": self.source, "reason": self.reason, "by": by, "revision": operation["revision"],
        });
        self.confirm.run(session, Plan { action, details: describe(&operation), affected: operation }, || {
            let response = owner.post(&Route::api(&["operations", &id, "compensate"]), body)?;
            let text = match response["unchanged"] == true {
                true => {
                    format!("Nothing was recorded, because operation {id} already has this compensation.")
                }
                false => format!("Recorded the compensation of operation {id}."),
            };
            session.report(&response, text)
        })
    }
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        match self {
            Command::Find { key, scope } => find(session, key, scope),
            Command::List { filter, paging } => {
                filter.scope.check(client);
                let route = filter.route().with("keys", true).with("limit", paging.page());
                let mut listing = Listing::new(*output, "operations", LIST, paging.limit());
                let add = |operation: &Value| listing.add(operation.clone(), operation);
                match filter.open
                    || filter.settled() == Some(true)
                    || filter.verdict.is_some()
                    || filter.awaiting.is_some()
                {
                    true => filter.search(client, &route, add)?,
                    false => scan(client, &route, add).map(drop)?,
                }
                let is_complete = listing.finish()?;
                if filter.includes_indeterminate() {
                    warn_of_undelivered(client, filter.scope.queue.as_deref(), filter.scope.group.as_deref());
                }
                Ok(is_complete)
            }
            Command::Show { id } => show(session, &id.to_string()),
            Command::Reconcile(reconcile) => reconcile.run(session),
            Command::Terminate(decision) => decision.run(session, "terminate", "forbid further attempts"),
            Command::Reopen(decision) => decision.run(session, "reopen", "allow attempts again"),
            Command::Commit(commit) => commit.run(session),
            Command::Conclude(decision) => decision.run(
                session,
                "conclude",
                "record that the failure is handled, so that workers skip their failure step",
            ),
            Command::Compensate(compensate) => compensate.run(session),
            Command::Export { filter, keys } => {
                filter.scope.check(client);
                let mut lines = buffered();
                filter.search(
                    client,
                    &filter.route().with("keys", keys).with("limit", PAGE_ROWS),
                    |operation| {
                        writeln!(lines, "{}", print::one_line(&operation.to_string()))?;
                        Ok(true)
                    },
                )?;
                lines.flush()?;
                Ok(true)
            }
        }
    }
}

pub(super) fn get(client: &Client, id: &str) -> Result<Value, Failure> {
    found(client.get(&Route::api(&["operations", id]).with("keys", true)))?.ok_or_else(|| {
        Failure::NotFound(format!(
            "operation {id} is unknown or has expired; to search by key, use `combctl operations find`"
        ))
    })
}

pub(super) fn operation_id(text: &str) -> Result<uuid::Uuid, &'static str> {
    text.trim().parse().map_err(|_| "expected a UUID; to search by key, use `combctl operations find`")
}

fn find(Session { client, output }: &Session, key: &str, scope: &Scope) -> Result<bool, Failure> {
    let (mut matches, mut warning) = (BTreeMap::new(), None);
    for parameter in ["key", "transactionId"] {
        warning = scan(client, &scope.route().with(parameter, key).with("keys", true), |operation| {
            matches.insert(text(&operation["id"]).to_owned(), operation.clone());
            Ok(true)
        })?;
    }
    if matches.is_empty() {
        scope.check(client);
        warning.as_deref().into_iter().for_each(warn);
        return Err(Failure::NotFound(format!(
            "no operation has the key or transaction id {key:?}; its message may be undelivered, or its evidence expired"
        )));
    }
    print::list(*output, "operations", LIST, &matches.into_values().collect::<Vec<_>>())
}

/// The record as text, with its history as a table.
pub(super) fn describe(operation: &Value) -> String {
    let mut fields = operation.as_object().cloned().unwrap_or_default();
    fields.retain(|key, value| key != "history" && !value.as_array().is_some_and(Vec::is_empty));
    print::sections(&[print::fields(&fields.into()), print::table(HISTORY, rows(&operation["history"]))])
}

fn show(Session { client, output }: &Session, id: &str) -> Result<bool, Failure> {
    let mut operation = get(client, id)?;
    let statement: Value = client.of(&operation).get(&Route::api(&["operations", id, "statement"]))?;
    let parts = [plain(&statement["statement"]), describe(&operation)];
    if let Some(operation) = operation.as_object_mut() {
        operation.insert("statement".into(), statement);
    }
    print::result(*output, &operation, &parts)
}
