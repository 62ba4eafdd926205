//! Pops that leave their size to the broker, which is what the client does unless told otherwise.

use queen_mq::{PushItem, SubscriptionMode};
use serde_json::json;
use testkit::unique;

use super::{Client, numbered};

#[tokio::test]
async fn a_pop_that_says_nothing_gets_many_partitions_and_is_told_how_many() {
    let client = Client::new();
    let queue = unique("auto");
    let items = (0..30).map(|n| PushItem::new(&queue, json!({"n": n})).partition(format!("p{n}")));
    client.queue(&queue).push_items(items.collect()).await.unwrap();
    let pop = client.queue(&queue).group("g").subscription_mode(SubscriptionMode::All).wait(false);
    let outcome = pop.pop_result().await.unwrap();
    let said = outcome.autopilot.unwrap();
    assert_eq!((outcome.messages.len(), said.partitions, said.batch, said.wait_ms), (30, 30, 100, Some(100)));
    assert!(pop.pop_result().await.unwrap().autopilot.is_none(), "nothing to say it in");
}

#[tokio::test]
async fn a_size_that_was_set_is_kept() {
    let client = Client::new();
    let queue = unique("fixed");
    for partition in ["a", "b"] {
        client.queue(&queue).partition(partition).push_many(numbered(0..5)).await.unwrap();
    }
    let pop =
        |group: &str| client.queue(&queue).group(group).subscription_mode(SubscriptionMode::All).wait(false);
    let narrow = pop("narrow").partitions(1).pop_result().await.unwrap();
    assert_eq!((narrow.messages.len(), narrow.autopilot.unwrap().partitions), (5, 1));
    let small = pop("small").batch(7).pop_result().await.unwrap();
    assert_eq!((small.messages.len(), small.autopilot.unwrap().batch), (7, 7));
    let off = pop("off").autopilot(false).pop_result().await.unwrap();
    assert_eq!((off.messages.len(), off.autopilot.is_none()), (1, true));
}
