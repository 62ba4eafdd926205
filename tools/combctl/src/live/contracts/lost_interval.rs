//! The commands of `combctl contracts` that follow a restore, and what other commands show of one.

use std::collections::VecDeque;

use serde_json::{Value, json};

use crate::failure::Failure;
use crate::live::confirm::{Confirm, PREVIEW_ROWS, Plan};
use crate::live::print::{self, Column, count, number, plain, rows, short, text};
use crate::live::{Client, Route, Session, operations};
use crate::output::warn;

const HELD: &[Column] = &[
    ("QUEUE", "/queue", plain),
    ("GROUP", "/group", plain),
    (">HELD OPERATIONS", "/heldOperations", plain),
    (">UNDELIVERED IN DOUBT", "/undeliveredInDoubt", plain),
];

const PREVIEW: &[Column] =
    &[("ID", "/id", plain), ("KEY", "/key", short), ("RECEIVED", "/receivedAt", plain)];

fn route() -> Route {
    Route::api(&["lost-interval"])
}

/// The lookup period, or null.
pub(crate) fn period(client: &Client) -> Value {
    client.get::<Value>(&route()).map(|mut report| report["lookupPeriod"].take()).unwrap_or_default()
}

/// A sentence about a lookup period, or nothing for null.
pub(crate) fn describe(period: &Value) -> String {
    if period.is_null() {
        return String::new();
    }
    let doubt = match period["mayBeMove"] == true {
        true => {
            "\nthe copy counts as a move; if its original has run since, run `combctl contracts declare-restore`"
        }
        false => "",
    };
    format!(
        "lookup period: workers look up each effect before they run it, until {} (cause: {}, at {}){doubt}",
        plain(&period["endsAt"]),
        plain(&period["cause"]),
        plain(&period["beganAt"])
    )
}

/// The held work of a contract's group. It is empty unless a restore concerns the group.
pub(crate) fn held_work(contract: &Value) -> String {
    match contract["lostIntervalSince"].is_null() {
        true => String::new(),
        false => print::table(HELD, std::slice::from_ref(contract)),
    }
}

/// Warns that a list of operations lacks the messages that are in doubt but have no operation yet.
pub(crate) fn warn_of_undelivered(client: &Client, queue: Option<&str>, group: Option<&str>) {
    let Ok(report) = client.get::<Value>(&route()) else { return };
    let matches = |wanted: Option<&str>, name: &Value| wanted.is_none_or(|wanted| *name == *wanted);
    let groups = rows(&report["groups"]).iter();
    let groups = groups.filter(|row| matches(queue, &row["queue"]) && matches(group, &row["group"]));
    if let messages @ 1.. = groups.map(|row| number(&row["undeliveredInDoubt"])).sum() {
        warn(&format!(
            "a restore has also left up to {} in doubt; each is listed once a worker has received it",
            count(messages, "undelivered message")
        ));
    }
}

/// Records that a daemon may lack commits.
pub(crate) fn send_declaration(client: &Client, by: &str, reason: &str) -> Result<Value, Failure> {
    client.post(&route(), json!({"by": by, "reason": reason}))
}

pub(crate) fn declare(session: &Session, by: &str, reason: &str, confirm: Confirm) -> Result<bool, Failure> {
    let Session { client, output } = session;
    let contracts = super::matching(client, None, None)?;
    let action = format!(
        "hold all open and waiting work under {} until a lookup finds its result or you release it, and begin the lookup period",
        count(contracts.len() as u64, "contract")
    );
    confirm.run(session, Plan { action, details: String::new(), affected: contracts.into() }, || {
        let report = send_declaration(client, by, reason)?;
        print::result(
            *output,
            &report,
            &[describe(&report["lookupPeriod"]), print::table(HELD, rows(&report["groups"]))],
        )
    })
}

pub(crate) fn end(session: &Session, confirm: Confirm) -> Result<bool, Failure> {
    let client = &session.client;
    let affected: Value = client.get(&route())?;
    let action = "end the lookup period, so that workers repeat any effect of the lost interval that is pushed from now on";
    let (period, held) = (&affected["lookupPeriod"], print::table(HELD, rows(&affected["groups"])));
    if !period.is_null() {
        warn("the period begins again if work from before the restore has yet to run");
    }
    let (details, confirm) = (print::sections(&[describe(period), held]), confirm.only_if(!period.is_null()));
    confirm.run(session, Plan { action: action.into(), details, affected }, || {
        let response = client.delete(&route())?;
        let text =
            if response["ended"] == true { "Ended the lookup period." } else { "There is no lookup period." };
        session.report(&response, text.into())
    })
}

/// The operations that were held last, which an earlier list is most likely to have lacked.
fn held_operations(client: &Client, queue: &str, group: &str) -> Result<String, Failure> {
    let route = Route::api(&["operations"]).with("queue", queue).with("group", group);
    let (route, mut newest) = (route.with("awaiting", "release").with("keys", true), VecDeque::new());
    operations::scan(client, &route, |operation| {
        newest.truncate(PREVIEW_ROWS - 1);
        newest.push_front(operation.clone());
        Ok(true)
    })?;
    Ok(format!(
        "The last {} to be held:\n{}\n",
        count(newest.len() as u64, "operation"),
        print::table(PREVIEW, newest.make_contiguous())
    ))
}

/// The revision of a group's held work on each shard that has its queue.
fn revisions(client: &Client, queue: &str, group: &str) -> Result<String, Failure> {
    let mut all = Vec::new();
    for shard in client.shards(Some(queue), None)? {
        let report: Value = shard.get(&route())?;
        let own = rows(&report["groups"]).iter().find(|row| row["queue"] == queue && row["group"] == group);
        all.push(own.map_or("none", |row| text(&row["revision"])).to_owned());
    }
    Ok(all.join(","))
}

/// `contract` reads the contract of the group.
pub(crate) fn release(
    session: &Session,
    (queue, group): (&str, &str),
    contract: impl FnOnce() -> Result<Value, Failure>,
    mut body: Value,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let client = &session.client;
    // The revision is read first, so that it cannot cover work that the plan lacks.
    if confirm.previews() {
        body["revision"] = revisions(client, queue, group)?.into();
    }
    let affected = contract()?;
    let (held, undelivered) = (number(&affected["heldOperations"]), number(&affected["undeliveredInDoubt"]));
    let handed_off = match affected["contract"]["commitBoundary"] == "pending_effect" {
        true => ", and all handed-off work that no relay has claimed since the restore",
        false => "",
    };
    let action = format!(
        "release {} and up to {} of group {group:?} in queue {queue:?}{handed_off}",
        count(held, "held operation"),
        count(undelivered, "undelivered message")
    );
    let report = client.get::<Value>(&route()).unwrap_or_default();
    let is_own = |row: &Value| row["queue"] == queue && row["group"] == group;
    let groups = rows(&report["groups"]);
    if held + undelivered > 0 && groups.iter().any(|row| is_own(row) && row["isNewContract"] == true) {
        warn(
            "this contract is newer than the restored data. If a plain consumer or a group of another name did this work in the lost \
             interval, no lookup finds it and the release repeats it; reconcile that work first",
        );
    }
    if held > 0 && undelivered > 0 {
        warn(
            "some messages in doubt are not listed yet, such as those behind a held one in an ordered partition, and they run even \
             if they were cancelled; to see them first, reconcile or terminate the held operations one by one",
        );
    }
    let repeats = match report["lookupPeriod"].is_null() {
        true => {
            "Workers with a lookup ask it first, unless their library is older than 0.5.0. Otherwise every effect that was \
             not reconciled is repeated."
        }
        false => {
            "Workers look up each effect first. A worker without a lookup, or with a library before 0.5.0, repeats every effect \
             that was not reconciled."
        }
    };
    let listed =
        if held > 0 && confirm.previews() { held_operations(client, queue, group)? } else { String::new() };
    let details = format!(
        "{listed}{repeats}\nWork that your application cancelled in the lost interval will run, unless you terminate it first.\n\
         Repeated steps can add held work after you have listed it, so list it again once the groups that push it have finished.\n\
         Delayed messages and timers are not listed before they are due; cancel those again.\n\
         Bring the lost pushes back first: those that producers send after the release are not held."
    );
    confirm.run(session, Plan { action, details, affected }, || {
        let response =
            client.post(&Route::api(&["contracts", queue, group, "release"]), body)?;
        let released = count(number(&response["releasedOperations"]), "operation");
        if let operations @ 1.. = number(&response["withoutMessage"]) {
            warn(&format!(
                "the push of {} was lost; that work waits until you resend or replay it. `combctl operations list` shows it",
                count(operations, "released operation")
            ));
        }
        session.report(&response, format!("Released {released} and all undelivered messages."))
    })
}
