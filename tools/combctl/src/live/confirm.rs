//! Confirmation and `--dry-run` for destructive commands.

use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;
use comb_server::telemetry::escape;
use serde_json::{Value, json};

use super::{Client, Route, Session, print};
use crate::failure::{Failure, bail};
use crate::output::{Output, warn};

/// Rows of a plan's table.
pub(super) const PREVIEW_ROWS: usize = 20;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Confirm {
    /// Do not ask for confirmation; required without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Show what would be affected, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// What a command is about to do.
pub(crate) struct Plan {
    /// Completes the sentence "This will ...".
    pub(crate) action: String,
    /// What is affected, as text.
    pub(crate) details: String,
    /// The same for `--json`.
    pub(crate) affected: Value,
}

impl Confirm {
    /// Skips the question if the change is harmless.
    pub(crate) fn only_if(self, is_destructive: bool) -> Confirm {
        Confirm { yes: self.yes || !is_destructive, ..self }
    }

    pub(super) fn is_dry_run(self) -> bool {
        self.dry_run
    }

    /// Whether the plan is shown before anything changes.
    pub(super) fn previews(self) -> bool {
        self.dry_run || !self.yes
    }

    /// Whether the user may be asked.
    pub(super) fn may_ask(self) -> bool {
        !self.dry_run && !self.yes && io::stdin().is_terminal()
    }

    /// Makes a confirmation hold only for the revision of the object that `read` gets.
    pub(super) fn watching<T>(self, client: &Client, read: impl FnOnce() -> T) -> T {
        if self.may_ask() { client.revisions.read(read) } else { read() }
    }

    /// Like `watching`, with a request of its own. Call it before the reads for the plan, which report any error.
    pub(super) fn watch(self, client: &Client, read: impl FnOnce() -> Result<Value, Failure>) {
        if self.may_ask() {
            drop(client.revisions.read(read));
        }
    }

    /// Like `watch`, for an object that has a GET.
    pub(super) fn watch_route(self, client: &Client, route: &Route) {
        self.watch(client, || client.get(route));
    }

    /// For a change without a single object in the daemon. Call it after the confirmation, with what the plan was based on.
    pub(super) fn recheck<T: PartialEq>(
        self,
        seen: &T,
        read: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<(), Failure> {
        if !self.yes && read()? != *seen {
            bail!(
                "what the prompt showed has changed meanwhile, so nothing was changed (precondition_failed); repeat the command"
            );
        }
        Ok(())
    }

    /// Calls `apply` unless this is a dry run or the user declines.
    pub(super) fn run(
        self,
        session: &Session,
        plan: Plan,
        apply: impl FnOnce() -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let prefix = if session.client.map().is_some() { "the sharded deployment of " } else { "" };
        self.run_on(&format!("{prefix}{}", session.client.url), session.output, plan, || {
            if !self.yes {
                session.client.revisions.confirm(&session.client)?;
            }
            apply()
        })
    }

    /// Like `run`, for a change that is one DELETE request. `done` describes its success.
    pub(super) fn delete(
        self,
        session: &Session,
        plan: Plan,
        route: &Route,
        done: String,
    ) -> Result<bool, Failure> {
        self.run(session, plan, || session.report(&session.client.delete(route)?, done))
    }

    /// Like `run`, for a target that the prompt names, such as a directory.
    pub(crate) fn run_on(
        self,
        target: &str,
        output: Output,
        plan: Plan,
        apply: impl FnOnce() -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let Plan { action, details, affected } = plan;
        if self.dry_run {
            let report = json!({"dryRun": true, "action": action, "affected": affected});
            return print::result(output, &report, &[details, format!("Dry run: this would {action}.")]);
        }
        if self.yes {
            return apply();
        }
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            bail!("this would {action}; without a terminal, add --yes to confirm or --dry-run to preview");
        }
        for line in print::sections(&[details, format!("This will {action}.")]).lines() {
            writeln!(io::stderr(), "{}", escape::text(line))?;
        }
        write!(io::stderr(), "Continue on {}? [y/N] ", escape::text(target))?;
        let mut reply = String::new();
        io::stdin().read_line(&mut reply)?;
        if matches!(reply.trim().to_lowercase().as_str(), "y" | "yes") {
            return apply();
        }
        warn("cancelled; nothing was changed");
        Ok(false)
    }
}

/// A table of the first of `total` affected items.
pub(super) fn preview(columns: &[print::Column], rows: &[Value], total: usize) -> String {
    let rows = rows.get(..PREVIEW_ROWS).unwrap_or(rows);
    match total.saturating_sub(rows.len()) {
        0 => print::table(columns, rows),
        more => format!("{}... and {more} more\n", print::table(columns, rows)),
    }
}
