//! Repeats the lost replays of dead letters in a restored daemon.
//!
//! The message of a replay has the id `dlq:` and the id of its dead letter. If a restore has brought that dead letter back, a copy
//! of the message would leave it listed, and its next replay would store the message twice. An operator may also have
//! replayed it again since the restore, and in another way than before. If the failure is lost too, its group receives the
//! failed message again, and does not need the replay.

use hyper::Method;
use serde_json::json;

use crate::conflicts::is_same_json;
use crate::destination::{Destination, Item};
use crate::failure::Failure;
use crate::import_guard::{ORIGINAL_ID, REPLAY_PREFIX};
use crate::inside::explain;
use crate::live::{Route, fetch};
use crate::precheck::Precheck;
use crate::target_view::time_in;

/// The id of the dead letter whose replay has this transaction id.
pub(crate) fn letter_of(transaction_id: &str) -> Option<uuid::Uuid> {
    transaction_id.strip_prefix(REPLAY_PREFIX)?.parse().ok()
}

/// What has become of the copy of a replay.
pub(crate) enum Repeated {
    Stored,
    AlreadyThere,
    /// The target has done this to the dead letter.
    Differently(&'static str),
    /// The failure is lost, and the group that alone would get the replay has yet to finish the failed message.
    Needless,
    /// It is stored like any other message.
    Harmless,
}

/// Which of the target's groups get the cursors of the source's after the messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cursors {
    None,
    Some,
    All,
}

/// Repeats the replay of `letter` in place of storing `item`, whose line has this transaction id.
pub(crate) fn repeat(
    (destination, precheck): (&Destination, &mut Precheck),
    (letter, transaction_id): (uuid::Uuid, &str),
    item: &mut Item,
    cursors: Cursors,
) -> Result<Repeated, Failure> {
    let replayed = replay(destination, letter, item)?;
    if replayed == Some(true) {
        return Ok(Repeated::Stored);
    }
    Ok(match (precheck.is_restricted(item, transaction_id), precheck.lost_since) {
        (Some(true), _) if item.only_for.is_none() => {
            Repeated::Differently("replayed to one group instead of all")
        }
        (Some(false), _) if item.only_for.is_some() => {
            Repeated::Differently("replayed to all groups instead of one")
        }
        (Some(_), _) => Repeated::AlreadyThere,
        (None, _) if replayed.is_some() => Repeated::AlreadyThere,
        (None, Some(since)) if item.created <= Some(since) => Repeated::Harmless,
        (None, Some(since)) if time_in(&letter.to_string()) <= Some(since) => {
            Repeated::Differently("replayed to another place or removed, or keeps from this token")
        }
        // Under a contract the item has its original id, and the ledger runs its effect once.
        (None, _) if item.transaction_id != transaction_id || cursors == Cursors::All => Repeated::Harmless,
        (None, since) => match (&item.only_for.clone(), awaiting(destination, item)?) {
            (Some(own), Some(groups)) if cursors == Cursors::None && groups.contains(own) => {
                Repeated::Needless
            }
            _ if since.is_none() => Repeated::Differently(
                "not kept or never had, so look for the failed message with `combctl find`",
            ),
            _ => Repeated::Differently(
                "never had: the restore has undone that failure, so look for the failed message with `combctl find`",
            ),
        },
    })
}

/// The groups that have yet to finish the message that a replay repeats, if a daemon has it in the same partition.
fn awaiting(destination: &Destination, item: &mut Item) -> Result<Option<Vec<String>>, Failure> {
    let shard = destination.route(item);
    let Some((client, id)) = destination.client().zip(item.headers.get(ORIGINAL_ID)) else { return Ok(None) };
    let mut found = fetch::with_id(&client.shard(shard), &item.queue, Some(&item.partition), id)?;
    found.retain(|it| is_same_json(it.payload.get(), &item.payload));
    let groups = found.iter().flat_map(|it| &it.groups);
    let waiting =
        groups.filter(|it| it.get("state").is_some_and(|state| state == "pending" || state == "processing"));
    let names = waiting.filter_map(|it| Some(it.get("name")?.as_str()?.to_owned()));
    Ok((!found.is_empty()).then(|| names.collect()))
}

/// Returns whether the replay has stored a message, or `None` if the target has no such dead letter.
fn replay(destination: &Destination, letter: uuid::Uuid, item: &mut Item) -> Result<Option<bool>, Failure> {
    let shard = destination.route(item);
    let Item { queue, partition, only_for, .. } = &*item;
    let is_for_one_group = only_for.is_some();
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
