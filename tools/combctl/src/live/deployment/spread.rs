//! What a client must do for a spread queue, because each shard only knows its own part.

use clap::Args;
use comb_storage::shards::{ShardMap, is_keyless, routing_key};
use serde_json::{Value, json};
use uuid::Uuid;

use super::complete;
use crate::failure::{Failure, failure};
use crate::live::print::{rows, text};
use crate::live::{Client, Route, queues};

/// Resumes a push that some shards have taken further than others. It counts, by shard number, the stored messages after a
/// place in the input.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Stored {
    /// With shards: skip this many further messages of each shard, as the error of a failed run says.
    #[arg(long, value_name = "N,N,...", value_delimiter = ',')]
    stored: Vec<usize>,
}

impl Stored {
    pub(crate) fn is_empty(&self) -> bool {
        self.stored.iter().all(|count| *count == 0)
    }

    /// Reads the map, without which the messages that are counted cannot be found.
    pub(crate) fn checked(&self, client: &Client) -> Result<Stored, Failure> {
        if self.is_empty() || client.discover()?.is_some_and(|map| self.stored.len() <= map.shards.len()) {
            return Ok(self.clone());
        }
        Err(failure!(
            "--stored counts messages of shards that the target lacks; resume with the same deployment"
        ))
    }

    pub(crate) fn add(&mut self, shard: u8, count: usize) {
        self.stored.resize(self.stored.len().max(usize::from(shard) + 1), 0);
        self.stored[usize::from(shard)] += count;
    }

    /// Counts down. Returns whether the shard's next message is stored.
    pub(crate) fn take(&mut self, shard: u8) -> bool {
        self.stored.get_mut(usize::from(shard)).filter(|count| **count > 0).map(|count| *count -= 1).is_some()
    }

    pub(crate) fn option(&self) -> Option<String> {
        let counts: Vec<_> = self.stored.iter().map(usize::to_string).collect();
        (!self.is_empty()).then(|| format!("--stored {}", counts.join(",")))
    }
}

impl std::fmt::Display for Stored {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let counts = self.stored.iter().enumerate().filter(|(_, count)| **count > 0);
        let parts: Vec<_> =
            counts.map(|(shard, count)| format!("shard {shard} has stored its first {count}")).collect();
        formatter.write_str(&parts.join(", "))
    }
}

/// The shard of a message. An empty `id` is replaced if the queue is spread, because the shard or the ledger can depend
/// on it. The same `seed` then selects the same shard, so that a resumed command divides its input in the same way.
pub(crate) fn route(map: &ShardMap, queue: &str, partition: &str, id: &mut String, seed: &[&str]) -> u8 {
    if let Some(rule) = map.rule(queue).filter(|rule| rule.is_spread() && id.is_empty()) {
        let (key, uuid) = (routing_key(rule.message_key(partition, "")), || Uuid::now_v7().to_string());
        *id = if rule.auto_partitions && is_keyless(partition) {
            let shard = rule.shard(Some(&seed.concat()));
            std::iter::repeat_with(uuid).find(|id| rule.shard(Some(id)) == shard).unwrap_or_default()
        } else if key.contains('}') {
            uuid()
        } else {
            format!("{{{key}}}{}", uuid())
        };
    }
    map.owner_of_message(queue, partition, id)
}

/// The options to send to a shard that would otherwise have `own`, so that it has those of `model`.
pub(crate) fn options_like(model: &Value, own: &Value) -> Value {
    let mut options = model.clone();
    // An option that is off must not get this daemon's default, and the default delay must not be enforced.
    for (key, off) in queues::optional_options() {
        if options[key].is_null() && (key == "retryDelayEnforced" || !own[key].is_null()) {
            options[key] = off;
        }
    }
    options
}

/// Copies a spread queue to the shards that lack it. If none has it, `may_create` creates it, on the rule's first shard
/// first. A shard that is down gets it later.
pub(crate) fn configure(client: &Client, queue: &str, may_create: bool) -> Result<(), Failure> {
    let Some(shards) = client.map().map(|map| map.shards_of(queue).to_vec()).filter(|it| it.len() > 1) else {
        return Ok(());
    };
    let body = json!({"queue": queue});
    let previews =
        client.on_each(&shards, |_, client| client.query::<Value>(&queues::preview_route(), &body));
    let existing =
        previews.iter().find_map(|(_, preview)| preview.as_ref().ok().filter(|it| it["exists"] == true));
    match existing {
        None if !may_create => return Ok(()),
        // The first shard may have the queue, with its options.
        None if previews[0].1.is_err() => return complete(previews).map(drop),
        _ => {}
    }
    for (shard, preview) in &previews {
        let Some(preview) = preview.as_ref().ok().filter(|preview| preview["exists"] == false) else {
            continue;
        };
        let mut body = body.clone();
        if let Some(existing) = existing {
            body["options"] = options_like(&existing["own"], &preview["own"]);
        }
        client.shard(*shard).post(&Route::api(&["configure"]), body)?;
    }
    Ok(())
}

/// Gives a group the same start on all shards: the earliest stored one, or else the requested one.
fn register(
    client: &Client,
    shards: &[u8],
    (queue, group): (&str, &str),
    start: &Value,
) -> Result<(), Failure> {
    let route = Route::api(&["consumer-groups", group, "queues", queue, "register"]);
    let stored = complete(client.on_each(shards, |_, client| client.query::<Value>(&route, &json!({}))))?;
    let stored = stored.iter().filter_map(|(_, response)| response["start"].as_str());
    let mut start =
        stored.min_by_key(|start| start.parse::<jiff::Timestamp>().ok()).map_or(start.clone(), Value::from);
    // Without a start, the contract itself registers the group at the first message.
    if start.is_null() {
        return Ok(());
    }
    for shard in shards {
        let registered = client.shard(*shard).post(&route, json!({"start": start}))?;
        if start == "new" {
            start = registered["start"].clone();
        }
    }
    Ok(())
}

/// Makes the queues and the group of a change exist on all their shards.
pub(super) fn prepare(
    client: &Client,
    map: &ShardMap,
    path: &[&str],
    queue: Option<&str>,
    body: &[u8],
) -> Result<(), Failure> {
    let (queue, body) =
        (queue.unwrap_or_default(), serde_json::from_slice::<Value>(body).unwrap_or_default());
    match *path {
        ["configure", "batch"] => {
            rows(&body["queues"]).iter().try_for_each(|it| configure(client, text(&it["queue"]), false))
        }
        ["configure"] | ["consumer-groups", _, "queues", _, _] => configure(client, queue, false),
        ["timers"] | ["schedules", _, _] => configure(client, queue, true),
        ["contracts", _, group] if map.shards_of(queue).len() > 1 => {
            configure(client, queue, true)?;
            // One shard may reject it for good, and the others must not keep it then.
            let preview = Route::api(&["contracts", queue, group, "preview"]);
            complete(
                client.on_each(map.shards_of(queue), |_, client| client.query::<Value>(&preview, &body)),
            )?;
            register(client, map.shards_of(queue), (queue, group), &body["start"])
        }
        _ => Ok(()),
    }
}
