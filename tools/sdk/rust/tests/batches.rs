//! The size of pops, the number of acks, and batch handlers.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod common;

use std::future::{pending, ready};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use comb_worker::testing::{Daemon, Fault};
use comb_worker::{
    Call, Client, Consumer, Effect, Error, Failure, Message, MessageFailed, Method, Options, Push, Worker,
};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};

use crate::common::{LIMIT, builder};

/// A proxy that keeps the text of all requests.
#[derive(Clone, Default)]
struct Requests(Arc<Mutex<String>>);

impl Requests {
    fn client(&self, daemon: &Daemon) -> Client {
        let (listener, requests) = (TcpListener::bind("127.0.0.1:0").unwrap(), self.clone());
        let (address, target) = (listener.local_addr().unwrap(), daemon.url().replace("http://", ""));
        std::thread::spawn(move || {
            for client in listener.incoming().map(Result::unwrap) {
                let Ok(server) = TcpStream::connect(&target) else { return };
                requests.clone().forward(client.try_clone().unwrap(), server.try_clone().unwrap());
                Requests::default().forward(server, client);
            }
        });
        Client::new(format!("http://{address}")).unwrap()
    }

    fn forward(self, mut from: TcpStream, mut to: TcpStream) {
        std::thread::spawn(move || {
            let (mut buffer, _) = (vec![0; 1 << 20], to.set_nodelay(true));
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                self.0.lock().unwrap().push_str(&String::from_utf8_lossy(&buffer[..length]));
                let _ = to.write_all(&buffer[..length]);
            }
            to.shutdown(Shutdown::Both)
        });
    }

    fn acks(&self, status: &str) -> usize {
        self.0.lock().unwrap().matches(&format!(r#""status":"{status}""#)).count()
    }

    fn pop_sizes(&self) -> Vec<usize> {
        let text = self.0.lock().unwrap();
        text.split("&batch=").skip(1).map(|rest| rest.split_once('&').unwrap().0.parse().unwrap()).collect()
    }
}

/// A daemon whose queue `orders` has these options, and the numbers below `count` in one partition.
async fn daemon_with(options: Value, count: u32) -> Daemon {
    let daemon = builder().start().await.unwrap();
    let body = json!({"queue": "orders", "options": options});
    daemon.client().request::<Value>(Method::POST, "/api/v1/configure", body).await.unwrap();
    daemon
        .client()
        .push_many(&Vec::from_iter((0..count).map(|order| Push::new("orders", order))))
        .await
        .unwrap();
    daemon
}

async fn depth(daemon: &Daemon, field: &str) -> u64 {
    let path = "/api/v1/resources/queues/orders/depth?group=mail";
    daemon.client().request::<Value>(Method::GET, path, ()).await.unwrap()[field].as_u64().unwrap()
}

async fn dead_letters(daemon: &Daemon) -> Value {
    daemon.dead_letters("orders").await.unwrap().iter().map(|letter| letter["data"].clone()).collect()
}

/// Runs a worker until `handled` has `count` permits, and returns its requests.
async fn requests_of(
    daemon: &Daemon,
    add: impl FnOnce(Worker) -> Worker,
    handled: &Semaphore,
    count: u32,
) -> Requests {
    let requests = Requests::default();
    let run = add(Worker::new(requests.client(daemon))).run_until(handled.acquire_many(count));
    timeout(LIMIT, run).await.unwrap().unwrap();
    requests
}

#[tokio::test]
async fn pops_grow_unless_their_size_is_set_and_need_one_ack_each() {
    for (options, first, largest) in
        [(Options::default(), 10, 40..=200), (Options::default().batch(7), 7, 7..=7)]
    {
        let (daemon, handled) = (daemon_with(json!({}), 1400).await, Arc::new(Semaphore::new(0)));
        let ((sender, seen), counter) = (mpsc::channel(), Arc::clone(&handled));
        let consumer = Consumer::new("orders", "mail", move |message: Message<u32>| {
            sender.send(message.data).unwrap();
            counter.add_permits(1);
            ready(Ok(()))
        });
        let requests =
            requests_of(&daemon, |worker| worker.consume(consumer.options(options)), &handled, 1400).await;
        assert!(seen.try_iter().eq(0..1400));
        assert_eq!(depth(&daemon, "pending").await, 0);
        let sizes = requests.pop_sizes();
        assert!(sizes[0] == first && largest.contains(sizes.iter().max().unwrap()), "{sizes:?}");
        assert!(requests.acks("completed") < 350, "{} acks", requests.acks("completed"));
    }
}

#[tokio::test]
async fn pops_of_large_payloads_stay_small() {
    let (daemon, handled) = (daemon_with(json!({}), 0).await, Arc::new(Semaphore::new(0)));
    for _ in 0..25 {
        daemon.client().push(Push::new("orders", "x".repeat(110_000))).await.unwrap();
    }
    let counter = Arc::clone(&handled);
    let consumer = Consumer::batch("orders", "mail", move |list: Vec<Message<String>>| {
        counter.add_permits(list.len());
        ready(Ok(()))
    });
    let requests = requests_of(&daemon, |worker| worker.consume(consumer), &handled, 25).await;
    assert_eq!(requests.pop_sizes().into_iter().max(), Some(10));
}

#[tokio::test]
async fn effects_get_larger_pops_only_if_waiting_messages_cannot_be_put_in_doubt() {
    for is_repeatable in [true, false] {
        let (daemon, handled) = (daemon_with(json!({}), 0).await, Arc::new(Semaphore::new(0)));
        let orders = (0..200).map(|order| Push::new("orders", order).partition(order.to_string()));
        daemon.client().push_many(&Vec::from_iter(orders)).await.unwrap();
        let counter = Arc::clone(&handled);
        let effect = Effect::new("orders", "billing", move |_: u32, key| {
            counter.add_permits(1);
            ready(Ok(key))
        });
        let effect =
            if is_repeatable { effect.repeatable() } else { effect.contract(json!({"attempt": "optional"})) };
        let requests = requests_of(&daemon, |worker| worker.effect(effect), &handled, 200).await;
        assert_eq!(requests.pop_sizes().into_iter().max() > Some(10), is_repeatable);
    }
}

#[tokio::test]
async fn handlers_that_turn_slow_return_the_surplus_and_pop_less() {
    let (daemon, requests) = (daemon_with(json!({}), 3000).await, Requests::default());
    let (sender, seen) = mpsc::channel();
    let consumer = Consumer::new("orders", "mail", move |message: Message<u32>| {
        sender.send(message.data).unwrap();
        async move {
            if message.data >= 1000 {
                sleep(Duration::from_millis(400)).await;
            }
            Ok(())
        }
    });
    let returned = async {
        while requests.acks("retry") == 0 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let worker = Worker::new(requests.client(&daemon)).consume(consumer);
    timeout(LIMIT, worker.run_until(returned)).await.unwrap().unwrap();
    assert_eq!(requests.pop_sizes().last(), Some(&10));
    assert!(seen.try_iter().zip(0..).all(|(order, expected)| order == expected));
}

#[tokio::test]
async fn a_partition_that_hangs_with_a_large_pop_stops_no_other() {
    let daemon = daemon_with(json!({}), 3000).await;
    let (sender, mut seen) = unbounded_channel();
    let consumer = Consumer::batch("orders", "mail", move |list: Vec<Message<u32>>| {
        let sender = sender.clone();
        async move {
            if list[0].partition == "other" {
                // A failure brings the pop size back to its minimum.
                sender.send("failed")?;
                return Err(Failure::new("invalid").permanent());
            } else if list.len() == 200 {
                sender.send("hangs")?;
                sender.closed().await;
            }
            Ok(())
        }
    });
    let client = daemon.client();
    let others = async move {
        assert_eq!(seen.recv().await, Some("hangs"));
        for order in 0..5 {
            client.push(Push::new("orders", order).partition("other")).await.unwrap();
            assert_eq!(seen.recv().await, Some("failed"));
        }
    };
    timeout(LIMIT, Worker::new(daemon.client()).consume(consumer).run_until(others)).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_failure_is_charged_to_the_right_message_if_ids_repeat() {
    let daemon = daemon_with(json!({"dedupWindowSeconds": 0}), 0).await;
    for (order, id) in ["a", "b", "a", "c", "d", "c"].into_iter().enumerate() {
        daemon.client().push(Push::new("orders", order).transaction_id(id)).await.unwrap();
    }
    let consumer = Consumer::new("orders", "mail", |message: Message<u32>| {
        ready(if message.data == 2 { Err(Failure::new("invalid").permanent()) } else { Ok(()) })
    });
    let consumer = consumer.options(Options::default().lease(10 * LIMIT));
    daemon.run_until_idle(Worker::new(daemon.client()).consume(consumer), []).await.unwrap();
    assert_eq!(dead_letters(&daemon).await, json!([2]));
}

/// Runs a batch handler until the queue is empty, and returns its lists.
async fn lists<F>(
    daemon: &Daemon,
    fault: Option<Fault>,
    handler: impl Fn(Vec<Message<u32>>) -> F + Send + Sync + 'static,
) -> Value
where
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    let (sender, seen) = mpsc::channel();
    let consumer = Consumer::batch("orders", "mail", move |list: Vec<Message<u32>>| {
        assert_eq!(Call::current().message().unwrap().id, list[0].id);
        sender.send(Vec::from_iter(list.iter().map(|message| message.data))).unwrap();
        handler(list)
    });
    let worker = Worker::new(daemon.client()).consume(consumer.timeout(Duration::from_secs(2)));
    daemon.run_until_idle(worker, fault).await.unwrap();
    seen.try_iter().collect()
}

#[tokio::test]
async fn a_named_failure_completes_the_earlier_messages_and_uses_only_its_own_retries() {
    let daemon = daemon_with(json!({"retryLimit": 1}), 5).await;
    let seen = lists(&daemon, None, |list| async move {
        for message in &list {
            match message.data {
                1 => Err(MessageFailed::new(message, "busy"))?,
                3 => Err(MessageFailed::new(message, Failure::new("invalid").permanent()))?,
                _ => {}
            }
        }
        Ok(())
    });
    assert_eq!(seen.await, json!([[0, 1, 2, 3, 4], [1, 2, 3, 4], [2, 3, 4], [4]]));
    let letters = dead_letters(&daemon).await;
    assert!(letters == json!([1, 3]) || letters == json!([3, 1]), "{letters}");
}

#[tokio::test]
async fn any_other_failure_of_a_list_costs_only_the_culprit() {
    for kind in ["error", "permanent", "panic", "timeout", "stranger"] {
        let daemon = daemon_with(json!({"retryLimit": 0}), 4).await;
        let seen = lists(&daemon, None, move |list| async move {
            let Some(mut culprit) = list.into_iter().find(|message| message.data == 1) else { return Ok(()) };
            culprit.id.push('x');
            match kind {
                "error" => Err("busy".into()),
                "permanent" => Err(Failure::new("invalid").permanent()),
                "panic" => panic!("a bug"),
                "timeout" => pending().await,
                _ => Err(MessageFailed::new(&culprit, "busy").into()),
            }
        });
        assert_eq!(seen.await, json!([[0, 1, 2, 3], [0], [1], [2, 3]]), "{kind}");
        assert_eq!(dead_letters(&daemon).await, json!([1]), "{kind}");
    }
}

#[tokio::test]
async fn a_message_that_keeps_failing_is_retried_alone() {
    let daemon = daemon_with(json!({"retryLimit": 2}), 3).await;
    let seen =
        lists(&daemon, None, |list| ready(if list[0].data == 0 { Err("busy".into()) } else { Ok(()) }));
    assert_eq!(seen.await, json!([[0, 1, 2], [0], [0], [0], [1, 2]]));
}

#[tokio::test]
async fn an_invalid_payload_divides_a_list_and_is_dead_lettered() {
    let daemon = daemon_with(json!({}), 2).await;
    let rest = [json!("text"), json!(3), json!(4)].map(|data| Push::new("orders", data));
    daemon.client().push_many(&rest).await.unwrap();
    assert_eq!(lists(&daemon, None, |_| ready(Ok(()))).await, json!([[0, 1], [3, 4]]));
    assert_eq!(dead_letters(&daemon).await, json!(["text"]));
}

#[tokio::test]
async fn an_injected_crash_repeats_a_list_and_a_lost_response_divides_it() {
    let cases = [
        (Fault::crash_after_call(), json!([[0, 1], [0, 1]])),
        (Fault::lose_response(), json!([[0, 1], [0], [1]])),
    ];
    for (fault, expected) in cases {
        let daemon = daemon_with(json!({"retryLimit": 0}), 2).await;
        assert_eq!(lists(&daemon, Some(fault), |_| ready(Ok(()))).await, expected);
    }
}

#[tokio::test]
async fn lists_have_one_message_after_an_expired_lease_and_under_a_rate_limit() {
    let pop = "/api/v1/pop/queue/orders?consumerGroup=mail&subscriptionMode=all&leaseSeconds=1";
    let limit = "/api/v1/consumer-groups/mail/queues/orders/limits";
    for (method, path, body) in
        [(Method::GET, pop, Value::Null), (Method::PUT, limit, json!({"ratePerSecond": 1000}))]
    {
        let daemon = daemon_with(json!({}), 3).await;
        daemon.client().request::<Value>(method, path, body).await.unwrap();
        while path == pop && depth(&daemon, "ready").await == 0 {
            sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(lists(&daemon, None, |_| ready(Ok(()))).await, json!([[0], [1], [2]]), "{path}");
    }
}

#[tokio::test]
async fn a_batch_handler_is_rejected_under_a_contract() {
    let daemon = daemon_with(json!({}), 2).await;
    daemon.client().request::<Value>(Method::PUT, "/api/v1/contracts/orders/mail", json!({})).await.unwrap();
    let consumer = Consumer::batch("orders", "mail", |_: Vec<Message<u32>>| ready(Ok(())));
    let result = daemon.run_until_idle(Worker::new(daemon.client()).consume(consumer), []).await;
    assert!(matches!(&result, Err(Error::Configuration(text)) if text.contains("contract")), "{result:?}");
}
