//! Repeats the lost replays of dead letters in a restored daemon.
//!
//! The message of a replay has the id `dlq:` and the id of its dead letter. If a restore has brought that dead letter back, a copy
//! of the message would leave it listed, and its next replay would store the message twice.

use std::collections::HashMap;
use std::ops::Range;

use comb::broker::state::State;
use comb::types::Offset;
use hyper::Method;
use serde_json::json;

use crate::destination::{Destination, Item};
use crate::export::Selection;
use crate::failure::Failure;
use crate::import_guard::REPLAY_PREFIX;
use crate::inside::explain;
use crate::live::Route;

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

/// Replays a dead letter in place of storing `item`. Returns whether that has stored a message, or `None` if the target has no
/// such dead letter.
pub(crate) fn replay(
    destination: &Destination,
    letter: uuid::Uuid,
    item: &mut Item,
    is_for_one_group: bool,
) -> Result<Option<bool>, Failure> {
    let shard = destination.route(item);
    let Item { queue, partition, .. } = &*item;
    match destination {
        Destination::Running(client) => {
            let scope = if is_for_one_group { "group" } else { "queue" };
            let body = json!({"queue": queue, "partition": partition, "scope": scope});
            let route = Route::api(&["dlq", &letter.to_string(), "replay"]);
            match client.shard(shard).change(Method::POST, &route, body) {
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
