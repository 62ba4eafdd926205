//! Messages looked at, dead letters removed and moved, and queues that are born between two pops, against the real daemon
//! over HTTP and through its restarts.

mod births;
mod damage;
mod kills;
mod letters;
mod pages;
mod reasons;
mod stored;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use testkit::api::{Api, DeadLetter};
use testkit::lane::Lane;

fn encoded(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

/// The path of a message.
fn path(partition: &str, transaction: &str) -> String {
    format!("/api/v1/messages/{}/{}", encoded(partition), encoded(transaction))
}

/// Pushes messages and gives each of them up; their dead letters, oldest first.
async fn dead_letters(lane: &Lane, ids: &[&str]) -> Vec<DeadLetter> {
    lane.push(ids).await;
    for id in ids {
        let popped = lane.pop(1).await;
        assert_eq!(popped.ids(), [*id]);
        assert!(lane.settle(&popped, &[(id, "dlq")]).await[0].dlq);
    }
    let mut letters = lane.dead_letters().await;
    letters.reverse();
    letters
}

fn id(letter: &DeadLetter) -> &str {
    letter.rest["id"].as_str().unwrap()
}

/// Moves a dead letter with this body.
async fn replay(api: &Api, id: &str, body: &str) -> (u16, Value) {
    let answer = api.post_text(&format!("/api/v1/dlq/{id}/replay"), body.to_owned()).await;
    (answer.status.as_u16(), answer.json())
}
