//! A worker as a process of its own, which gets so far and is then killed.
//!
//! Method: the test program starts itself again with one test alone, which is ignored otherwise. It does its work, says how far it
//! got, and waits for the signal; nothing of it runs after that, no destructor and no farewell to the daemon.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde::{Deserialize, Serialize};
use serde_json::json;
use testkit::api::Api;
use testkit::desk::Desk;

use crate::books::Books;

/// Where a worker finds what it is to do.
const ORDER: &str = "EVIDENCE_TEST_WORKER";

/// What it says when it got there.
const REACHED: &str = "the worker got there";

/// How far a worker gets before it dies.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Until {
    /// It took a message and committed its effect to its books. Nobody else knows.
    Committed,
    /// It took a message, committed what is needed to go on, and said so.
    HandedOff,
    /// It claimed an operation that others left to it and announced that it would publish to this queue.
    Announced { operation: String, queue: String },
    /// And it published.
    Published { operation: String, queue: String },
}

#[derive(Debug, Deserialize, Serialize)]
struct Order {
    address: SocketAddr,
    queue: String,
    scratch: PathBuf,
    lease_seconds: u64,
    until: Until,
}

/// Starts a worker, lets it get so far, and kills it.
pub(crate) fn run_and_kill(desk: &Desk, scratch: &Path, lease_seconds: u64, until: Until) {
    let order = Order {
        address: desk.lane.api.daemon.address(),
        queue: desk.lane.queue.clone(),
        scratch: scratch.to_owned(),
        lease_seconds,
        until,
    };
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "worker::works_until_it_is_killed", "--ignored", "--nocapture"])
        .env(ORDER, serde_json::to_string(&order).unwrap())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let has_got_there = wait_for_it(&mut child);
    child.kill().unwrap(); // SIGKILL
    child.wait().unwrap();
    assert!(has_got_there, "the worker ended before {order:?}");
}

fn wait_for_it(child: &mut Child) -> bool {
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.map_while(Result::ok).any(|line| line.contains(REACHED))
}

#[tokio::test]
#[ignore = "the other tests start this as a process of its own"]
async fn works_until_it_is_killed() {
    let Ok(order) = std::env::var(ORDER) else { return };
    let order: Order = serde_json::from_str(&order).unwrap();
    let desk = Desk::elsewhere(order.address, &order.scratch, &order.queue);
    let books = Books::within(&order.scratch);
    match order.until {
        Until::Committed => {
            let job = desk.reserve_for(order.lease_seconds).await;
            books.commit(job.id(), job.message.data.clone());
        }
        Until::HandedOff => {
            let job = desk.reserve_for(order.lease_seconds).await;
            books.commit(job.id(), job.message.data.clone());
            desk.take(&job, "handoff", json!({"reference": format!("books/{}", job.id())})).await;
        }
        Until::Announced { operation, queue } => {
            publish(&desk, order.lease_seconds, &operation, &queue, false).await;
        }
        Until::Published { operation, queue } => {
            publish(&desk, order.lease_seconds, &operation, &queue, true).await;
        }
    }
    println!("{REACHED}");
    std::future::pending::<()>().await;
}

async fn publish(desk: &Desk, seconds: u64, operation: &str, queue: &str, does: bool) {
    let claimed = desk.taken(operation, "claim", &json!({"seconds": seconds})).await;
    let attempt = json!({
        "ownerToken": claimed["ownerToken"], "fence": claimed["fence"], "attemptId": "the first relay",
    });
    let opened = desk.taken(operation, "attempt", &attempt).await;
    if does {
        publish_event(&desk.lane.api, queue, opened["providerKey"].as_str().unwrap()).await;
    }
}

/// Publishes the event of an operation under the identity that it has for good. Returns the message's id.
pub(crate) async fn publish_event(api: &Api, queue: &str, key: &str) -> String {
    let event = json!([{"queue": queue, "transactionId": key, "payload": {"event": "order booked"}}]);
    api.push_items(event).await.remove(0).message_id
}
