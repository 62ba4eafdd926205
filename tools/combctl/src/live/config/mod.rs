//! `combctl config`: policies, queues, contracts and group limits in one file.

mod file;
mod plan;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::file::Config;
use self::plan::{Change, Planner};
use super::Session;
use super::confirm::{Confirm, Plan};
use super::print::{self, count};
use crate::failure::Failure;
use crate::output::warn;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the policies, queues, contracts and group limits as TOML, or as JSON with --json.
    #[command(after_help = "Example:\n  combctl config export > queues.toml")]
    Export,
    /// Validate a file, and show what applying it would change.
    #[command(after_help = "Exit status: 0 no differences, 1 differences, 2 or higher an error.")]
    Diff(Source),
    /// Make the daemon's configuration match a file.
    ///
    /// The whole file is validated first. Options that a listed queue leaves out are reset. Changes to retention,
    /// to encryption and to existing contracts need confirmation, as do removals.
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
}

impl Source {
    fn planner<'a>(&self, session: &'a Session) -> Result<Planner<'a>, Failure> {
        let wanted = Config::read(&self.path.clone().or(self.file.clone()).unwrap_or_default())?;
        Ok(Planner { client: &session.client, wanted, prune: self.prune })
    }
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        match self {
            Command::Export => {
                let config = Config::export(&session.client)?;
                let text = if session.output.is_json { String::new() } else { config.to_toml()? };
                print::result(session.output, &json!(config), &[text])
            }
            Command::Diff(source) => {
                let (changes, warnings) = source.planner(session)?.plan()?;
                warnings.iter().for_each(|warning| warn(warning));
                report(session, "Found", &changes).map(|_| changes.is_empty())
            }
            Command::Apply { source, confirm } => apply(session, &source.planner(session)?, *confirm),
        }
    }
}

fn describe(changes: &[Change]) -> (Value, String) {
    (json!({"changes": changes}), print::sections(&changes.iter().map(Change::text).collect::<Vec<_>>()))
}

fn report(session: &Session, verb: &str, changes: &[Change]) -> Result<bool, Failure> {
    let (json, details) = describe(changes);
    let summary = match changes.len() {
        0 => "No changes.".to_owned(),
        changes => format!("{verb} {}.", count(changes as u64, "change")),
    };
    print::result(session.output, &json, &[details, summary])
}

fn confirmed(
    session: &Session,
    confirm: Confirm,
    changes: &[Change],
    then: impl FnOnce() -> Result<bool, Failure>,
) -> Result<bool, Failure> {
    let ((affected, details), risky) = (describe(changes), changes.iter().find(|change| change.destructive));
    let example = risky.map(|change| format!(" ({})", change.summary)).unwrap_or_default();
    let action = format!("make {}{example}", count(changes.len() as u64, "change"));
    confirm.only_if(risky.is_some()).run(session, Plan { action, details, affected }, then)
}

fn apply(session: &Session, planner: &Planner<'_>, confirm: Confirm) -> Result<bool, Failure> {
    let (planned, warnings) = planner.plan()?;
    warnings.iter().for_each(|warning| warn(warning));
    let send = |changes: &[Change]| changes.iter().try_for_each(|change| change.apply(&session.client));
    confirmed(session, confirm, &planned, || {
        let (policies, mut rest): (Vec<_>, Vec<_>) = planned.iter().cloned().partition(Change::is_policy);
        if !policies.is_empty() {
            send(&policies)?;
            // The new policies decide which options of the queues can change.
            rest = planner.plan().map_err(|failure| failure.note("only the policies were applied"))?.0;
        }
        let is_new = |change: &&Change| !planned.iter().any(|known| known.covers(change));
        confirmed(session, confirm, &rest.iter().filter(is_new).cloned().collect::<Vec<_>>(), || {
            send(&rest)?;
            report(session, "Applied", &[policies.as_slice(), &rest].concat())
        })
    })
}
