//! Requests that involve several shards: creating a spread queue, and finding an operation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::error::Error;
use crate::router::Target;
use crate::transport::{Outgoing, Transport};

/// A shard that takes longer counts as down while a queue or a group is set up.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which a call checks whether it can skip the shards that have not responded.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The outcome of a request, by shard.
pub(crate) type Outcomes<T> = BTreeMap<u8, Result<T, Error>>;

/// The body of a push or of timer operations.
#[derive(Default, Deserialize)]
struct Items {
    #[serde(alias = "operations")]
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    queue: String,
}

impl Transport {
    /// Asks shards concurrently, and returns the outcome of each.
    ///
    /// Slow and failing shards are skipped only if the outcomes so far are enough, or one is a final rejection.
    /// Otherwise the call depends on them, and they get their full time.
    pub(crate) async fn ask_shards<T, F: Future<Output = Result<T, Error>>>(
        &self,
        shards: &[u8],
        ask: impl Fn(u8) -> F,
        is_enough: impl Fn(&Outcomes<T>) -> bool,
    ) -> Outcomes<T> {
        let (started, mut outcomes, mut pending) = (Instant::now(), Outcomes::new(), FuturesUnordered::new());
        for &shard in shards {
            let sent = ask(shard);
            pending.push(async move { (shard, sent.await) });
        }
        while !pending.is_empty() {
            outcomes.extend(timeout(CHECK_INTERVAL, pending.next()).await.ok().flatten());
            let is_final =
                outcomes.values().any(|it| it.as_ref().is_err_and(|error| !self.may_resend(error)));
            let may_skip =
                |shard| outcomes.contains_key(shard) || started.elapsed() >= self.router.skip_after(*shard);
            if (is_final || is_enough(&outcomes)) && shards.iter().all(may_skip) {
                break;
            }
        }
        for &shard in shards {
            outcomes.entry(shard).or_insert_with(|| {
                let error = Error::Unavailable(format!("shard {shard} is unavailable: no response in time"));
                self.router.set_failing(shard, true);
                self.warn(&error);
                Err(error)
            });
        }
        outcomes
    }

    pub(crate) async fn post_once<T: DeserializeOwned>(
        &self,
        target: Target<'_>,
        path: &str,
        body: Value,
        token: Option<&str>,
    ) -> Result<T, Error> {
        let request = Outgoing::new(Method::POST, path, body.to_string().into_bytes(), token);
        let silent = |_| Err(Error::Unavailable("no response from a shard: timed out".to_owned()));
        let sent = self.send(target, &request, Duration::ZERO);
        timeout(SETUP_TIMEOUT, sent).await.unwrap_or_else(silent)
    }

    /// Creates the spread queues of a request that `shard` has rejected, because it lacks one.
    pub(crate) fn create_queues<'a>(
        &'a self,
        target: Target<'a>,
        shard: u8,
        request: &'a Outgoing<'a>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let Items { items } = serde_json::from_slice(&request.body).unwrap_or_default();
        let mut queues = BTreeSet::from_iter(items.into_iter().map(|item| item.queue));
        if let Target::Queue(placement) = target {
            queues.insert(placement.queue.clone());
        }
        Box::pin(async move {
            for queue in queues {
                self.create_queue(&queue, shard, request.token).await?;
            }
            Ok(())
        })
    }

    /// Copies a queue's options to the shards that lack it. Only a failure at `shard` is an error.
    ///
    /// Every client configures the rule's first shard first, so a queue is new only if that shard says so.
    pub(crate) async fn create_queue(
        &self,
        queue: &str,
        shard: u8,
        token: Option<&str>,
    ) -> Result<(), Error> {
        let (shards, mut body) =
            (self.router.routes().map.shards_of(queue).to_vec(), json!({"queue": queue}));
        let &[first, _, ..] = shards.as_slice() else { return Ok(()) };
        let exists = |preview: &Value| preview.get("exists") == Some(&Value::Bool(true));
        let preview =
            |each| self.post_once(Target::Shard(each), "/api/v1/configure/preview", body.clone(), token);
        let is_enough = |known: &Outcomes<Value>| {
            (known.contains_key(&shard) || !shards.contains(&shard))
                && (known.contains_key(&first) || known.values().flatten().any(exists))
        };
        let mut previews = self.ask_shards(&shards, preview, is_enough).await;
        let previews = Vec::from_iter(shards.iter().filter_map(|each| previews.remove(each)));
        let source = previews.iter().flatten().find(|preview| exists(preview));
        let is_new = source.is_none();
        if let Some(mut options) = source.and_then(|preview| preview.get("own")?.as_object().cloned()) {
            // Otherwise the copied `retryDelay` would turn it on.
            options.entry("retryDelayEnforced").or_insert(false.into());
            body = json!({"queue": queue, "options": options});
        }
        for (each, preview) in shards.into_iter().zip(previews) {
            let created = match preview {
                Ok(found) if !exists(&found) => {
                    self.post_once(Target::Shard(each), "/api/v1/configure", body.clone(), token).await
                }
                other => other,
            };
            if each == shard || (is_new && each == first) {
                created?;
            }
        }
        Ok(())
    }

    /// Sends a request to the shard that has an operation. It is not found only if all shards say so.
    pub(crate) async fn ask_operation(
        &self,
        request: &Outgoing<'_>,
        retry_for: Duration,
    ) -> Result<(u8, Value), Error> {
        let is_final = |error: &Error| !error.is_transient() && error.status().is_some_and(|it| it != 404);
        let (mut failures, mut is_routed) = (Vec::new(), false);
        while !std::mem::replace(&mut is_routed, true) {
            let map = &self.router.routes().map;
            let shards =
                BTreeSet::from_iter(map.rules.iter().flat_map(|rule| &rule.shards).copied().chain([0]));
            let ask = |shard| async move {
                (shard, self.send(Target::Routed(shard, map.rules.len()), request, retry_for).await)
            };
            let mut pending = FuturesUnordered::from_iter(shards.into_iter().map(ask));
            while let Some((shard, result)) = pending.next().await {
                match result {
                    Err(error) if error.is_rerouted() => is_routed = false,
                    Err(error) if !is_final(&error) => failures.push(error),
                    result => return Ok((shard, result?)),
                }
            }
        }
        Err(failures
            .into_iter()
            .min_by_key(|error| error.status() == Some(404))
            .expect("shard 0 is always asked"))
    }
}
