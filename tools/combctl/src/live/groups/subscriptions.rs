//! `combctl groups subscriptions` and `combctl groups unsubscribe`

use clap::Args;
use jiff::Timestamp;
use serde_json::Value;

use crate::failure::Failure;
use crate::live::confirm::{Confirm, Plan, preview};
use crate::live::input::{name, time};
use crate::live::print::{self, Column, count, number, plain, rows};
use crate::live::{Route, Session};

const SUMMARY: &[Column] = &[
    ("Made by pops", "/subscriptions", plain),
    ("Limit", "/subscriptionsLimit", plain),
    ("Of deleted queues", "/deletedQueues", plain),
    ("Limit", "/deletedQueuesLimit", plain),
];

const GROUPS: &[Column] = &[
    ("GROUP", "/consumerGroup", plain),
    (">MADE BY POPS", "/subscriptions", plain),
    (">OF DELETED QUEUES", "/deletedQueues", plain),
    ("LAST USED", "/lastUsedAt", plain),
];

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Only this consumer group.
    #[arg(value_parser = name)]
    group: Option<String>,
    /// Only subscriptions that no pop has used since a time, or for an age such as 3d. Use is recorded once a day.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    unused_since: Option<Timestamp>,
}

impl Selection {
    fn route(&self) -> Route {
        Route::api(&["subscriptions"])
            .optional("consumerGroup", &self.group)
            .optional("unusedSince", &self.unused_since)
    }

    pub(crate) fn list(&self, session: &Session) -> Result<bool, Failure> {
        let found: Value = session.client.get(&self.route())?;
        let parts = [print::summary(SUMMARY, &found), print::table(GROUPS, rows(&found["groups"]))];
        print::result(session.output, &found, &parts)
    }

    pub(crate) fn delete(&self, session: &Session, confirm: Confirm) -> Result<bool, Failure> {
        let found: Value = session.client.get(&self.route())?;
        let (groups, total) =
            (rows(&found["groups"]), number(&found["subscriptions"]) + number(&found["deletedQueues"]));
        let plan = Plan {
            action: format!("delete {}", count(total, "subscription")),
            details: preview(GROUPS, groups, groups.len()),
            affected: found.clone(),
        };
        confirm.run(session, plan, || {
            let response = session.client.delete(&self.route())?;
            let deleted = count(number(&response["deleted"]), "subscription");
            session.report(&response, format!("Deleted {deleted}."))
        })
    }
}
