//! Runs the chained effects of the shop in `tools/sdk/tests/test_restores.py`. The only argument is its settings as JSON.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use comb_worker::{BoxError, Call, Client, Effect, EffectError, Message, NoEffect, Options, Push, Worker};
use serde::Deserialize;
use serde_json::json;

#[derive(Deserialize)]
struct Settings {
    provider: String,
    timeout: f64,
    lease: u64,
    backoff: f64,
    effects: Vec<Stage>,
}

#[derive(Deserialize)]
struct Stage {
    queue: String,
    group: String,
    grace: f64,
    ordered: bool,
    cancels: bool,
    /// The queues that the `confirmed` step pushes to, each with a delay in seconds or none.
    pushes: Vec<(String, Option<f64>)>,
}

struct Shop {
    settings: Settings,
    http: reqwest::Client,
    client: Client,
}

impl Shop {
    /// The provider ignores a request that arrives after its deadline.
    async fn post(&self, path: String) -> Result<(u16, String), BoxError> {
        let deadline =
            SystemTime::now().duration_since(UNIX_EPOCH)? + Call::current().remaining().unwrap_or_default();
        let query = format!("worker={}&deadline={}", std::process::id(), deadline.as_secs_f64());
        let response = self.http.post(format!("{}/{path}?{query}", self.settings.provider)).send().await?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    async fn call(&self, stage: &Stage, order: String, key: String) -> Result<String, EffectError> {
        match self.post(format!("charge/{}.{order}/{key}", stage.group)).await? {
            (200, id) => Ok(id),
            (402, _) => Err(NoEffect::new("declined").permanent().into()),
            (_, text) => Err(text.into()),
        }
    }

    async fn find(&self, key: String) -> Result<Vec<String>, BoxError> {
        match self.post(format!("find/{key}")).await? {
            (200, ids) => Ok(ids.split(',').map(String::from).collect()),
            (404, _) => Ok(Vec::new()),
            (_, text) => Err(text.into()),
        }
    }

    async fn write(&self, path: String) -> Result<(), BoxError> {
        let (status, text) = self.post(path).await?;
        if status == 200 { Ok(()) } else { Err(text.into()) }
    }

    async fn confirmed(&self, stage: &Stage, message: Message<String>, id: String) -> Result<(), BoxError> {
        let order = &message.data;
        self.write(format!("paid/{}.{order}/{id}", stage.group)).await?;
        for (queue, delay) in &stage.pushes {
            let push = Push::new(queue, order).partition(&message.partition).transaction_id(order);
            self.client.push(delay.map(Duration::from_secs_f64).into_iter().fold(push, Push::delay)).await?;
        }
        Ok(())
    }

    fn effect(&'static self, stage: &'static Stage) -> Effect {
        let backoff = Duration::from_secs_f64(self.settings.backoff);
        let mut effect = Effect::new(&stage.queue, &stage.group, |order, key| self.call(stage, order, key))
            .lookup_all(|key| self.find(key))
            .timeout(Duration::from_secs_f64(self.settings.timeout))
            .grace(Duration::from_secs_f64(stage.grace))
            .options(
                Options::default().lease(Duration::from_secs(self.settings.lease)).backoff(Some(backoff)),
            )
            .contract(json!({"terminal": {"afterAttempts": 100}}))
            .update_contract()
            .start_at_first()
            .pause_after(0);
        if !stage.pushes.is_empty() {
            effect = effect.confirmed(|message, id| self.confirmed(stage, message, id));
        }
        if stage.cancels {
            effect = effect.failed(move |message: Message<String>, _| async move {
                self.write(format!("cancel/{}.{}/failed", stage.group, message.data)).await.map(|()| None)
            });
        }
        if stage.ordered { effect.ordered() } else { effect.unordered() }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_ansi(false).init();
    let settings = serde_json::from_str(&std::env::args().nth(1).ok_or("pass the settings as JSON")?)?;
    let http = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false).build()?;
    let shop: &Shop = Box::leak(Box::new(Shop { settings, http, client: Client::from_env()? }));
    let effects = shop.settings.effects.iter().map(|stage| shop.effect(stage));
    let worker = effects.fold(Worker::new(shop.client.clone()), Worker::effect);
    println!("STARTED {}", std::process::id());
    Ok(worker.run().await?)
}
