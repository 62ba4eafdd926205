//! The load of `benches/run.py libraries` and `shards`: `load URL MODE TASKS SECONDS [MAX_MESSAGES]`.
//!
//! | mode | what the tasks do |
//! |---|---|
//! | `push` | await single pushes to one partition |
//! | `push-many` | push lists of 1,000 to one partition |
//! | `spread` | divide 10,000 partitions, and push one message to each of their own per call |
//! | `fill` | like `spread`, until the first 507 |
//! | `consume` | run an empty handler |
//! | `consume-batch` | run an empty batch handler |
//! | `effects` | run an empty effect that has a lookup |

use std::future::ready;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use comb_worker::{BoxError, Client, Consumer, Effect, Error, Message, Options, Push, Worker};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::task::JoinSet;

const MODES: [&str; 7] = ["push", "push-many", "spread", "fill", "consume", "consume-batch", "effects"];
const LIST: usize = 1000;
const PARTITIONS: usize = 10_000;

static MESSAGES: AtomicU64 = AtomicU64::new(0);
static LIMIT: AtomicU64 = AtomicU64::new(0);
static AT_LIMIT: Notify = Notify::const_new();
static IS_FULL: AtomicBool = AtomicBool::new(false);

async fn spread(client: &Client, partitions: &[String], data: &str, fills: bool) -> Result<usize, Error> {
    let messages = Vec::from_iter(partitions.iter().map(|name| Push::new("load", data).partition(name)));
    let error = match client.push_many(&messages).await {
        Ok(results) => return Ok(results.len()),
        Err(Error::Partial { cause, .. }) => *cause,
        Err(error) => error,
    };
    if !(fills && matches!(error, Error::Rejected { status: 507, .. })) {
        return Err(error);
    }
    IS_FULL.store(true, Relaxed);
    Ok(0)
}

fn count(messages: usize) {
    if MESSAGES.fetch_add(messages as u64, Relaxed) + messages as u64 >= LIMIT.load(Relaxed) {
        AT_LIMIT.notify_one();
    }
}

async fn produce(client: Client, mode: &str, partitions: Vec<String>, end: Instant) -> Result<(), Error> {
    let data = String::from_iter((0..254).map(|_| fastrand::lowercase()));
    let message = || Push::new("load", &data);
    while Instant::now() < end && MESSAGES.load(Relaxed) < LIMIT.load(Relaxed) && !IS_FULL.load(Relaxed) {
        count(match mode {
            "push" => client.push(message()).await.map(|_| 1)?,
            "push-many" => client.push_many(&Vec::from_iter((0..LIST).map(|_| message()))).await?.len(),
            _ => spread(&client, &partitions, &data, mode == "fill").await?,
        });
    }
    Ok(())
}

/// The worker returns when its last message is acknowledged.
async fn consume(client: Client, mode: &str, tasks: usize, end: Instant) -> Result<(), Error> {
    let (worker, options) = (Worker::new(client), Options::default().concurrency(tasks));
    let handle = |messages| {
        count(messages);
        ready(Ok(()))
    };
    let worker = match mode {
        "consume" => {
            worker.consume(Consumer::new("load", "load", move |_: Message<Value>| handle(1)).options(options))
        }
        "consume-batch" => {
            let consumer =
                Consumer::batch("load", "load", move |list: Vec<Message<Value>>| handle(list.len()));
            worker.consume(consumer.options(options))
        }
        _ => {
            let effect = Effect::new("load", "load", |_: Value, key| {
                count(1);
                ready(Ok(key))
            });
            worker.effect(effect.lookup(|_| ready(Ok(None::<String>))).options(options))
        }
    };
    worker.run_until(tokio::time::timeout_at(end.into(), AT_LIMIT.notified())).await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let usage = || format!("pass URL {} TASKS SECONDS [MAX_MESSAGES]", MODES.join("|"));
    let [url, mode, tasks, seconds, rest @ ..] = arguments.as_slice() else { return Err(usage().into()) };
    let mode = MODES.into_iter().find(|known| known == mode).ok_or_else(usage)?;
    // A resend would hide a 507.
    let builder = Client::builder().url(url);
    let client = if mode == "fill" { builder.retry_for(Duration::ZERO) } else { builder }.build()?;
    LIMIT.store(rest.first().map_or(Ok(u64::MAX), |text| text.parse())?, Relaxed);
    let (tasks, start) = (tasks.parse()?, Instant::now());
    let end = start + Duration::from_secs_f64(seconds.parse()?);
    if matches!(mode, "consume" | "consume-batch" | "effects") {
        consume(client, mode, tasks, end).await?;
    } else {
        let producers = JoinSet::from_iter((0..tasks).map(|task| {
            let partitions = (task..PARTITIONS).step_by(tasks).map(|number| format!("c{number}"));
            produce(client.clone(), mode, partitions.collect(), end)
        }));
        producers.join_all().await.into_iter().collect::<Result<(), Error>>()?;
    }
    let (messages, seconds) = (MESSAGES.load(Relaxed), start.elapsed().as_secs_f64());
    let mut report = json!({"messages": messages, "seconds": seconds});
    if let Some(fields) = report.as_object_mut().filter(|_| mode == "fill") {
        fields.insert("full".to_owned(), IS_FULL.load(Relaxed).into());
    }
    println!("{report}");
    Ok(())
}
