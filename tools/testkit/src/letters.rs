//! Dead letters with long reasons. Dead letter `n` has the transaction id `m{n}` and the reason [`reason`]`(n)`.

use std::ops::Range;

use serde_json::{Value, json};

use crate::api::{Message, Verdict};
use crate::lane::Lane;

/// The partitions that one pop and one ack cover.
const PARTITIONS: usize = 64;

const FRAME: &str = "\n  at \"café\" in the order service (line 120)";

/// About 8 KB. It starts with `failure {n}:` and ends with `cause {n % 3}.`.
pub fn reason(n: usize) -> String {
    around(n, FRAME)
}

fn around(n: usize, frame: &str) -> String {
    format!("failure {n}:{} cause {}.", frame.repeat(175), n % 3)
}

/// Pushes these messages to the lane's queue and dead-letters them.
pub async fn fail(lane: &Lane, numbers: Range<usize>) {
    let item = |n: usize| {
        let partition = format!("p{}", n % PARTITIONS);
        json!({"queue": lane.queue, "partition": partition, "transactionId": format!("m{n}"), "payload": n})
    };
    for first in numbers.clone().step_by(PARTITIONS) {
        let round = first..numbers.end.min(first + PARTITIONS);
        lane.api.push_items(round.clone().map(item).collect()).await;
        fail_pushed(lane, round.len()).await;
    }
}

/// Dead-letters this many messages, one per partition, whose payloads are their numbers.
pub async fn fail_pushed(lane: &Lane, count: usize) {
    let (mut left, path, width) = (count, format!("/queue/{}", lane.queue), PARTITIONS.to_string());
    let query = [
        ("partitions", &*width),
        ("batch", &width),
        ("consumerGroup", &lane.group),
        ("subscriptionMode", "all"),
    ];
    while left > 0 {
        let messages = lane.api.pop(&path, &query).await.messages;
        // Unoptimized, serde would spend most of a test on escaping the reasons.
        let frame = json!(FRAME).to_string();
        let item = |message: &Message| {
            let error = around(message.data.as_u64().unwrap().try_into().unwrap(), frame.trim_matches('"'));
            let (id, partition, lease) = (&message.transaction_id, &message.partition_id, &message.lease_id);
            format!(
                r#"{{"transactionId":"{id}","partitionId":"{partition}","leaseId":"{lease}","status":"dlq","error":"{error}"}}"#
            )
        };
        let items = messages.iter().map(item).collect::<Vec<_>>().join(",");
        let body = format!(r#"{{"consumerGroup":"{}","acknowledgments":[{items}]}}"#, lane.group);
        let response = lane.api.post_text("/api/v1/ack/batch", body).await;
        let verdicts: Vec<Verdict> =
            serde_json::from_value(response.json()).unwrap_or_else(|_| panic!("{response:?}"));
        assert!(!verdicts.is_empty() && verdicts.iter().all(|verdict| verdict.dlq), "{verdicts:?}");
        left -= verdicts.len();
    }
}

/// The numbers and reasons of the queue's dead letters that match a query such as `&error=x`, from all pages, sorted.
pub async fn list(lane: &Lane, filter: &str) -> Vec<(usize, String)> {
    let mut all = Vec::new();
    loop {
        let path = format!("/api/v1/dlq?queue={}&limit=1000&offset={}{filter}", lane.queue, all.len());
        let page = lane.api.get(&path).await.json();
        let entry = |row: &Value| {
            let n = row["transactionId"].as_str().unwrap()[1..].parse::<usize>().unwrap();
            (n, row["errorMessage"].as_str().unwrap().to_owned())
        };
        all.extend(page["messages"].as_array().unwrap_or_else(|| panic!("{page}")).iter().map(entry));
        if page["total"] == all.len() {
            all.sort_unstable();
            return all;
        }
    }
}

/// Asserts that exactly these dead letters match, each with its whole reason.
pub async fn assert_whole(lane: &Lane, filter: &str, numbers: impl IntoIterator<Item = usize>) {
    let found = list(lane, filter).await;
    assert_eq!(Vec::from_iter(found.iter().map(|(n, _)| *n)), Vec::from_iter(numbers));
    for (n, text) in found {
        assert!(text == reason(n), "the reason of m{n} is {text:?}");
    }
}

/// Removes the queue's dead letters that match, and returns their number.
pub async fn purge(lane: &Lane, filter: &str) -> u64 {
    let purged = lane.api.delete(&format!("/api/v1/dlq?queue={}{filter}", lane.queue)).await.json();
    purged["deleted"].as_u64().unwrap_or_else(|| panic!("{purged}"))
}
