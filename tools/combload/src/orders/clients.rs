//! The producers, consumers and other clients of `orders`.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::book::{COMPLETED, CONFIRMED, WRITTEN_OFF};
use super::connection::{Connection, parse, unexpected};
use crate::LoadError;
use crate::wire::ACK_BATCH;

const PUSH: &str = "/api/v1/push";
const GROUP: &str = "billing";
const ORDERS_PER_PUSH: usize = 200;
const ORDERS_PER_POP: u64 = 64;
const LEASE_SECONDS: u64 = 15;
const TICK: Duration = Duration::from_millis(250);

/// A resent order is at most this old, which is well within the default deduplication window.
const RESEND_AGE_MAX: Duration = Duration::from_secs(1800);

/// Just above the default of `limits.body_bytes`.
const OVERSIZED_BYTES: usize = 65 << 20;

fn push_body(queue: &str, orders: Range<usize>) -> String {
    let mut body = String::from(r#"{"items":["#);
    for order in orders {
        let _ = write!(
            body,
            r#"{{"queue":"{queue}","partition":"order-{order}","transactionId":"placed-{order}","payload":{{"order":{order}}}}},"#
        );
    }
    body.pop();
    body + "]}"
}

#[derive(Deserialize)]
struct Pushed {
    status: String,
}

pub(super) async fn produce(mut connection: Connection) -> Result<(), LoadError> {
    let run = connection.run.clone();
    while run.is_producing() {
        let orders = run.book().new_orders(ORDERS_PER_PUSH);
        let body = push_body(&run.options.queue, orders.clone());
        while run.is_producing() {
            let Some(response) = connection.attempt("push", "POST", PUSH, body.as_bytes()).await? else {
                continue;
            };
            let results: Vec<Pushed> = parse("push", &response)?;
            if results.len() != orders.len()
                || results.iter().any(|it| it.status != "queued" && it.status != "duplicate")
            {
                return Err(unexpected("push", StatusCode::CREATED, &response));
            }
            let mut book = run.book();
            orders.for_each(|order| book.mark(order, CONFIRMED));
            break;
        }
    }
    Ok(())
}

/// Resends completed orders, most of whose partitions have been removed by then.
pub(super) async fn resend(mut connection: Connection) -> Result<(), LoadError> {
    let run = connection.run.clone();
    // Orders from this number on were created after this time.
    let mut marks = VecDeque::from([(0, run.started)]);
    for round in 0_usize.. {
        sleep(TICK).await;
        if run.is_over() {
            break;
        }
        let end = run.book().len();
        marks.push_back((end, Instant::now()));
        marks.retain(|(_, time)| time.elapsed() < RESEND_AGE_MAX);
        let first = marks.front().map_or(end, |(first, _)| *first);
        let spread = (0..1000).map(|step| first + (round + step) * 7919 % (end - first).max(1));
        let Some(order) = spread.into_iter().find(|order| run.book().has(*order, COMPLETED)) else {
            continue;
        };
        let body = push_body(&run.options.queue, order..order + 1);
        if let Some(response) = connection.attempt("resend", "POST", PUSH, body.as_bytes()).await? {
            let is_duplicate =
                parse::<[Pushed; 1]>("resend", &response)?.iter().all(|it| it.status == "duplicate");
            run.book().count(if is_duplicate { "duplicates" } else { "storedTwice" }, 1);
        }
    }
    Ok(())
}

#[derive(Deserialize)]
struct Popped {
    messages: Vec<Message>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    transaction_id: String,
    partition_id: String,
    lease_id: String,
    data: Payload,
}

#[derive(Deserialize)]
struct Payload {
    order: usize,
}

#[derive(Deserialize)]
struct Acked {
    success: bool,
}

/// The first word of the reason, if a consumer dead-letters this message. A replayed message succeeds.
fn failure(message: &Message, one_in: usize) -> Option<&'static str> {
    let order = message.data.order;
    (order.is_multiple_of(one_in) && !message.transaction_id.starts_with("dlq:"))
        .then_some(if (order / one_in).is_multiple_of(2) { "transient" } else { "permanent" })
}

pub(super) async fn consume(mut connection: Connection) -> Result<(), LoadError> {
    let run = connection.run.clone();
    let (queue, one_in) = (&run.options.queue, run.options.fail_one_in);
    let path = format!(
        "/api/v1/pop/queue/{queue}?consumerGroup={GROUP}&subscriptionMode=all&batch={ORDERS_PER_POP}\
         &partitions={ORDERS_PER_POP}&leaseSeconds={LEASE_SECONDS}&wait=true&timeout=500"
    );
    let padding = "x".repeat(run.options.reason_bytes);
    while !run.is_over() {
        let allowed = run.started.elapsed().as_secs_f64() * run.options.consume_rate as f64;
        if run.is_producing() && run.book().taken as f64 > allowed {
            sleep(Duration::from_millis(10)).await;
            continue;
        }
        run.book().taken += ORDERS_PER_POP;
        let response = connection.attempt("pop", "GET", &path, &[]).await?;
        let Some(response) = response.filter(|body| !body.is_empty()) else { continue };
        let Popped { messages } = parse("pop", &response)?;
        let repeated =
            messages.iter().filter(|message| run.book().has(message.data.order, COMPLETED)).count();
        run.book().count("deliveredAfterCompletion", repeated as u64);
        let acks = messages.iter().map(|message| {
            let error = failure(message, one_in).map(|kind| format!("{kind} {} {padding}", message.data.order));
            json!({
                "transactionId": message.transaction_id, "partitionId": message.partition_id, "leaseId": message.lease_id,
                "status": if error.is_some() { "dlq" } else { "completed" }, "error": error,
            })
        });
        let body = json!({"consumerGroup": GROUP, "acknowledgments": acks.collect::<Vec<_>>()}).to_string();
        // The repeat of a `completed` ack succeeds, but that of a `dlq` ack is rejected.
        let (response, is_repeat) =
            match connection.attempt("ack", "POST", ACK_BATCH, body.as_bytes()).await? {
                Some(response) => (response, false),
                None => (connection.until_accepted("ack", "POST", ACK_BATCH, body.as_bytes()).await?, true),
            };
        let mut book = run.book();
        for (message, Acked { success }) in messages.iter().zip(parse::<Vec<Acked>>("ack", &response)?) {
            let failure = failure(message, one_in);
            match failure {
                None if success => book.mark(message.data.order, COMPLETED),
                Some("permanent") if success || is_repeat => book.mark(message.data.order, WRITTEN_OFF),
                _ => {}
            }
            book.count("deadLetters", u64::from(success && failure.is_some()));
            book.count("acksWithoutEffect", u64::from(!success));
        }
    }
    Ok(())
}

/// Replays and purges dead letters at each third of the run, and continuously while the backlog drains. It ends the run.
pub(super) async fn operate(mut connection: Connection) -> Result<(), LoadError> {
    let run = connection.run.clone();
    let replay = format!("/api/v1/dlq/replay?queue={}&error=transient", run.options.queue);
    let purge = format!("/api/v1/dlq?queue={}&error=permanent", run.options.queue);
    let depth = format!("/api/v1/status/queues?queue={}", run.options.queue);
    for third in 1..=3 {
        sleep(
            Duration::from_secs_f64(run.options.seconds * f64::from(third) / 3.0)
                .saturating_sub(run.started.elapsed()),
        )
        .await;
        connection.attempt("replay", "POST", &replay, b"{}").await?;
        connection.until_accepted("purge", "DELETE", &purge, &[]).await?;
    }
    while !run.is_over() {
        sleep(4 * TICK).await;
        // An order whose push was not confirmed may still be stored, so the daemon is asked too.
        let mut is_drained = run.book().open == 0;
        if is_drained {
            let status: Value =
                parse("status", &connection.until_accepted("status", "GET", &depth, &[]).await?)?;
            let count = |name| status.pointer(&format!("/queues/0/messages/{name}")).and_then(Value::as_u64);
            is_drained = [count("pending"), count("processing")] == [Some(0); 2];
        }
        let replayed = connection.attempt("replay", "POST", &replay, b"{}").await?;
        let matched = replayed.map(|body| parse::<Value>("replay", &body)).transpose()?;
        connection.until_accepted("purge", "DELETE", &purge, &[]).await?;
        run.book().is_drained = is_drained && matched.is_some_and(|it| it.get("matched") == Some(&json!(0)));
    }
    Ok(())
}

/// Sends oversized requests, and requests of tiny items. None of them stores anything.
pub(super) async fn overload(mut connection: Connection) -> Result<(), LoadError> {
    let run = connection.run.clone();
    let list = |field: &str, item: &str| {
        format!(
            r#"{{"{field}":[{}{item}]}}"#,
            format!("{item},").repeat(run.options.hostile_bytes / (item.len() + 1))
        )
    };
    let requests = [
        (ACK_BATCH, list("acknowledgments", "{}")),
        ("/api/v1/transaction", list("operations", "{}")),
        (PUSH, list("items", "{}")),
        (PUSH, list("unknown", "[[]]")),
        (
            PUSH,
            format!(r#"{{"items":[{{"queue":"oversized","payload":"{}"}}]}}"#, "x".repeat(OVERSIZED_BYTES)),
        ),
    ];
    for (path, body) in requests.iter().cycle().take_while(|_| run.is_producing()) {
        match connection.exchange("hostile", "POST", path, body.as_bytes()).await? {
            Some((StatusCode::INTERNAL_SERVER_ERROR, body)) => {
                return Err(unexpected("hostile", StatusCode::INTERNAL_SERVER_ERROR, &body));
            }
            _ => run.book().count("hostileRequests", 1),
        }
        sleep(8 * TICK).await;
    }
    Ok(())
}

pub(super) async fn watch_memory(mut connection: Connection) -> Result<(), LoadError> {
    let run = connection.run.clone();
    while !run.is_over() {
        if let Some((StatusCode::OK, body)) =
            connection.exchange("memory", "GET", "/api/v1/status/memory", &[]).await?
        {
            run.book().observe(parse("memory", &body)?);
        }
        sleep(TICK).await;
    }
    Ok(())
}
