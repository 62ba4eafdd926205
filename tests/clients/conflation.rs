//! Consumers that want the newest message of each partition only.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use queen_mq::{Config, PushItem, Queen, QueueBuilder, SubscriptionMode};
use serde_json::json;
use testkit::unique;

use super::{Client, number, numbered};

fn newest(client: &Client, queue: &str) -> QueueBuilder {
    client.queue(queue).group("g").subscription_mode(SubscriptionMode::All).conflation(true)
}

#[tokio::test]
async fn the_client_finds_that_conflation_was_applied_also_on_an_empty_queue() {
    let client = Client::new();
    let queue = unique("newest");
    assert!(newest(&client, &queue).wait(false).pop().await.unwrap().is_empty());
    let quiet = newest(&client, &queue).poll_timeout(Duration::from_secs(1));
    assert!(quiet.pop().await.unwrap().is_empty(), "also when a long poll ends");
    client.queue(&queue).push_many(numbered(0..5)).await.unwrap();
    let popped = newest(&client, &queue).pop().await.unwrap();
    assert_eq!(popped.iter().map(number).collect::<Vec<_>>(), [4]);
    let acked = client.ack(&popped[0]).await.unwrap();
    assert_eq!((acked.success, acked.conflated), (true, Some(4)));
}

#[tokio::test]
async fn with_framed_pops_too() {
    let client = Client::new();
    let framed = Queen::connect(Config::new(client.daemon.url()).framed_pop(true)).unwrap();
    let queue = unique("newest-framed");
    let pop = framed.queue(&queue).group("g").conflation(true).wait(false);
    assert!(pop.pop().await.unwrap().is_empty());
    client.queue(&queue).push_many(numbered(0..3)).await.unwrap();
    assert_eq!(number(&pop.pop().await.unwrap()[0]), 2);
}

#[tokio::test]
async fn a_group_that_gets_every_message_keeps_doing_so() {
    let client = Client::new();
    let queue = unique("not-newest");
    assert!(client.take(&queue, Some("g"), 1).await.is_empty());
    client.queue(&queue).push_many(numbered(0..3)).await.unwrap();
    assert_eq!(newest(&client, &queue).batch(10).pop().await.unwrap().len(), 3, "and the client goes on");
}

#[tokio::test]
async fn what_cannot_be_conflated_is_an_error_that_says_why() {
    let client = Client::new();
    let queue = unique("refused");
    let alone = client.queue(&queue).conflation(true).pop().await.unwrap_err().to_string();
    assert!(alone.contains("conflation requires consumerGroup"), "{alone}");
    let blind = newest(&client, &queue).commit_on_delivery(true).pop().await.unwrap_err().to_string();
    assert!(blind.contains("conflation cannot be combined with autoAck"), "{blind}");
}

#[tokio::test]
async fn a_consumer_handles_one_message_of_each_partition() {
    let client = Client::new();
    let queue = unique("newest-consumer");
    let items = (0..40).map(|n| PushItem::new(&queue, json!({"n": n})).partition(format!("p{}", n % 8)));
    client.queue(&queue).push_items(items.collect()).await.unwrap();
    let seen: Arc<Mutex<HashMap<String, u64>>> = Arc::default();
    let of_handler = Arc::clone(&seen);
    let consumer = newest(&client, &queue).limit(8);
    let summary = consumer
        .consume(move |message| {
            of_handler.lock().unwrap().insert(message.partition.clone(), number(&message));
            async { Ok::<_, Infallible>(()) }
        })
        .await
        .unwrap();
    assert_eq!((summary.processed, summary.acked), (8, 8));
    let mut last: Vec<u64> = seen.lock().unwrap().values().copied().collect();
    last.sort_unstable();
    assert_eq!(last, (32..40).collect::<Vec<_>>());
}
