//! Repeats the lost replays of dead letters in a restored daemon.
//!
//! The message of a replay has the id `dlq:` and the id of its dead letter. If a restore has brought that dead letter back, a copy
//! of the message would leave it listed, and its next replay would store the message twice.

use std::collections::HashMap;
use std::ops::Range;

use comb::broker::state::State;
use comb::types::Offset;
use hyper::Method;
use serde_json::{Value, json};

use crate::destination::{Destination, Item};
use crate::export::Selection;
use crate::failure::Failure;
use crate::import_guard::{ORIGINAL_ID, REPLAY_PREFIX};
use crate::inside::explain;
use crate::live::{Client, Route};

/// The offsets of the source's messages that were replayed to one group, by partition. An export does not have them.
#[derive(Default)]
pub(crate) struct GroupReplays(HashMap<String, Vec<Range<Offset>>>);

impl GroupReplays {
    pub(crate) fn read(state: &mut State, selection: &Selection) -> Result<GroupReplays, Failure> {
        let (mut walk, mut replays) = (selection.walk(state)?, HashMap::new());
        while let Some(id) = walk.next(state)? {
            let ranges = comb::unstable::replays_to_one_group(state, id);
            let partition = state.partitions.get(&id).filter(|_| !ranges.is_empty());
            replays.extend(partition.map(|it| (it.name.to_string(), ranges)));
        }
        Ok(GroupReplays(replays))
    }

    pub(crate) fn contains(&self, partition: &str, offset: Offset) -> bool {
        self.0.get(partition).is_some_and(|ranges| ranges.iter().any(|it| it.contains(&offset)))
    }
}

/// The id of the dead letter whose replay has this transaction id.
pub(crate) fn letter_of(transaction_id: &str) -> Option<uuid::Uuid> {
    transaction_id.strip_prefix(REPLAY_PREFIX)?.parse().ok()
}

/// Whether a running target has this dead letter in the queue of its replay.
fn is_in_own_queue(client: &Client, letter: &str, item: &Item) -> Result<bool, Failure> {
    let original = item.headers.get(ORIGINAL_ID).unwrap_or(&item.transaction_id);
    let route = Route::api(&["dlq"]).with("queue", &item.queue).with("transactionId", original);
    let page: Value = client.get(&route)?;
    let letters = page.get("messages").and_then(Value::as_array);
    Ok(letters.is_some_and(|letters| letters.iter().any(|it| it.get("id").is_some_and(|id| id == letter))))
}

/// Replays a dead letter in place of storing `item`. Returns whether that has stored a message, or `None` if the target has no
/// such dead letter. If the scope is unknown, a replay within its queue goes to the group that failed, because the others have
/// had the original.
pub(crate) fn replay(
    destination: &Destination,
    letter: uuid::Uuid,
    item: &mut Item,
    is_for_one_group: Option<bool>,
) -> Result<Option<bool>, Failure> {
    let shard = destination.route(item);
    let Item { queue, partition, .. } = &*item;
    match destination {
        Destination::Running(client) => {
            let (client, letter) = (client.shard(shard), letter.to_string());
            let replay = |is_for_one_group| {
                let scope = if is_for_one_group { "group" } else { "queue" };
                let body = json!({"queue": queue, "partition": partition, "scope": scope});
                client.change(Method::POST, &Route::api(&["dlq", &letter, "replay"]), body)
            };
            match is_for_one_group
                .map_or_else(|| is_in_own_queue(&client, &letter, item), Ok)
                .and_then(replay)
            {
                Ok(response) => Ok(Some(response.get("result").is_some_and(|it| it == "moved"))),
                // A write-only token cannot replay, and the copy then warns that it cannot read the target.
                Err(Failure::NotFound(_) | Failure::Denied(_)) => Ok(None),
                Err(failure) => Err(Failure::Plain(format!("replaying the dead letter {letter}: {failure}"))),
            }
        }
        Destination::Offline(inside) => inside
            .write(1, |comb| {
                comb::unstable::replay_letter(comb, letter.as_u128(), (queue, partition), is_for_one_group)
            })
            .map_err(|error| Failure::Plain(explain(&error))),
    }
}
