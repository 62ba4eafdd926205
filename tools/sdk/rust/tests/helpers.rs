//! What the shared scenarios do not reach: the test daemon's failures, trace propagation, and details of routing.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod common;

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use comb_worker::testing::{Daemon, Fault};
use comb_worker::{Call, Consumer, Effect, Error, Failure, Message, Method, NoEffect, Options, Push, Worker};
use opentelemetry::trace::{FutureExt, SpanContext, TraceContextExt};
use opentelemetry::{Context, TraceFlags};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::timeout;

use crate::common::{LIMIT, builder};

/// Each message that a consumer of `orders` gets, with the span context in its handler.
async fn consume(daemon: &Daemon, fault: Option<Fault>) -> Vec<(Message<u32>, SpanContext)> {
    let (sender, seen) = mpsc::channel();
    let consumer = Consumer::new("orders", "mail", move |message| {
        assert!(Call::current().remaining().is_some_and(|time| time <= Duration::from_secs(3600)));
        sender.send((message, Context::current().span().span_context().clone())).unwrap();
        async { Ok(()) }
    });
    daemon.run_until_idle(Worker::new(daemon.client()).consume(consumer), fault).await.unwrap();
    seen.try_iter().collect()
}

#[tokio::test]
async fn a_daemon_serves_several_runs_and_keeps_its_data_across_a_restart() {
    let mut daemon = builder().flag("--log-segment-bytes=8MiB").start().await.unwrap();
    for (order, restarts) in [(1, false), (2, false), (3, true)] {
        daemon.client().push(Push::new("orders", order)).await.unwrap();
        if restarts {
            daemon.restart().await.unwrap();
        }
        let seen = consume(&daemon, Some(Fault::lose_response().queue("orders").times(2))).await;
        assert_eq!(Vec::from_iter(seen.iter().map(|(message, _)| message.data)), [order; 3]);
    }
}

#[tokio::test]
async fn errors_name_their_cause() {
    let missing = builder().program("no-such-combd").start().await.unwrap_err();
    assert!(missing.to_string().contains("set COMBD"), "{missing}");
    let invalid = builder().flag("--no-such-flag").start().await.unwrap_err();
    assert!(invalid.to_string().contains("--no-such-flag"), "{invalid}");

    let daemon = builder().timeout(Duration::from_secs(1)).start().await.unwrap();
    daemon.client().push(Push::new("orders", 1)).await.unwrap();
    let later = |_: Message<u32>| async { Err(Failure::new("busy").retry_after(Duration::from_secs(600))) };
    let worker = Worker::new(daemon.client()).consume(Consumer::new("orders", "mail", later));
    let busy = daemon.run_until_idle(worker, []).await.unwrap_err();
    assert!(busy.to_string().contains("not idle"), "{busy}");
}

#[tokio::test]
async fn the_trace_state_and_sampling_pass_unless_the_headers_are_full() {
    let daemon = builder().start().await.unwrap();
    let client = daemon.client();
    let parent =
        SpanContext::new(1.into(), 2.into(), TraceFlags::NOT_SAMPLED, true, "a=b,c=d".parse().unwrap());
    let full = Push::new("orders", 2).headers((0..64).map(|number| (number.to_string(), "")));
    for push in [Push::new("orders", 1), full] {
        client
            .push(push)
            .with_context(Context::new().with_remote_span_context(parent.clone()))
            .await
            .unwrap();
    }
    let seen = consume(&daemon, None).await;
    assert_eq!(seen[0].0.headers["traceparent"], "00-00000000000000000000000000000001-0000000000000002-00");
    assert_eq!(seen[0].1, parent);
    assert_eq!((seen[1].0.headers.len(), seen[1].1.is_valid()), (64, false));
}

#[tokio::test]
async fn only_a_valid_traceparent_is_continued() {
    let daemon = builder().start().await.unwrap();
    let (trace, span) = ("a".repeat(32), "b".repeat(16));
    let cases = [
        (format!("00-{trace}-{span}-03"), true),
        (format!("01-{trace}-{span}-01-more"), true),
        (format!("00-{trace}-{span}-01-more"), false),
        (format!("ff-{trace}-{span}-01"), false),
        (format!("00-{}-{span}-01", trace.to_uppercase()), false),
        (format!("00-{trace}-{:016}-01", 0), false),
        (format!("00-{trace}-{span}-é"), false),
        (String::new(), false),
    ];
    let pushes = cases.each_ref().map(|(text, _)| Push::new("orders", 1).header("traceparent", text));
    daemon.client().push_many(&pushes).await.unwrap();
    let seen = consume(&daemon, None).await;
    assert_eq!(Vec::from_iter(seen.iter().map(|(_, context)| context.is_valid())), cases.map(|case| case.1));
}

#[tokio::test]
async fn a_client_outlives_the_runtime_of_an_unfinished_push() {
    let daemon = builder().start().await.unwrap();
    let client =
        comb_worker::Client::builder().url(daemon.client().url()).retry_for(Duration::MAX).build().unwrap();
    let other = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut first = Box::pin(client.push(Push::new("orders", 1)));
    {
        let _entered = other.enter();
        assert!(futures_util::FutureExt::now_or_never(&mut first).is_none());
    }
    let (second, ()) = tokio::join!(client.push(Push::new("orders", 2)), async {
        drop(first);
        other.shutdown_background();
    });
    assert_eq!(second.unwrap().offset, 0);
}

#[tokio::test]
async fn a_parked_message_in_a_blocked_partition_hides_no_other_work() {
    let daemon = builder().start().await.unwrap();
    let orders = [Push::new("orders", 1), Push::new("orders", 2), Push::new("orders", 3).partition("other")];
    daemon.client().push_many(&orders).await.unwrap();
    let effect = Effect::new("orders", "billing", |order: u32, key| async move {
        match (order, Call::current().attempt()) {
            (1, _) => Err(NoEffect::new("declined").permanent().into()),
            (2, _) => Err("reset".into()),
            (_, 1) => Err(NoEffect::new("busy").retry_after(Duration::from_secs(1)).into()),
            _ => Ok(key),
        }
    });
    let effect = effect.ordered().contract(serde_json::json!({"terminal": {"route": "park"}}));
    daemon.run_until_idle(Worker::new(daemon.client()).effect(effect), []).await.unwrap();
    assert!(daemon.operations("orders").await.unwrap().iter().any(|each| each["state"] == "acknowledged"));
}

#[tokio::test]
async fn an_endless_timeout_and_a_new_start_for_the_default_group_are_errors() {
    let daemon = builder().start().await.unwrap();
    let consumer = |group| Consumer::new("orders", group, |_: Message<u32>| async { Ok(()) });
    for (consumer, text) in
        [(consumer("mail").timeout(Duration::MAX), "a year"), (consumer("").start_at_new(), "name a group")]
    {
        let result = daemon.run_until_idle(Worker::new(daemon.client()).consume(consumer), []).await;
        assert!(matches!(&result, Err(Error::Configuration(error)) if error.contains(text)), "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_that_blocks_beyond_its_timeout_fails_and_ends_the_worker() {
    let daemon = builder().start().await.unwrap();
    let options = json!({"queue": "orders", "options": {"retryLimit": 0}});
    daemon.client().request::<Value>(Method::POST, "/api/v1/configure", options).await.unwrap();
    daemon.client().push(Push::new("orders", 1).transaction_id("order-1")).await.unwrap();
    let (unblock, blocked) = mpsc::channel::<()>();
    let blocked = Arc::new(std::sync::Mutex::new(blocked));
    let consumer = Consumer::new("orders", "mail", move |_: Message<u32>| {
        let blocked = Arc::clone(&blocked);
        async move { Ok(blocked.lock().unwrap().recv()?) }
    });
    let worker = Worker::new(daemon.client()).consume(consumer.timeout(Duration::from_secs(1)));
    let result = worker.run_until(std::future::pending::<()>()).await;
    drop(unblock);
    assert!(matches!(&result, Err(Error::Stuck(text)) if text.contains("order-1")), "{result:?}");
    assert!(daemon.dead_letters("orders").await.unwrap()[0].to_string().contains("timed out"));
}

#[tokio::test]
async fn a_lookup_that_returns_after_its_timeout_allows_no_second_call() {
    let daemon = builder().start().await.unwrap();
    daemon.client().push(Push::new("orders", 1)).await.unwrap();
    let (started, lookups) = (Instant::now(), Arc::new(AtomicUsize::new(0)));
    let effect = Effect::new("orders", "billing", |_: u32, key| async { Ok(key) }).lookup(move |key| {
        // The first lookups start before the attempt's window ends, when absence does not count.
        let gives_up = started.elapsed() < Duration::from_secs(3) || lookups.fetch_add(1, Relaxed) < 2;
        while gives_up && Call::current().remaining() > Some(Duration::ZERO) {
            std::thread::sleep(Duration::from_millis(10));
        }
        async move { Ok((!gives_up).then_some(key)) }
    });
    let worker = Worker::new(daemon.client()).effect(effect.timeout(Duration::from_millis(500)));
    daemon.run_until_idle(worker, [Fault::lose_response()]).await.unwrap();
    assert_eq!(daemon.operations("orders").await.unwrap()[0]["attempts"], 1);
}

#[tokio::test]
async fn a_request_that_a_resend_would_repeat_is_sent_once() {
    let mut daemon = builder().start().await.unwrap();
    daemon.kill();
    let client = comb_worker::Client::builder().url(daemon.url()).retry_for(Duration::MAX).build().unwrap();
    let push = client.request::<Value>(
        Method::POST,
        "/api/v1/push",
        json!({"items": [{"queue": "q", "payload": 1}]}),
    );
    assert!(matches!(timeout(LIMIT, push).await, Ok(Err(Error::Unavailable(_)))));
}

#[test]
fn a_default_transaction_id_is_a_canonical_uuid_v7() {
    let push = serde_json::to_value(Push::new("q", 1)).unwrap();
    let text = push["transactionId"].as_str().unwrap();
    let id = uuid::Uuid::try_parse(text).unwrap();
    assert_eq!((id.get_version_num(), id.to_string().as_str()), (7, text));
}

#[test]
fn generated_ids_differ_within_and_between_threads() {
    let generate = || {
        let id = || serde_json::to_value(Push::new("q", 1)).unwrap()["transactionId"].to_string();
        Vec::from_iter(std::iter::repeat_with(id).take(5000))
    };
    let threads = [(); 2].map(|()| std::thread::spawn(generate));
    let ids = threads.into_iter().flat_map(|thread| thread.join().unwrap());
    assert_eq!(ids.collect::<std::collections::HashSet<_>>().len(), 10_000);
}

/// A routing key of each shard.
const KEYS: [&str; 2] = ["eu", "c9"];

/// Two shards. `orders` is spread, and `pinned` belongs to the second.
async fn shards() -> [Daemon; 2] {
    let (daemons, mut shards) =
        (<[_; 2]>::from(tokio::try_join!(builder().start(), builder().start()).unwrap()), Vec::new());
    for daemon in &daemons {
        let own: Value = daemon.client().request(Method::GET, "/api/v1/shards", ()).await.unwrap();
        shards.push(json!({"id": own["id"], "urls": [daemon.url()]}));
    }
    let rules = json!([{"prefix": "orders", "shards": [0, 1]}, {"prefix": "pinned", "shards": [1]}]);
    let map = json!({"deployment": "test", "version": 1, "shards": shards, "rules": rules});
    for (shard, daemon) in daemons.iter().enumerate() {
        let body = json!({"shard": shard, "map": map});
        daemon.client().request::<Value>(Method::PUT, "/api/v1/shards", body).await.unwrap();
    }
    daemons
}

/// Each order has its own partition, and the number of its shard as its payload.
async fn push_orders(daemon: &Daemon, shard: usize, count: usize) {
    let order = |number| Push::new("orders", shard).partition(format!("{{{}}}{number}", KEYS[shard]));
    daemon.client().push_many(&Vec::from_iter((0..count).map(order))).await.unwrap();
}

#[tokio::test]
async fn a_request_follows_to_the_owner_and_an_operation_is_missing_only_if_all_shards_say_so() {
    let [first, mut second] = shards().await;
    let client = comb_worker::Client::builder().url(first.url()).retry_for(Duration::ZERO).build().unwrap();
    let push = async |queues: &[&str]| {
        let items = Vec::from_iter(queues.iter().map(|queue| json!({"queue": queue, "payload": 1})));
        client.request::<Value>(Method::POST, "/api/v1/push", json!({"items": items})).await
    };
    assert_eq!(push(&["pinned"]).await.unwrap()[0]["status"], "queued");
    assert!(matches!(push(&["pinned", "plain"]).await, Err(Error::Rejected { status: 421, .. })));

    let key = "0".repeat(32);
    assert!(matches!(client.statement(&key).await, Err(Error::Rejected { status: 404, .. })));
    second.kill();
    assert!(
        matches!(client.statement(&key).await, Err(Error::Unavailable(text)) if text.contains("shard 1"))
    );
}

#[tokio::test]
async fn shards_take_turns_with_one_slot() {
    let daemons = shards().await;
    tokio::join!(push_orders(&daemons[0], 0, 500), push_orders(&daemons[0], 1, 500));
    let (sender, mut seen) = unbounded_channel();
    let consumer = Consumer::new("orders", "mail", move |message: Message<usize>| {
        let _ = sender.send(message.data);
        async { Ok(()) }
    });
    let alternated = async {
        let (mut previous, mut changes) = (None, 0);
        while changes < 20 {
            let shard = seen.recv().await;
            changes += usize::from(std::mem::replace(&mut previous, shard) != shard);
        }
    };
    let worker =
        Worker::new(daemons[0].client()).consume(consumer.options(Options::default().concurrency(1)));
    timeout(LIMIT, worker.run_until(alternated)).await.unwrap().unwrap();
}

#[tokio::test]
async fn an_effect_that_waits_for_a_stopped_shard_gives_up_its_slot() {
    let [first, mut second] = shards().await;
    push_orders(&first, 1, 1).await;
    let ((sender, mut called), gate) = (unbounded_channel(), Arc::new(Semaphore::new(0)));
    let opened = Arc::clone(&gate);
    let effect = Effect::new("orders", "billing", move |shard: usize, key| {
        let (_, gate) = (sender.send(shard), Arc::clone(&gate));
        async move { Ok(gate.acquire().await.map(|_| key)?) }
    });
    // With this step, a batch keeps running until its result is stored.
    let effect = effect.confirmed(|_: Message<usize>, _| async { Ok(()) });
    let outage = async {
        assert_eq!(called.recv().await, Some(1));
        second.kill();
        opened.add_permits(1);
        push_orders(&first, 0, 3).await;
        for _ in 0..3 {
            assert_eq!(called.recv().await, Some(0));
        }
        second.restart().await.unwrap();
    };
    let worker = Worker::new(first.client()).effect(effect.options(Options::default().concurrency(1)));
    timeout(LIMIT, worker.run_until(outage)).await.unwrap().unwrap();
    assert_eq!(second.operations("orders").await.unwrap()[0]["verdict"], "complete");
}
