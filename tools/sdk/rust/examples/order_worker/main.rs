//! Charges orders through an HTTP provider. The only argument is its settings as JSON.
//!
//! The tests in `tools/sdk/tests` run this program and its equivalents in the other languages through the same scenarios.

mod producer;
mod recurring;
mod reports;

use std::collections::HashMap;
use std::time::Duration;

use comb_worker::testing::{Daemon, Fault};
use comb_worker::{
    BoxError, Call, Client, Consumer, Effect, EffectError, Failure, Headers, Message, NoEffect, Options,
    Push, Worker,
};
use opentelemetry::trace::{FutureExt, TraceContextExt, Tracer};
use opentelemetry::{Context, global};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::reports::{report, report_context, report_spans};

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    provider: String,
    queue: String,
    group: String,
    consume: bool,
    /// Also consumes the queue `mail`.
    mail: bool,
    /// Declares this schedule for the consumer.
    schedule: Option<recurring::Settings>,
    /// The delays of the orders in `push`, by id.
    delays: HashMap<String, f64>,
    lookup: bool,
    push: Vec<Value>,
    /// Further handlers with the same settings.
    also: Vec<Also>,
    shutdown_timeout: Option<f64>,
    concurrency: Option<usize>,
    batch: Option<u32>,
    lease: Option<u64>,
    timeout: Option<f64>,
    backoff: Option<f64>,
    grace: Option<f64>,
    source: Option<String>,
    ordered: Option<bool>,
    repeatable: bool,
    contract: Option<Value>,
    update_contract: bool,
    confirmed: bool,
    failed: bool,
    start: Option<String>,
    pause_after: Option<usize>,
    /// How the handler calls the provider: `plain`, `background` or `progress`.
    style: String,
    headers: Headers,
    handoff: bool,
    /// Reports the context of each call.
    context: bool,
    /// Reports each span.
    trace: bool,
    /// The keys of handed-off operations to finish, instead of running a worker.
    relay: Option<Vec<String>>,
    /// A file with lists of pushes to run concurrently, instead of running a worker.
    produce: Option<String>,
    retry_for: f64,
    /// Runs the worker against a test daemon until it is idle.
    faults: Option<Vec<String>>,
}

impl Settings {
    fn options(&self) -> Options {
        let mut options = Options::default().backoff(self.backoff.map(Duration::from_secs_f64));
        options = self.concurrency.into_iter().fold(options, Options::concurrency);
        options = self.batch.into_iter().fold(options, Options::batch);
        self.lease.map(Duration::from_secs).into_iter().fold(options, Options::lease)
    }
}

#[derive(Clone, Deserialize)]
struct Also {
    queue: String,
    group: String,
    consume: bool,
}

#[derive(Deserialize)]
struct Order {
    id: String,
}

struct Provider {
    http: reqwest::Client,
    url: String,
    reports_context: bool,
}

impl Provider {
    fn enter(&self, stage: &str) {
        if self.reports_context {
            report_context(stage);
        }
        if stage == "handler" {
            drop(global::tracer("shop").start("charge"));
        }
    }

    async fn relay(&self, client: &Client, keys: &[String]) -> Result<(), BoxError> {
        for key in keys {
            let claim = client.claim(key, Duration::from_secs(60)).await?;
            let reference = claim.reference().ok_or("the operation has no handoff")?;
            claim.attempt().await?;
            match self.post(&format!("charge/{reference}/{key}")).await {
                Ok((200, id)) => claim.confirm(&id, None).await?,
                Ok((402 | 429, _)) => claim.deny("declined").await?,
                _ => claim.unknown("lost").await?,
            };
        }
        Ok(())
    }

    async fn post(&self, path: &str) -> Result<(u16, String), BoxError> {
        let response = self.http.post(format!("{}/{path}", self.url)).send().await?;
        match (response.status().as_u16(), response.text().await) {
            (410, _) => std::process::exit(70),
            (423, Ok(text)) => {
                let (id, path) = text.split_once(' ').ok_or("the response names no file")?;
                while !std::fs::exists(path)? {
                    std::thread::sleep(Duration::from_millis(20));
                }
                Ok((200, id.to_owned()))
            }
            (425, _) => std::future::pending().await,
            (status, text) => Ok((status, text?)),
        }
    }

    async fn charge(&self, order: Order, key: String) -> Result<String, EffectError> {
        self.enter("handler");
        if order.id == "instant" {
            return Ok(key);
        }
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

    /// A task outlives the handler's timeout, so it records its result itself.
    async fn charge_in_background(&'static self, order: Order, key: String) -> Result<String, EffectError> {
        let call = Call::current();
        tokio::spawn(async move { self.charge(order, key).await.inspect(|id| call.record(id)) }).await?
    }

    async fn charge_with_progress(&self, order: Order, key: String) -> Result<String, EffectError> {
        let mut charge = std::pin::pin!(self.charge(order, key));
        loop {
            match tokio::time::timeout(Duration::from_millis(100), &mut charge).await {
                Ok(result) => return result,
                Err(_) => Call::current().progress(),
            }
        }
    }

    async fn find(&self, key: String) -> Result<Vec<String>, BoxError> {
        self.enter("lookup");
        match self.post(&format!("find/{key}")).await? {
            (200, ids) => Ok(ids.split(',').map(String::from).collect()),
            (404, _) => Ok(Vec::new()),
            (_, text) => Err(text.into()),
        }
    }

    async fn mark_paid(&self, message: Message<Order>, charge_id: String) -> Result<(), BoxError> {
        self.enter("confirmed");
        if message.data.id == "instant" {
            return Ok(());
        }
        match self.post(&format!("paid/{}/{charge_id}", message.data.id)).await? {
            (200, _) => Ok(()),
            (_, text) => Err(text.into()),
        }
    }

    async fn cancel(&self, message: Message<Order>, reason: String) -> Result<Option<String>, BoxError> {
        self.enter("failed");
        let reason = reason.split(':').next().unwrap_or_default();
        match self.post(&format!("cancel/{}/{reason}", message.data.id)).await? {
            (200, refund) => Ok(Some(refund).filter(|refund| !refund.is_empty())),
            (_, text) => Err(text.into()),
        }
    }

    async fn consume(&self, message: Message<Order>) -> Result<(), Failure> {
        self.enter("handler");
        if message.data.id == "instant" {
            return Ok(());
        }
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

fn consumer(settings: &Settings, provider: &'static Provider) -> Consumer {
    let consumer = Consumer::new(&settings.queue, &settings.group, |message| provider.consume(message));
    let consumer = match settings.start.as_deref() {
        Some("new") => consumer.start_at_new(),
        Some(_) => consumer.start_at_first(),
        None => consumer,
    };
    settings
        .timeout
        .map(Duration::from_secs_f64)
        .into_iter()
        .fold(consumer, Consumer::timeout)
        .options(settings.options())
}

fn effect(settings: Settings, provider: &'static Provider) -> Effect {
    let (options, queue, group) = (settings.options(), settings.queue, settings.group);
    let mut effect = match settings.style.as_str() {
        "background" => Effect::new(queue, group, |order, key| provider.charge_in_background(order, key)),
        "progress" => Effect::new(queue, group, |order, key| provider.charge_with_progress(order, key)),
        _ => Effect::new(queue, group, |order, key| provider.charge(order, key)),
    };
    if settings.lookup {
        effect = effect.lookup_all(|key| provider.find(key));
    }
    if settings.confirmed {
        effect = effect.confirmed(|message, charge_id| provider.mark_paid(message, charge_id));
    }
    if settings.failed {
        effect = effect.failed(|message, reason| provider.cancel(message, reason));
    }
    effect = match settings.start.as_deref() {
        Some("new") => effect.start_at_new(),
        Some(_) => effect.start_at_first(),
        None => effect,
    };
    effect = settings.pause_after.into_iter().fold(effect, Effect::pause_after);
    effect = match settings.ordered {
        Some(true) => effect.ordered(),
        Some(false) => effect.unordered(),
        None => effect,
    };
    if settings.repeatable {
        effect = effect.repeatable();
    }
    if settings.handoff {
        effect = effect.handoff();
    }
    if settings.update_contract {
        effect = effect.update_contract();
    }
    effect = settings.grace.map(Duration::from_secs_f64).into_iter().fold(effect, Effect::grace);
    effect = settings.source.into_iter().fold(effect, Effect::source);
    effect = settings.timeout.map(Duration::from_secs_f64).into_iter().fold(effect, Effect::timeout);
    settings.contract.into_iter().fold(effect, Effect::contract).options(options)
}

async fn test(daemon: &Daemon, worker: Worker, queue: &str, faults: &[String]) -> Result<(), BoxError> {
    let faults = faults.iter().map(|name| match name.as_str() {
        "lose_request" => Ok(Fault::lose_request()),
        "lose_response" => Ok(Fault::lose_response()),
        "crash_after_call" => Ok(Fault::crash_after_call()),
        _ => Err(format!("unknown fault {name}")),
    });
    daemon.run_until_idle(worker, faults.collect::<Result<Vec<_>, _>>()?).await?;
    let operations = daemon.operations(queue).await?;
    let mut states: Vec<_> = operations.iter().map(|operation| operation.get("state")?.as_str()).collect();
    states.sort();
    report(
        &json!({"kind": "idle", "states": states, "dead_letters": daemon.dead_letters(queue).await?.len()}),
    );
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let settings: Settings =
        serde_json::from_str(&std::env::args().nth(1).ok_or("pass the settings as JSON")?)?;
    let http = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false).build()?;
    let provider = Provider { http, url: settings.provider.clone(), reports_context: settings.context };
    let provider: &Provider = Box::leak(Box::new(provider));
    if settings.trace {
        report_spans();
    }

    if let Some(path) = &settings.produce {
        return producer::produce(path, settings.retry_for).await;
    }
    let client = Client::from_env()?;
    if let Some(keys) = &settings.relay {
        return provider.relay(&client, keys).await;
    }
    let (queue, faults) = (settings.queue.clone(), settings.faults.clone());
    let daemon = if faults.is_some() { Some(Daemon::start().await?) } else { None };
    let producer = daemon.as_ref().map_or_else(|| client.clone(), Daemon::client);
    for order in &settings.push {
        let checkout = Context::current_with_span(global::tracer("shop").start("checkout"));
        let delay = order.get("id").and_then(|id| settings.delays.get(id.as_str()?));
        let push = Push::new(&queue, order).headers(&settings.headers);
        let push = delay.copied().map(Duration::from_secs_f64).into_iter().fold(push, Push::delay);
        producer.push(push).with_context(checkout).await?;
    }

    let shutdown_timeout = settings.shutdown_timeout.map(Duration::from_secs_f64);
    let mut worker = shutdown_timeout.into_iter().fold(Worker::new(client), Worker::shutdown_timeout);
    if settings.mail {
        let sender = Consumer::new("mail", "sender", |message| provider.consume(message));
        worker = worker.consume(sender.options(Options::default().lease(Duration::from_secs(2))));
    }
    let also = settings.also.iter().cloned();
    let also = also.map(|Also { queue, group, consume }| Settings {
        queue,
        group,
        consume,
        schedule: None,
        ..settings.clone()
    });
    for mut each in [settings.clone()].into_iter().chain(also) {
        worker = match each.schedule.take() {
            _ if !each.consume => worker.effect(effect(each, provider)),
            Some(schedule) => worker.schedule(schedule.into(), consumer(&each, provider)),
            None => worker.consume(consumer(&each, provider)),
        };
    }
    match daemon.zip(faults) {
        Some((daemon, faults)) => test(&daemon, worker, &queue, &faults).await,
        None => Ok(tokio::spawn(worker.run()).await??),
    }
}
