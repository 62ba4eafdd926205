//! `combctl schedules`

pub(super) mod definition;

use clap::builder::Resettable;
use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use super::client::found;
use super::confirm::{Confirm, Plan};
use super::input::document::Document;
use super::input::edits;
use super::input::{self, name};
use super::print::record::{self, Record};
use super::print::{self, Column, Paging, plain, rows, seconds, short, text};
use super::{Client, Route, Session};
use crate::arguments::headers::HeaderArgs;
use crate::failure::{Failure, bail};
use crate::output::warn;

pub(super) const LIST: &[Column] = &[
    ("QUEUE", "/queue", plain),
    ("NAME", "/name", plain),
    ("WHEN", "", when),
    ("LAST RUN", "/lastRun/at", plain),
    ("NEXT RUN", "/nextRuns/0", plain),
    ("PAUSED", "/paused", yes_or_no),
    (">SKIPPED", "/skipped", plain),
    ("LAST ERROR", "/lastError", short),
    ("DESCRIPTION", "/description", plain),
];

const SUMMARY: &[Column] = &[
    ("queue", "/queue", plain),
    ("name", "/name", plain),
    ("when", "", when),
    ("description", "/description", plain),
    ("partition", "/partition", plain),
    ("headers", "/headers", plain),
    ("catch up", "/catchUp", plain),
    ("skip if unfinished", "/skipIfUnfinished", yes_or_no),
    ("paused", "/paused", yes_or_no),
    ("created", "/createdAt", plain),
    ("last run", "/lastRun/at", plain),
    ("last transaction id", "/lastRun/transactionId", plain),
    ("skipped since", "/skipped", plain),
    ("last error", "/lastError", plain),
];

fn when(schedule: &Value) -> String {
    match schedule["cron"] {
        Value::Null => format!("every {}", seconds(&schedule["everySeconds"])),
        _ => format!("{} ({})", plain(&schedule["cron"]), plain(&schedule["timezone"])),
    }
}

fn yes_or_no(flag: &Value) -> String {
    if *flag == true { "yes" } else { "no" }.into()
}

fn next_runs(schedule: &Value) -> String {
    let lines: String =
        rows(&schedule["nextRuns"]).iter().map(|time| format!("  {}\n", plain(time))).collect();
    if lines.is_empty() { lines } else { format!("Next runs (UTC):\n{lines}") }
}

/// When it runs, in words.
fn in_words(schedule: &Value) -> String {
    let description = &schedule["description"];
    if description.is_null() { String::new() } else { format!("{}.", plain(description)) }
}

fn warn_about(schedule: &Value) {
    rows(&schedule["warnings"]).iter().map(text).for_each(warn);
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List schedules with their last and next run.
    #[command(alias = "ls")]
    List {
        /// Only the schedules of this queue.
        #[arg(value_parser = name)]
        queue: Option<String>,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show a schedule with its payload.
    Show(Schedule),
    /// Create or replace a schedule, and print when it runs.
    ///
    /// The payload defaults to {}. Replacing a schedule resets the options that are left out, and needs confirmation.
    #[command(
        alias = "create",
        after_help = "\
Examples:
  combctl schedules set reports nightly '{\"report\": \"sales\"}' --cron '30 2 * * *' --timezone Europe/Rome
  combctl schedules set imports poll --every 10m --skip-if-unfinished"
    )]
    Set(Set),
    /// Delete a schedule. A worker that declares it creates it again when it starts.
    #[command(alias = "rm")]
    Delete {
        #[command(flatten)]
        schedule: Schedule,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Stop a schedule until it is resumed, even if it is declared again.
    Pause(Schedule),
    /// Continue a paused schedule with its next occurrence.
    Resume(Schedule),
    /// Push a schedule's message now. Its next run stays the same.
    Run(Schedule),
}

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// The queue that receives the messages.
    #[arg(value_parser = name)]
    queue: String,
    /// Schedule name.
    #[arg(value_parser = name)]
    name: String,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("times").required(true))]
#[command(mut_arg("value", |payload| payload.required_unless_present(Resettable::Reset)))]
pub(crate) struct Set {
    #[command(flatten)]
    schedule: Schedule,
    #[command(flatten)]
    payload: Document,
    /// Minute, hour, day of month, month and day of week, in quotes. Sunday is 0 or 7. A time zone can follow.
    #[arg(long, group = "times", value_name = "EXPRESSION", value_parser = name)]
    cron: Option<String>,
    /// Time zone of --cron, such as Europe/Rome [default: UTC]
    #[arg(long, aliases = ["tz", "time-zone"], conflicts_with = "every", value_name = "ZONE", value_parser = name)]
    timezone: Option<String>,
    /// Run at this interval.
    #[arg(long, group = "times", value_name = "DURATION", value_parser = whole_seconds)]
    every: Option<u64>,
    /// Partition name.
    #[arg(short, long, default_value = "Default", value_parser = name)]
    partition: String,
    #[command(flatten)]
    headers: HeaderArgs,
    /// Which missed occurrences to push after downtime: the last one, all of the last 100, or none.
    #[arg(long, default_value = "one", value_name = "MODE", ignore_case = true, value_parser = ["one", "all", "none"])]
    catch_up: String,
    /// Skip an occurrence while a consumer group has not finished the previous one.
    #[arg(long)]
    skip_if_unfinished: bool,
    #[command(flatten)]
    confirm: Confirm,
}

fn whole_seconds(text: &str) -> Result<u64, &'static str> {
    let duration = input::duration(text).ok().filter(|duration| duration.subsec_nanos() == 0);
    duration.map(|duration| duration.as_secs()).ok_or("expected whole seconds, such as 30s, 10m or 1d")
}

pub(super) fn route(queue: &str, name: &str) -> Route {
    Route::api(&["schedules", queue, name])
}

/// The schedules of one queue or of all.
pub(super) fn all(client: &Client, queue: Option<&str>) -> Result<Vec<Value>, Failure> {
    record::all(client, Route::api(&["schedules"]).optional("queue", &queue))
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        let control = |schedule: &Schedule, action: &str, describe: &dyn Fn(&Value) -> String| {
            let route = Route::api(&["schedules", &schedule.queue, &schedule.name, action]);
            let changed: Record = client.change_as(Method::POST, &route, "")?;
            changed.print(*output, &print::sections(&[describe(&changed.fields), next_runs(&changed.fields)]))
        };
        match self {
            Command::List { queue, paging } => {
                let route = Route::api(&["schedules"]).optional("queue", queue);
                record::list(session, route, "schedules", LIST, paging)
            }
            Command::Show(schedule) => {
                let shown = schedule.get(client)?;
                warn_about(&shown.fields);
                let payload = shown.fields["payload"].as_str().unwrap_or("The payload cannot be decrypted.");
                let parts =
                    [print::summary(SUMMARY, &shown.fields), next_runs(&shown.fields), payload.into()];
                shown.print(*output, &print::sections(&parts))
            }
            Command::Set(set) => set.run(session),
            Command::Delete { schedule, confirm } => {
                confirm.watch_route(client, &schedule.route());
                let current = schedule.get(client)?.fields;
                let plan = Plan {
                    action: format!("delete {schedule}"),
                    details: print::table(LIST, std::slice::from_ref(&current)),
                    affected: json!({"schedule": current}),
                };
                confirm.run(session, plan, || {
                    let deleted: Record = client.change_as(Method::DELETE, &schedule.route(), "")?;
                    deleted.print(*output, &format!("Deleted {schedule}."))
                })
            }
            Command::Pause(schedule) => control(schedule, "pause", &|_| format!("Paused {schedule}.")),
            Command::Resume(schedule) => control(schedule, "resume", &|_| format!("Resumed {schedule}.")),
            Command::Run(schedule) => control(schedule, "run", &|changed| {
                format!(
                    "Pushed {:?} to queue {:?}.",
                    text(&changed["lastRun"]["transactionId"]),
                    schedule.queue
                )
            }),
        }
    }
}

impl std::fmt::Display for Schedule {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "schedule {:?} of queue {:?}", self.name, self.queue)
    }
}

impl Schedule {
    fn route(&self) -> Route {
        route(&self.queue, &self.name)
    }

    fn get(&self, client: &Client) -> Result<Record, Failure> {
        client.get(&self.route())
    }
}

impl Set {
    fn run(&self, session: &Session) -> Result<bool, Failure> {
        let (schedule, client) = (&self.schedule, &session.client);
        let payload = self.payload.read_optional()?;
        if self.skip_if_unfinished && self.payload.is_argument("false") {
            bail!(
                "--skip-if-unfinished takes no value; to turn it off, leave it out, and pass a payload of false with --file"
            );
        }
        let body = definition::request(&self.headers.added_to(json!({
            "cron": self.cron,
            "timezone": self.timezone,
            "everySeconds": self.every,
            "partition": self.partition,
            "catchUp": self.catch_up,
            "skipIfUnfinished": self.skip_if_unfinished,
            definition::PAYLOAD_JSON: payload,
        })));
        self.confirm.watch_route(client, &schedule.route());
        let checked = definition::check(client, &schedule.route(), &body)?;
        let old = found(schedule.get(client))?.map(|current| definition::of_stored(&current.fields));
        let changes = edits::differences(&json!(old), &definition::of_stored(&checked).into());
        let plan = Plan {
            action: format!("{} {schedule}", if old.is_some() { "replace" } else { "create" }),
            details: print::sections(&[edits::table(&changes), in_words(&checked), next_runs(&checked)]),
            affected: json!({"changes": changes, "description": checked["description"], "nextRuns": checked["nextRuns"]}),
        };
        warn_about(&checked);
        self.confirm.only_if(old.is_some() && !changes.is_empty()).run(session, plan, || {
            let set: Record = client.change_as(Method::PUT, &schedule.route(), body)?;
            // The check cannot always get the warnings for a spread queue that does not exist yet.
            if checked["warnings"].is_null() {
                warn_about(&set.fields);
            }
            let result = match (old, changes.is_empty()) {
                (None, _) => format!("Created {schedule}."),
                (_, true) => format!("The {schedule} is unchanged."),
                (_, false) => format!("Updated {schedule}."),
            };
            set.print(
                session.output,
                &print::sections(&[result, in_words(&set.fields), next_runs(&set.fields)]),
            )
        })
    }
}
