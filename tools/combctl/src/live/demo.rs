//! `combctl demo`: the traffic of a small shop, with the problems that the web console helps to resolve.

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::print::text;
use super::{Client, Route, Session};
use crate::failure::Failure;

const ORDERS: &str = "demo.orders";
const EMAILS: &str = "demo.emails";
const CLICKS: &str = "demo.clicks";
const AUDIT: &str = "demo.audit";
const QUEUES: [&str; 4] = [ORDERS, EMAILS, CLICKS, AUDIT];

/// These rounds run without a pause, and include every kind of failure.
const INITIAL_ROUNDS: u64 = 12;
const FIRST_ORDER: u64 = 4711;

const EMAIL_ERRORS: [&str; 4] = [
    "SMTP 451: try again later",
    "SMTP 550: mailbox unavailable",
    "SMTP 451: try again later",
    "template receipt-v2 not found",
];

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// How long to continue after the initial data; 0 exits immediately.
    #[arg(long, default_value_t = 600, value_parser = |text: &str| comb_broker::config::parse::duration_in(text, std::time::Duration::from_secs(1)))]
    seconds: u64,
}

impl Demo {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let shop = Shop(&session.client);
        let first_order = FIRST_ORDER + shop.set_up()?;
        (0..INITIAL_ROUNDS).try_for_each(|round| shop.round(round, first_order + round))?;
        let url = &session.client.url;
        let mut notice = format!(
            "Filled the demo.* queues. Open {url}/ and look for order-{first_order} under Operations."
        );
        if self.seconds > 0 {
            notice += &format!("\nSending traffic for {} seconds; press Ctrl-C to stop.", self.seconds);
        }
        session.output.print(&json!({"console": format!("{url}/"), "queues": QUEUES}), &(notice + "\n"))?;
        let began = Instant::now();
        for round in (INITIAL_ROUNDS..).take_while(|_| began.elapsed().as_secs() < self.seconds) {
            shop.round(round, first_order + round)?;
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(true)
    }
}

struct Shop<'a>(&'a Client);

impl Shop<'_> {
    /// Creates the queues and the contract, and returns the number of orders from earlier runs.
    fn set_up(&self) -> Result<u64, Failure> {
        for queue in QUEUES {
            // Orders are kept, so that their operations can show their keys.
            let options = json!({"leaseTime": 30, "retentionEnabled": queue != ORDERS, "retentionSeconds": if queue == ORDERS { 0 } else { 3600 }});
            self.post(&["configure"], json!({"queue": queue, "options": options}))?;
        }
        let contract = json!({
            "requiredEffect": "the order is charged once",
            "evidence": {"source": "payments", "requireResultId": true},
            "attemptMaxSeconds": 10,
            "indeterminate": {"order": "park", "maxAgeSeconds": 60, "lookup": "Search the payment dashboard for the provider key"},
        });
        self.0.put(&Route::api(&["contracts", ORDERS, "billing"]), contract)?;
        let orders: Value = self.0.get(&Route::api(&["resources", "queues", ORDERS]))?;
        Ok(orders.pointer("/totals/total").and_then(Value::as_u64).unwrap_or(0))
    }

    fn round(&self, round: u64, order: u64) -> Result<(), Failure> {
        let (id, customer) = (format!("order-{order}"), format!("customer-{}", order % 24));
        let purchase = json!({"order": id, "totalCents": 499 + order * 731 % 20_000, "currency": "EUR", "accountId": 9_007_199_254_740_993_u64});
        let email = json!({"to": format!("{customer}@example.com"), "order": id});
        let mut items = vec![
            json!({"queue": ORDERS, "partition": customer, "transactionId": id, "payload": purchase}),
            json!({"queue": EMAILS, "transactionId": format!("receipt-{order}"), "payload": email}),
            json!({"queue": AUDIT, "payload": {"event": "order placed", "order": id}}),
        ];
        let clicks = 50.0 + 25.0 * (round as f64 / 30.0).sin() + 10.0 * (round as f64 / 7.0).sin();
        items.splice(..0, (0..clicks as u64).map(|click| json!({"queue": CLICKS, "partition": format!("web-{}", round % 8), "payload": {"page": format!("/products/{click}")}})));
        self.post(&["push"], json!({"items": items}))?;

        let fails_every =
            |rounds: u64| round.is_multiple_of(if round < INITIAL_ROUNDS { rounds } else { 40 * rounds + 1 });
        // The extra pop picks up work that was released in the console.
        self.charge(fails_every(5))?;
        self.charge(false)?;
        self.consume(ORDERS, "shipping", 10, fails_every(7).then_some("address could not be validated"))?;
        let error = EMAIL_ERRORS.get(round as usize / 2 % EMAIL_ERRORS.len()).filter(|_| fails_every(2));
        self.consume(EMAILS, "mailer", if error.is_some() { 1 } else { 10 }, error.copied())?;
        self.consume(CLICKS, "analytics", 500, None)?;
        // This group stops, so its lag grows.
        if round < INITIAL_ROUNDS { self.consume(CLICKS, "warehouse", 10, None) } else { Ok(()) }
    }

    /// Charges the next order, if there is one.
    fn charge(&self, loses_response: bool) -> Result<(), Failure> {
        let Some(message) = &self.pop(&pop_route(ORDERS, "billing", 1).with("reserve", true))?.pop() else {
            return Ok(());
        };
        let operation = &message["operation"];
        let (id, token, fence) = (text(&operation["id"]), &operation["ownerToken"], &operation["fence"]);
        match text(&operation["state"]) {
            "terminal_failure" | "conflicting" => {
                return self.ack("billing", message, Some("the operation was terminated"));
            }
            "effect_confirmed" | "ack_pending" | "acknowledged" => return self.ack("billing", message, None),
            _ if token.is_null() => return Ok(()),
            _ => {}
        }
        let step = |name: &str, fields: &[(&str, &str)]| {
            let owner = [("ownerToken", token.clone()), ("fence", fence.clone())];
            self.post(
                &["operations", id, name],
                fields.iter().map(|(key, value)| (*key, json!(value))).chain(owner).collect(),
            )
        };
        let attempt = ("attemptId", &*fence.to_string());
        step("attempt", &[attempt])?;
        if loses_response {
            return step("unknown", &[attempt, ("reason", "the provider did not respond")]);
        }
        step("confirm", &[("resultId", &format!("ch_{id:.8}")), ("source", "payments")])?;
        self.ack("billing", message, None)
    }

    /// Completes a batch. With an error, its last message is dead-lettered.
    fn consume(&self, queue: &str, group: &str, batch: u32, error: Option<&str>) -> Result<(), Failure> {
        self.pop(&pop_route(queue, group, batch))?.last().map_or(Ok(()), |last| self.ack(group, last, error))
    }

    fn pop(&self, route: &Route) -> Result<Vec<Value>, Failure> {
        let response = self.0.send(&Method::GET, route, Bytes::new())?;
        let body: &Value = &serde_json::from_slice(response.body()).unwrap_or_default();
        match body["messages"].as_array() {
            _ if response.status() == StatusCode::NO_CONTENT => Ok(Vec::new()),
            Some(messages) if response.status().is_success() => Ok(messages.clone()),
            _ => Err(self.0.rejection(&response)),
        }
    }

    fn ack(&self, group: &str, message: &Value, error: Option<&str>) -> Result<(), Failure> {
        let ack = json!({
            "consumerGroup": group,
            "transactionId": message["transactionId"],
            "partitionId": message["partitionId"],
            "leaseId": message["leaseId"],
            "status": if error.is_some() { "dlq" } else { "completed" },
            "error": error,
        });
        self.post(&["ack"], ack)
    }

    fn post(&self, path: &[&str], body: Value) -> Result<(), Failure> {
        self.0.post(&Route::api(path), body).map(drop)
    }
}

/// Pops from a single partition, so that acknowledging the last message completes the batch.
fn pop_route(queue: &str, group: &str, batch: u32) -> Route {
    Route::api(&["pop", "queue", queue])
        .with("consumerGroup", group)
        .with("subscriptionMode", "all")
        .with("partitions", 1)
        .with("batch", batch)
}
