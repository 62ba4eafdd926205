//! Charges orders through an HTTP provider. The only argument is its settings as JSON.
//!
//! The tests in `tools/sdk/tests` run this program and its Python equivalent through the same scenarios.

use std::time::Duration;

use comb_worker::{
    BoxError, Client, Consumer, Effect, EffectError, Failure, Message, NoEffect, Options, Push, Worker,
};
use serde::Deserialize;
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    provider: String,
    queue: String,
    group: String,
    consume: bool,
    lookup: bool,
    push: Vec<Value>,
    shutdown_timeout: f64,
    concurrency: usize,
    batch: u32,
    lease: u64,
    timeout: f64,
    grace: Option<f64>,
    source: Option<String>,
    ordered: bool,
    repeatable: bool,
    contract: Option<Value>,
    update_contract: bool,
}

#[derive(Deserialize)]
struct Order {
    id: String,
}

struct Provider {
    http: reqwest::Client,
    url: String,
}

impl Provider {
    async fn post(&self, path: &str) -> Result<(u16, String), BoxError> {
        let response = self.http.post(format!("{}/{path}", self.url)).send().await?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    async fn charge(&self, order: Order, key: String) -> Result<String, EffectError> {
        match self.post(&format!("charge/{}/{key}", order.id)).await? {
            (200, id) => Ok(id),
            (429, seconds) => {
                Err(NoEffect::new("busy").retry_after(Duration::from_secs_f64(seconds.parse()?)).into())
            }
            (402, _) => Err(NoEffect::new("declined").permanent().into()),
            (418, _) => panic!("the test asked for a panic"),
            (_, text) => Err(text.into()),
        }
    }

    async fn find(&self, key: String) -> Result<Option<String>, BoxError> {
        match self.post(&format!("find/{key}")).await? {
            (200, id) => Ok(Some(id)),
            (404, _) => Ok(None),
            (_, text) => Err(text.into()),
        }
    }

    async fn consume(&self, message: Message<Order>) -> Result<(), Failure> {
        match self.post(&format!("charge/{}/{}", message.data.id, message.id)).await? {
            (200, _) => Ok(()),
            (429, seconds) => {
                Err(Failure::new("busy").retry_after(Duration::from_secs_f64(seconds.parse()?)))
            }
            (402, _) => Err(Failure::new("declined").permanent()),
            (_, text) => Err(text.into()),
        }
    }
}

fn effect(settings: Settings, provider: &'static Provider) -> Effect {
    let mut effect = Effect::new(settings.queue, settings.group, |order, key| provider.charge(order, key));
    if settings.lookup {
        effect = effect.lookup(|key| provider.find(key));
    }
    if settings.ordered {
        effect = effect.ordered();
    }
    if settings.repeatable {
        effect = effect.repeatable();
    }
    if settings.update_contract {
        effect = effect.update_contract();
    }
    effect = settings.grace.map(Duration::from_secs_f64).into_iter().fold(effect, Effect::grace);
    effect = settings.source.into_iter().fold(effect, Effect::source);
    settings.contract.into_iter().fold(effect, Effect::contract)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let settings: Settings =
        serde_json::from_str(&std::env::args().nth(1).ok_or("pass the settings as JSON")?)?;
    let http = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false).build()?;
    let provider: &Provider = Box::leak(Box::new(Provider { http, url: settings.provider.clone() }));

    let client = Client::from_env()?;
    for order in &settings.push {
        client.push(Push::new(&settings.queue, order)).await?;
    }

    let (timeout, lease) = (Duration::from_secs_f64(settings.timeout), Duration::from_secs(settings.lease));
    let options = Options::default().concurrency(settings.concurrency).batch(settings.batch).lease(lease);
    let worker = Worker::new(client).shutdown_timeout(Duration::from_secs_f64(settings.shutdown_timeout));
    let worker = if settings.consume {
        let consumer = Consumer::new(settings.queue, settings.group, |message| provider.consume(message));
        worker.consume(consumer.timeout(timeout).options(options))
    } else {
        worker.effect(effect(settings, provider).timeout(timeout).options(options))
    };
    Ok(tokio::spawn(worker.run()).await??)
}
