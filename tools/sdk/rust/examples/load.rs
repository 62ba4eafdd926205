//! The load of `benches/run.py libraries`: `load URL push|consume TASKS SECONDS [MAX_MESSAGES]`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use comb_worker::{BoxError, Client, Consumer, Error, Message, Options, Push, Worker};
use serde_json::{Value, json};
use tokio::task::JoinSet;

static MESSAGES: AtomicU64 = AtomicU64::new(0);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [url, mode, tasks, seconds, rest @ ..] = arguments.as_slice() else {
        return Err("pass URL push|consume TASKS SECONDS [MAX_MESSAGES]".into());
    };
    let (client, tasks, length) =
        (Client::new(url)?, tasks.parse()?, Duration::from_secs_f64(seconds.parse()?));
    let (limit, start) = (rest.first().map_or(Ok(u64::MAX), |text| text.parse())?, Instant::now());
    let is_running = move || start.elapsed() < length && MESSAGES.load(Relaxed) < limit;
    if mode == "push" {
        let producers = JoinSet::from_iter((0..tasks).map(|_| {
            let (client, data) = (client.clone(), String::from_iter((0..254).map(|_| fastrand::lowercase())));
            async move {
                while is_running() {
                    client.push(Push::new("load", &data)).await?;
                    MESSAGES.fetch_add(1, Relaxed);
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
    println!("{}", json!({"messages": MESSAGES.load(Relaxed), "seconds": start.elapsed().as_secs_f64()}));
    Ok(())
}
