//! `combctl config`: policies, queues, contracts, group limits and schedules in one file.

mod batch;
mod file;
mod plan;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::batch::Batch;
use self::file::Config;
use self::plan::{Change, Phase, Planned, Planner};
use super::confirm::{Confirm, Plan};
use super::deployment::differences;
use super::input::edits;
use super::print::{self, count};
use super::{Client, Session, policies};
use crate::failure::Failure;
use crate::output::warn;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the policies, queues, contracts, group limits and schedules as TOML, or as JSON with --json.
    ///
    /// If shards differ, it warns, and exits with 1 if it had to choose a value.
    #[command(after_help = "Example:\n  combctl config export > queues.toml")]
    Export,
    /// Validate a file, and show what applying it would change.
    ///
    /// It needs a read-only token, a read-write one if a schedule differs, and an admin one if a policy does.
    #[command(after_help = "Exit status: 0 no differences, 1 differences, 2 or higher an error.")]
    Diff(Source),
    /// Make the daemon's configuration match a file.
    ///
    /// The whole file is validated first. Options that a listed queue leaves out are reset. Changes to retention,
    /// to encryption and to existing contracts and schedules need confirmation, as do removals.
    ///
    /// `namespace` and `task` follow the dotted name in a new queue, or if they do already. A queue's table holds its
    /// own values, not forced ones. Pauses are kept. `payloadJson` gives a schedule's payload as JSON text, for nulls
    /// and exact numbers. Each queue goes straight to its final options, even after a kill: if a policy changes, all
    /// policies and existing queues change in one request, after new contracts are set. Contracts end last.
    Apply {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// TOML or JSON, as `config export` prints it; - reads standard input.
    #[arg(required_unless_present = "file", value_parser = crate::arguments::path())]
    path: Option<PathBuf>,
    /// The same as PATH.
    #[arg(short, long, conflicts_with = "path", value_parser = crate::arguments::path())]
    file: Option<PathBuf>,
    /// Also remove the policies, contracts and limits that the file lacks. Queues are never deleted.
    #[arg(long)]
    prune: bool,
    /// Also remove the schedules that the file lacks, including those that workers declare when they start.
    #[arg(long)]
    prune_schedules: bool,
}

impl Source {
    fn planner<'a>(&self, session: &'a Session) -> Result<Planner<'a>, Failure> {
        let wanted = Config::read(&self.path.clone().or(self.file.clone()).unwrap_or_default())?;
        Ok(Planner { session, wanted, prune: self.prune, prune_schedules: self.prune_schedules })
    }
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        match self {
            Command::Export => {
                let config = Config::export(session)?;
                let (json, text) = match session.output.is_json {
                    true => (json!(config), String::new()),
                    false => (Value::Null, config.to_toml()?),
                };
                let differences = differences::find(&session.client)?;
                differences.values().for_each(|difference| warn(difference));
                // The file has neither pauses nor registrations.
                let is_exact = differences.keys().all(|(kind, ..)| matches!(*kind, "pause" | "registration"));
                session.report(&json, text).map(|_| is_exact)
            }
            Command::Diff(source) => {
                let planned = source.planner(session)?.plan()?;
                planned.warnings.iter().for_each(|warning| warn_once(warning));
                report(session, "Found", &planned).map(|_| planned.changes.is_empty())
            }
            Command::Apply { source, confirm } => apply(session, &source.planner(session)?, *confirm),
        }
    }
}

fn describe(planned: &Planned) -> (Value, String) {
    let mut parts: Vec<_> = planned.changes.iter().map(Change::text).collect();
    if let Some(effect) = planned.effect.as_ref().filter(|effect| effect["queuesChanged"] != 0) {
        parts.push(format!(
            "apply these together{}\n{}",
            policies::consequence(effect),
            policies::examples(effect)
        ));
    }
    (json!({"changes": planned.changes, "expiring": planned.expiring()}), print::sections(&parts))
}

fn report(session: &Session, verb: &str, planned: &Planned) -> Result<bool, Failure> {
    let (json, details) = describe(planned);
    let summary = match planned.changes.len() {
        0 => "No changes.".to_owned(),
        changes => format!("{verb} {}.", count(changes as u64, "change")),
    };
    print::result(session.output, &json, &[details, summary])
}

fn confirmed(
    session: &Session,
    confirm: Confirm,
    planned: &Planned,
    then: impl FnOnce() -> Result<bool, Failure>,
) -> Result<bool, Failure> {
    let ((affected, details), risky) =
        (describe(planned), planned.changes.iter().find(|change| change.destructive));
    let example = risky.map(|change| format!(" ({})", change.summary)).unwrap_or_default();
    let expiry = if may_expire(planned) { edits::expiry(&planned.expiring()) } else { String::new() };
    let action = format!("make {}{example}{expiry}", count(planned.changes.len() as u64, "change"));
    confirm.only_if(risky.is_some()).run(session, Plan { action, details, affected }, then)
}

fn may_expire(planned: &Planned) -> bool {
    let expiring = planned.expiring();
    expiring["messages"] != 0 || expiring["complete"] != true
}

/// Applies the changes in the order of their phases.
fn send(client: &Client, planned: &Planned) -> Result<(), Failure> {
    let of = |phase| planned.changes.iter().filter(move |change| change.phase == phase);
    // New holds are sent before retention changes, and again afterwards, when the daemon checks them against the new
    // retention. A contract may fit only the new retention or quotas, and can wait for them if nothing expires.
    if planned.changes.iter().any(|change| change.affects_discarding) {
        for contract in of(Phase::Hold) {
            if let Err(failure) = contract.apply(client)
                && may_expire(planned)
            {
                return Err(failure.note(
                    "the contract must be accepted first, because the file expires messages that it may hold",
                ));
            }
        }
    }
    let mut options = of(Phase::Policy).chain(of(Phase::ExistingQueue));
    if of(Phase::Policy).next().is_some() {
        let mut batch = Batch::default();
        options.for_each(|change| change.add_to(&mut batch));
        batch.apply(client)?;
    } else {
        options.try_for_each(|change| change.apply(client))?;
    }
    let mut rest =
        of(Phase::NewQueue).chain(of(Phase::Hold)).chain(of(Phase::Group)).chain(of(Phase::Release));
    rest.try_for_each(|change| change.apply(client))
}

/// The warnings in the daemon's response about an item.
fn warnings_about(item: &impl Display, response: &Value) -> impl Iterator<Item = String> {
    let warnings = print::rows(&response["warnings"]).iter().map(print::text);
    warnings.map(move |it| format!("{item}: {it}"))
}

/// The daemon returns the same warning for a change and for its preview.
fn warn_once(warning: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if PRINTED.lock().unwrap_or_else(PoisonError::into_inner).insert(warning.to_owned()) {
        warn(warning);
    }
}

fn apply(session: &Session, planner: &Planner<'_>, confirm: Confirm) -> Result<bool, Failure> {
    let planned = planner.plan()?;
    planned.warnings.iter().for_each(|warning| warn_once(warning));
    let confirm = confirm.only_if(planned.changes.iter().any(|change| change.destructive));
    confirmed(session, confirm, &planned, || {
        confirm.recheck(&planned.differences(), || Ok(planner.plan()?.differences()))?;
        send(&session.client, &planned)?;
        report(session, "Applied", &planned)
    })
}
