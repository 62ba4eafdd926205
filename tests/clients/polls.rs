//! Long polls.

use std::time::{Duration, Instant};

use queen_mq::{QueueBuilder, QueueOptions};
use testkit::unique;
use tokio::task::JoinHandle;

use super::{Client, ids};

/// Starts a long poll, which fails unless it is woken before its deadline.
fn start(pop: QueueBuilder) -> JoinHandle<Vec<String>> {
    tokio::spawn(async move {
        let begun = Instant::now();
        let popped = pop.wait(true).poll_timeout(Duration::from_secs(25)).pop().await.unwrap();
        assert!(begun.elapsed() < Duration::from_secs(24), "the poll was not woken");
        ids(&popped).into_iter().map(str::to_owned).collect()
    })
}

/// Starts the daemon's only long poll and waits until it is parked.
async fn parked(client: &Client, pop: QueueBuilder) -> JoinHandle<Vec<String>> {
    let poll = start(pop);
    client.wait_for_polls(1).await;
    poll
}

#[tokio::test]
async fn a_push_wakes_a_poll_long_before_its_deadline() {
    let client = Client::alone();
    let queue = unique("wake");
    let poll = parked(&client, client.queue(&queue)).await;
    client.put(&queue, &["m1"]).await;
    assert_eq!(poll.await.unwrap(), ["m1"]);
}

#[tokio::test]
async fn a_push_wakes_a_poll_of_one_partition_that_does_not_exist_yet() {
    let client = Client::alone();
    let queue = unique("wake-partition");
    let poll = parked(&client, client.queue(&queue).partition("p")).await;
    client.queue(&queue).partition("other").push(1).await.unwrap();
    client.queue(&queue).partition("p").push(2).await.unwrap();
    assert_eq!(poll.await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_push_wakes_a_poll_by_namespace() {
    let client = Client::alone();
    let namespace = unique("wake-space");
    let poll = parked(&client, client.queue_opt(None).namespace(&namespace).group("g")).await;
    client.put(&format!("{namespace}.task"), &["m1"]).await;
    assert_eq!(poll.await.unwrap(), ["m1"]);
}

#[tokio::test]
async fn a_quiet_poll_ends_empty_at_its_deadline() {
    let client = Client::new();
    let begun = Instant::now();
    let pop = client.queue(unique("quiet")).wait(true).poll_timeout(Duration::from_secs(2));
    assert!(pop.pop().await.unwrap().is_empty());
    // The default timeout is 30 seconds.
    assert!((1500..25_000).contains(&begun.elapsed().as_millis()), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn an_expiring_lease_wakes_a_poll() {
    let client = Client::new();
    let queue =
        client.configured("wake-expiry", QueueOptions { lease_time: Some(1), ..Default::default() }).await;
    client.put(&queue, &["m1"]).await;
    assert_eq!(client.take(&queue, None, 1).await.len(), 1);
    assert_eq!(start(client.queue(&queue)).await.unwrap(), ["m1"]);
}

#[tokio::test]
async fn an_ack_that_releases_a_lease_wakes_a_poll() {
    let client = Client::alone();
    let queue = unique("wake-release");
    client.put(&queue, &["m1", "m2"]).await;
    let held = client.take(&queue, None, 1).await;
    let poll = parked(&client, client.queue(&queue)).await;
    client.ack(&held[0]).await.unwrap();
    assert_eq!(poll.await.unwrap(), ["m2"]);
}

#[tokio::test]
async fn one_message_wakes_one_of_many_polls_and_the_others_go_on_waiting() {
    let client = Client::alone();
    let queue = unique("many-polls");
    let mut polls: tokio::task::JoinSet<_> = (0..5).map(|_| start(client.queue(&queue))).collect();
    client.wait_for_polls(5).await;
    client.put(&queue, &["m1"]).await;
    assert_eq!(polls.join_next().await.unwrap().unwrap().unwrap(), ["m1"]);
    client.wait_for_polls(4).await;
    assert!(polls.try_join_next().is_none());
}

#[tokio::test]
async fn a_poll_that_gave_up_takes_no_message_with_it() {
    let client = Client::alone();
    let queue = unique("gave-up");
    for _ in 0..5 {
        let poll = parked(&client, client.queue(&queue)).await;
        poll.abort();
        let _ = poll.await;
        client.wait_for_polls(0).await;
    }
    client.put(&queue, &["m1"]).await;
    assert_eq!(ids(&client.take(&queue, None, 1).await), ["m1"]);
}
