//! Registers a subscription on a shard. The daemon creates or checks its queue, group and contract.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::sleep;

use crate::contract::without_nulls;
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

fn as_configuration(error: Error) -> Error {
    let is_about_start = error.has_code("start_required");
    let options = if is_about_start { "; use start_at_first or start_at_new" } else { "" };
    match error.status() {
        Some(400 | 403 | 409) => Error::Configuration(format!("{error}{options}")),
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

    fn body(&self, dry_run: bool) -> Value {
        let Subscription { start, other_groups, effect, .. } = &self.subscription;
        let worker = without_nulls(json!({"otherGroups": other_groups, "effect": effect}));
        let start = self.start.get().map(String::as_str).or(*start);
        without_nulls(json!({"start": start, "dryRun": dry_run.then_some(true), "worker": worker}))
    }

    /// Returns the terms of an effect.
    pub(crate) async fn register(&self, session: &Session) -> Result<Value, Error> {
        let (group, queue) = (segment(self.subscription.group_name()), segment(&self.subscription.queue));
        let path = format!("/api/v1/consumer-groups/{group}/queues/{queue}/register");
        if session.placement.shards.len() > 1 {
            let agreed = self.start.get_or_try_init(|| self.agree_on_start(session, &path));
            agreed.await.map_err(as_configuration)?;
        }
        let request = session.request::<Registered>(Method::POST, &path, self.body(false));
        let registered = request.await.map_err(as_configuration)?;
        let _ = registered.start.map(|start| self.start.set(start));
        *self.id.lock().unwrap_or_else(PoisonError::into_inner) = registered.registration;
        Ok(registered.effect)
    }

    /// The earliest start that a reachable shard has stored, or else the one that the first of them stores now.
    async fn agree_on_start(&self, session: &Session, path: &str) -> Result<String, Error> {
        let Session { transport, placement, .. } = session;
        let post = |shard, dry_run| async move {
            let part = Placement { queue: placement.queue.clone(), shard, shards: placement.shards.clone() };
            match transport
                .post_once::<Registered>(Target::Queue(&part), path, self.body(dry_run), None)
                .await
            {
                // The pool starts again on the queue's new shards.
                Err(error) if error.is_rerouted() => Ok(None),
                Err(error) if transport.may_resend(&error) => {
                    transport.warn(&error);
                    Ok(None)
                }
                result => result.map(Some),
            }
        };
        let mut round = 0;
        loop {
            let has_response = |known: &Outcomes<_>| known.values().flatten().any(Option::is_some);
            let mut outcomes =
                transport.ask_shards(&placement.shards, |shard| post(shard, true), has_response).await;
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
                return Err(Error::rejected(409, "start_required", text.clone()));
            }
            for (shard, _) in known {
                if let Some(Registered { start: Some(start), .. }) = post(shard, false).await? {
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
            tracing::error!(queue, group, error, "not consuming, because the group was deleted");
        }
        sleep(if is_deleted { DELETED_INTERVAL } else { Duration::from_secs(1) }).await;
        Ok(())
    }
}
