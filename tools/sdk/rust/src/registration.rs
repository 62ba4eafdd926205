//! Registers a subscription on a shard. The daemon creates or checks its queue, group and contract.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::contract::merge;
use crate::error::Error;
use crate::lease::InHand;
use crate::router::{Placement, Target};
use crate::spread::Outcomes;
use crate::subscription::{Session, Subscription};
use crate::transport::{back_off, segment};

/// The interval at which a worker checks whether its deleted group has been registered again.
const DELETED_INTERVAL: Duration = Duration::from_secs(5);

/// A subscription on one shard.
#[derive(Default)]
pub(crate) struct Registration {
    pub(crate) subscription: Subscription,
    /// The group's start, which all shards share, so that a late or replaced one skips no messages.
    start: Arc<OnceCell<String>>,
    /// What each pop presents to the daemon.
    id: Mutex<String>,
    is_deleted: AtomicBool,
    pub(crate) in_hand: InHand,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Registered {
    start: Option<String>,
    start_required: Option<String>,
    #[serde(default)]
    registration: String,
    #[serde(default)]
    effect: Value,
}

fn start_required(message: &str) -> Error {
    Error::Configuration(format!("{message} (in Rust, start_at_first and start_at_new set the start)"))
}

fn as_configuration(error: Error) -> Error {
    match &error {
        Error::Rejected { message, .. } if error.has_code("start_required") => start_required(message),
        Error::Rejected { status: 400 | 403 | 409, .. } => Error::Configuration(error.to_string()),
        _ => error,
    }
}

/// Whether the next poll meets this error too, and [recovers](Registration::recover) from it.
pub(crate) fn is_recoverable(error: &Error) -> bool {
    error.has_code("group_deleted") || error.has_code("registration_lost")
}

impl Registration {
    pub(crate) fn new(subscription: Subscription, start: Arc<OnceCell<String>>) -> Registration {
        Registration { subscription, start, ..Registration::default() }
    }

    pub(crate) fn id(&self) -> String {
        self.id.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn body(&self, start: Option<&str>) -> Value {
        let start = start.or(self.subscription.start).map(|start| ("start", json!(start)));
        Value::from_iter(start.into_iter().chain([("worker", self.subscription.description.clone())]))
    }

    /// Returns the terms of an effect.
    pub(crate) async fn register(&self, session: &Session) -> Result<Value, Error> {
        let (group, queue) = (segment(self.subscription.group_name()), segment(&self.subscription.queue));
        let path = format!("/api/v1/consumer-groups/{group}/queues/{queue}/register");
        if session.placement.shards.len() > 1 {
            self.start
                .get_or_try_init(|| self.agree_on_start(session, &path))
                .await
                .map_err(as_configuration)?;
        }
        let body = self.body(self.start.get().map(String::as_str));
        let registered: Registered =
            session.request(Method::POST, &path, body).await.map_err(as_configuration)?;
        let _ = registered.start.map(|start| self.start.set(start));
        *self.id.lock().unwrap_or_else(PoisonError::into_inner) = registered.registration;
        Ok(registered.effect)
    }

    /// The earliest start that a reachable shard has stored, or else the one that the first of them stores now.
    async fn agree_on_start(&self, session: &Session, path: &str) -> Result<String, Error> {
        let Session { transport, placement, .. } = session;
        let post = |shard, body: Value| async move {
            let part = Placement { queue: placement.queue.clone(), shard, shards: placement.shards.clone() };
            match transport.post_once::<Registered>(Target::Queue(&part), path, body, None).await {
                // The pool starts again on the queue's new shards.
                Err(error) if error.is_rerouted() => Ok(None),
                Err(error) if transport.may_resend(&error) => {
                    transport.warn(&error);
                    Ok(None)
                }
                result => result.map(Some),
            }
        };
        let (mut dry_run, mut round) = (self.body(None), 0);
        merge(&mut dry_run, json!({"dryRun": true}));
        loop {
            let has_response = |known: &Outcomes<_>| known.values().flatten().any(Option::is_some);
            let mut outcomes = transport
                .ask_shards(&placement.shards, |shard| post(shard, dry_run.clone()), has_response)
                .await;
            let mut known = Vec::new();
            for &shard in &placement.shards {
                match outcomes.remove(&shard) {
                    Some(Err(error)) if !transport.may_resend(&error) => return Err(error),
                    Some(Ok(Some(response))) => known.push((shard, response)),
                    _ => {}
                }
            }
            // `all` is not a time, and `None` sorts first.
            let stored = known.iter().filter_map(|(_, response)| response.start.as_ref());
            if let Some(start) = stored.min_by_key(|start| start.parse::<jiff::Timestamp>().ok()) {
                return Ok(start.clone());
            }
            if let Some(text) = known.iter().find_map(|(_, response)| response.start_required.as_ref()) {
                return Err(start_required(text));
            }
            for (shard, _) in known {
                if let Some(Registered { start: Some(start), .. }) = post(shard, self.body(None)).await? {
                    return Ok(start);
                }
            }
            round += 1;
            back_off(round).await;
        }
    }

    /// Acts on the outcome of a poll: waits while the group is deleted, and registers it again if it was lost.
    pub(crate) async fn recover(&self, session: &Session, error: Option<Error>) -> Result<(), Error> {
        let (queue, group) = (&self.subscription.queue, self.subscription.group_name());
        let is_deleted = error.as_ref().is_some_and(|error| error.has_code("group_deleted"));
        let was_deleted = self.is_deleted.swap(is_deleted, Ordering::Relaxed);
        let Some(error) = error.map(|error| error.to_string()) else { return Ok(()) };
        if !is_deleted {
            tracing::warn!(queue, group, error, "the daemon has lost the group; repeating the start-up");
            self.register(session).await?;
        } else if !was_deleted {
            tracing::error!(
                queue,
                group,
                error,
                "the group was deleted, so the worker has stopped consuming for it"
            );
        }
        sleep(if is_deleted { DELETED_INTERVAL } else { Duration::from_secs(1) }).await;
        Ok(())
    }
}
