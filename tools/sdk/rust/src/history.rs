//! Warns when a new consumer group is about to repeat the messages that another group has finished.

use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::subscription::{DEFAULT_GROUP, Session, Subscription};
use crate::transport::segment;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    last_pop_at: Option<String>,
}

#[derive(Deserialize)]
struct Depth {
    pending: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Listed {
    name: String,
    queue_name: String,
    state: String,
    total_lag: u64,
}

fn label(group: &str) -> String {
    if group == DEFAULT_GROUP { "the default group".to_owned() } else { format!("the group {group:?}") }
}

async fn read<T: DeserializeOwned>(session: &Session, path: &str) -> Result<T, Error> {
    session.try_request(Method::GET, &format!("/api/v1/{path}"), (), Duration::ZERO).await
}

/// The group that has finished the most of the messages that this one would receive, and their number.
async fn repeats(session: &Session, queue: &str, group: &str) -> Result<Option<(String, u64)>, Error> {
    let (queue_name, group_name) = (segment(queue)?, segment(group)?);
    // This spares most starts the listing, which is expensive.
    let path = format!("consumer-groups/{group_name}/queues/{queue_name}/limits");
    if read::<Status>(session, &path).await?.last_pop_at.is_some() {
        return Ok(None);
    }
    let path = format!("resources/queues/{queue_name}/depth?group={group_name}");
    let Depth { pending } = read(session, &path).await?;
    if pending == 0 {
        return Ok(None);
    }
    let mut groups: Vec<Listed> = read(session, "consumer-groups").await?;
    groups.retain(|row| row.queue_name == queue && row.state != "Dead");
    if groups.iter().any(|row| row.name == group) {
        return Ok(None);
    }
    let ahead = groups.into_iter().filter(|row| row.total_lag < pending);
    Ok(ahead.min_by_key(|row| row.total_lag).map(|row| (row.name, pending - row.total_lag)))
}

/// Runs before the group's first pop. No request is resent, because a warning must not keep a worker waiting.
pub(crate) async fn warn_of_history(session: &Session, Subscription { queue, group, .. }: &Subscription) {
    let group = if group.is_empty() { DEFAULT_GROUP } else { group };
    if let Ok(Some((other, count))) = repeats(session, queue, group).await {
        tracing::warn!(
            "WARNING: {} is new in {queue:?}, and will handle {count} message(s) that {} has already finished. This begins \
             at once; `combctl groups seek` can skip those that remain. To change a group without repeats, run `combctl groups \
             rename` before you deploy, or, for the default group, let it finish the queue and use start_at_new. Use \
             start_at_first to handle them without this warning",
            label(group),
            label(&other)
        );
    }
}
