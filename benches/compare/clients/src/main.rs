//! Runs one closed-loop load through a queue's client library, on one thread like `combload`.
//!
//! `benches/compare/peers.py` passes a [`Load`] as JSON, and reads the figures from standard output.

mod nats;
mod rabbitmq;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use comb_worker::Push;
use redis::IntoConnectionInfo;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const QUEUE: &str = "load";

#[derive(Deserialize)]
struct Load {
    action: String,
    /// On 127.0.0.1.
    port: u16,
    clients: usize,
    /// The tasks that share each client.
    tasks: usize,
    /// Messages per call.
    batch: usize,
    seconds: f64,
    /// Stop early after this many calls.
    calls: Option<i64>,
    payload: Box<RawValue>,
}

impl Load {
    /// Repeats each call in a task of its own. A call returns when its whole batch is done.
    async fn measure(&self, calls: Vec<impl AsyncFnMut() -> Result<()> + 'static>) -> Result<Value> {
        let (start, seconds) = (Instant::now(), self.seconds);
        let left = Rc::new(Cell::new(self.calls.unwrap_or(i64::MAX)));
        let mut tasks = tokio::task::JoinSet::new();
        for mut call in calls {
            let left = Rc::clone(&left);
            tasks.spawn_local(async move {
                let mut latencies = Vec::new();
                while start.elapsed().as_secs_f64() < seconds && left.replace(left.get() - 1) > 0 {
                    let begun = Instant::now();
                    call().await?;
                    latencies.push(begun.elapsed().as_micros() as u32);
                }
                Result::Ok(latencies)
            });
        }
        let mut latencies = Vec::new();
        while let Some(task) = tasks.join_next().await {
            latencies.extend(task??);
        }
        let elapsed = start.elapsed().as_secs_f64();
        latencies.sort_unstable();
        let ms = |percent: usize| {
            latencies.get(latencies.len() * percent / 100).map_or(0.0, |us| f64::from(*us) / 1e3)
        };
        Ok(
            json!({"messages": latencies.len() * self.batch, "seconds": elapsed, "p50_ms": ms(50), "p99_ms": ms(99)}),
        )
    }
}

/// Single pushes through one client, which combines concurrent calls.
async fn comb(load: &'static Load) -> Result<Value> {
    let client = comb_worker::Client::new(format!("http://127.0.0.1:{}", load.port))?;
    let calls = (0..load.tasks).map(|task| {
        let (client, partition) = (client.clone(), format!("p{}", task % 64));
        async move || {
            Ok(client.push(Push::new(QUEUE, &load.payload).partition(&partition)).await.map(drop)?)
        }
    });
    load.measure(calls.collect()).await
}

/// Single pushes through one multiplexed connection, which pipelines concurrent calls.
async fn redis(load: &'static Load) -> Result<Value> {
    let config =
        redis::AsyncConnectionConfig::new().set_response_timeout(None).set_pipeline_buffer_size(load.tasks);
    let tcp = redis::io::tcp::TcpSettings::default().set_nodelay(true);
    let client = redis::Client::open(("127.0.0.1", load.port).into_connection_info()?.set_tcp_settings(tcp))?;
    let connection = client.get_multiplexed_async_connection_with_config(&config).await?;
    let calls = (0..load.tasks).map(|_| {
        let mut connection = connection.clone();
        async move || {
            Ok(redis::cmd("XADD")
                .arg((QUEUE, "*", "data", load.payload.get()))
                .exec_async(&mut connection)
                .await?)
        }
    });
    load.measure(calls.collect()).await
}

async fn run(load: &'static Load) -> Result<Value> {
    match load.action.as_str() {
        "comb-push" => comb(load).await,
        "redis-push" => redis(load).await,
        "nats-push" => nats::push(load).await,
        "nats-drain" => nats::drain(load).await,
        "rabbitmq-push" => rabbitmq::push(load).await,
        "rabbitmq-drain" => rabbitmq::drain(load).await,
        other => Err(format!("unknown action {other}").into()),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let argument = std::env::args().nth(1).ok_or("expected a load; run benches/run.py compare")?;
    let load = Box::leak(serde_json::from_str(&argument)?);
    println!("{}", tokio::task::LocalSet::new().run_until(run(load)).await?);
    Ok(())
}
