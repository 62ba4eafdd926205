//! What Comb does not have yet: every call of the client for it is an error that says so, and nothing happens.

use std::time::Duration;

use queen_mq::streams::{RunOptions, Stream};
use queen_mq::{
    Error, Expiry, KvOperation, LockOperation, LockOptions, TimerOperation, TransactionBuilder, ephemeral,
};
use serde_json::json;
use testkit::unique;

use super::Client;

const TTL: Duration = Duration::from_secs(5);

/// The error for a route that the broker does not have.
#[track_caller]
fn missing<T>(result: Result<T, Error>) -> Error {
    let Err(error) = result else { panic!("a silent success") };
    let code = error.code().map(|code| code.as_str());
    assert_eq!((error.status(), code), (Some(404), Some("no_such_route")), "{error}");
    error
}

#[tokio::test]
async fn key_value_state() {
    let kv = Client::new().kv();
    let expiry = || Expiry::Seconds(5);
    missing(kv.get("ns", "k").await);
    missing(kv.get_many("ns", vec!["k".to_owned()]).await);
    missing(kv.get_prefix("ns", "k").send().await);
    missing(kv.put("ns", "k", json!(1), expiry()).send().await);
    missing(kv.put_if_absent("ns", "k", json!(1), expiry()).send().await);
    missing(kv.delete("ns", "k").send().await);
    missing(kv.incr("ns", "k", 1, expiry()).send().await);
    missing(kv.check("ns", "k", 0).await);
    missing(kv.batch(vec![KvOperation::get("ns", "k")]).await);
}

#[tokio::test]
async fn locks() {
    let client = Client::new();
    missing(client.lock("l", TTL).acquire().await);
    missing(client.lock_with("l", LockOptions::new(TTL)).acquire().await);
    missing(client.semaphore("l", 2, TTL).acquire().await);
    let locks = client.locks();
    missing(locks.get("l").await);
    missing(locks.send(LockOperation::acquire("l", 5).owner("me")).await);
    missing(locks.batch(vec![LockOperation::get("l")]).await);
}

#[tokio::test]
async fn timers() {
    let timers = Client::new().timers();
    missing(timers.schedule("q", "t", TTL).payload("1").send().await);
    missing(timers.cancel("q", "t").await);
    missing(timers.cancel_expecting("q", "t", "id").await);
    missing(timers.peek("q", "t").await);
    missing(timers.list("q").send().await);
    missing(timers.batch(vec![TimerOperation::cancel("q", "t")]).await);
}

#[tokio::test]
async fn ephemeral_queues() {
    let ephemeral = Client::new().ephemeral();
    for error in [
        missing(ephemeral.configure("q", Default::default()).await),
        missing(ephemeral.push("q", 1).send().await),
        missing(ephemeral.pop("q").wait(false).send().await),
        missing(ephemeral.queues().await),
        missing(ephemeral.depth("q").await),
        missing(ephemeral.reset("q").await),
        missing(ephemeral.delete("q").await),
    ] {
        assert!(ephemeral::is_unsupported(&error), "{error}");
    }
}

#[tokio::test]
async fn streams() {
    let client = Client::new();
    let stream = Stream::from(client.queue(unique("stream"))).map(|record| record.data.clone());
    missing(stream.run(&client, RunOptions::new(unique("query"))).await);
}

#[tokio::test]
async fn a_transaction_with_a_rider_is_refused_whole() {
    let client = Client::new();
    let queue = unique("ridden");
    let begin = || client.transaction().push(&queue, 1).unwrap();
    let expiry = || Expiry::Seconds(5);
    let kv: [TransactionBuilder; 5] = [
        begin().kv(KvOperation::get("ns", "k")),
        begin().kv_put("ns", "k", json!(1), expiry()).unwrap(),
        begin().kv_put_if_absent("ns", "k", json!(1), expiry()).unwrap(),
        begin().kv_delete("ns", "k"),
        begin().kv_check("ns", "k", 0),
    ];
    let timers = [
        begin().timer(TimerOperation::cancel("q", "t")),
        begin().schedule("q", "t", TTL, "1"),
        begin().cancel_timer("q", "t"),
    ];
    let named = kv.into_iter().map(|of| ("kv", of)).chain(timers.into_iter().map(|of| ("timers", of)));
    for (rider, transaction) in named {
        let error = transaction.commit().await.unwrap_err();
        assert_eq!(error.status(), Some(400), "{error}");
        assert!(error.to_string().contains(&format!("{rider} is not supported")), "{error}");
    }
    // A lock that cannot be had is no guard; the client says so itself.
    let unguarded = begin().guard(&client.lock("l", TTL)).commit().await;
    assert!(matches!(unguarded, Err(Error::Invalid(_))), "{unguarded:?}");
    assert!(client.take(&queue, None, 1).await.is_empty());
}
