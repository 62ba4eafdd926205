//! The daemon's list of problems, for `combctl status`.

use clap::ValueEnum;
use serde_json::Value;

use super::serves;
use crate::live::print::{number, rows, text};
use crate::live::{Client, Route};
use crate::output::warn;

/// Further problems of one code are only counted; `--json` has them all.
const PRINTED_PER_CODE: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Severity {
    Critical,
    Warning,
    Info,
}

fn severity(problem: &Value) -> Severity {
    Severity::from_str(text(&problem["severity"]), false).unwrap_or(Severity::Critical)
}

pub(crate) fn order(problem: &Value) -> (Severity, String) {
    (severity(problem), text(&problem["code"]).to_owned())
}

#[derive(Default)]
pub(crate) struct Found {
    pub(crate) rows: Vec<Value>,
    omitted: u64,
    lacks_queues: bool,
    /// The leader has not finished its check of the queues, so a later request can find more.
    pub(crate) is_checking: bool,
}

/// The problems that the node and its leader know of. Without access to them, those in the public health report.
pub(crate) fn fetch(client: &Client, health: &Value) -> Found {
    let get = |path: &[&str]| client.get::<Value>(&Route::api(path)).ok();
    let own = get(&["status", "problems"]);
    let leader = (serves(health) && health["raft"]["leader"] != true).then(|| get(&["problems"])).flatten();
    let mut all = rows(&own.as_ref().unwrap_or(health)["problems"]).to_vec();
    for problem in leader.iter().flat_map(|list| rows(&list["problems"])) {
        let keys = ["code", "member", "queue", "group", "partition", "subject"];
        if !all.iter().any(|known| keys.iter().all(|key| known[key] == problem[key])) {
            all.push(problem.clone());
        }
    }
    all.sort_by_key(order);
    let is_from_leader = leader.is_some() || health["raft"]["leader"] == true;
    let list = leader.or(own).unwrap_or_default();
    let lacks_queues = serves(health) && list["queuesChecked"] == false;
    Found {
        rows: all,
        omitted: number(&list["omitted"]),
        lacks_queues,
        is_checking: lacks_queues && is_from_leader,
    }
}

/// The distinct codes of a sorted list.
pub(crate) fn codes(problems: &Value) -> String {
    let mut codes: Vec<_> =
        rows(problems).iter().map(|problem| crate::live::print::plain(&problem["code"])).collect();
    codes.dedup();
    if codes.is_empty() { "none".to_owned() } else { codes.join(", ") }
}

impl Found {
    pub(crate) fn of(rows: Vec<Value>) -> Found {
        Found { rows, ..Found::default() }
    }

    pub(crate) fn reaches(&self, threshold: Severity) -> bool {
        self.rows.iter().any(|problem| severity(problem) <= threshold)
    }

    pub(crate) fn print(&self, client: &Client) {
        let warn = |text: &str| warn(&client.label(text));
        let mut omitted = self.omitted;
        for alike in self.rows.chunk_by(|one, other| one["code"] == other["code"]) {
            omitted += alike.len().saturating_sub(PRINTED_PER_CODE) as u64;
            for problem in alike.iter().take(PRINTED_PER_CODE) {
                let [severity, code, member, cause, remedy, runbook] =
                    ["severity", "code", "member", "cause", "remedy", "runbook"]
                        .map(|key| text(&problem[key]));
                let place = if cause.contains(member) { String::new() } else { format!(" on {member}") };
                warn(&format!("{code} ({severity}){place}: {cause}; {remedy}. See {runbook}"));
            }
        }
        if omitted > 0 {
            warn(&format!("{omitted} more problems with these codes are not shown"));
        }
        if self.lacks_queues {
            warn(
                "the queues have not been checked for problems yet; try again shortly, or allow more time with --wait",
            );
        }
    }
}
