//! The load of `benches/run.py libraries` and `shards`: `load URL MODE TASKS SECONDS [MAX_MESSAGES]`.
//!
//! | mode | what the tasks do |
//! |---|---|
//! | `push` | await single pushes to one partition |
//! | `spread` | divide 10,000 partitions, and push one message to each of their own per call |
//! | `fill` | like `spread`, until the first 507 |
//! | `consume` | run an empty handler |

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use comb_worker::{BoxError, Client, Consumer, Error, Message, Options, Push, Worker};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const PARTITIONS: usize = 10_000;

static MESSAGES: AtomicU64 = AtomicU64::new(0);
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

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [url, mode, tasks, seconds, rest @ ..] = arguments.as_slice() else {
        return Err("pass URL push|spread|fill|consume TASKS SECONDS [MAX_MESSAGES]".into());
    };
    // A resend would hide a 507.
    let (fills, builder) = (mode == "fill", Client::builder().url(url));
    let client = if fills { builder.retry_for(Duration::ZERO) } else { builder }.build()?;
    let (tasks, length) = (tasks.parse()?, Duration::from_secs_f64(seconds.parse()?));
    let (limit, start) = (rest.first().map_or(Ok(u64::MAX), |text| text.parse())?, Instant::now());
    let is_running =
        move || start.elapsed() < length && MESSAGES.load(Relaxed) < limit && !IS_FULL.load(Relaxed);
    if mode != "consume" {
        let producers = JoinSet::from_iter((0..tasks).map(|task| {
            let partitions = (mode != "push").then(|| {
                Vec::from_iter((task..PARTITIONS).step_by(tasks).map(|number| format!("c{number}")))
            });
            let (client, data) = (client.clone(), String::from_iter((0..254).map(|_| fastrand::lowercase())));
            async move {
                while is_running() {
                    let stored = match &partitions {
                        Some(partitions) => spread(&client, partitions, &data, fills).await?,
                        None => client.push(Push::new("load", &data)).await.map(|_| 1)?,
                    };
                    MESSAGES.fetch_add(stored as u64, Relaxed);
                }
                Ok(())
            }
        }));
        producers.join_all().await.into_iter().collect::<Result<(), Error>>()?;
    } else {
        let consumer = Consumer::new("load", "load", |_: Message<Value>| async {
            MESSAGES.fetch_add(1, Relaxed);
            Ok(())
        });
        let end = async {
            while is_running() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        Worker::new(client)
            .consume(consumer.options(Options::default().concurrency(tasks)))
            .run_until(end)
            .await?;
    }
    let (messages, seconds) = (MESSAGES.load(Relaxed), start.elapsed().as_secs_f64());
    println!("{}", json!({"messages": messages, "seconds": seconds, "full": IS_FULL.load(Relaxed)}));
    Ok(())
}
