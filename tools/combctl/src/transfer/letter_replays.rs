//! Repeats the lost replays of dead letters in a restored daemon.
//!
//! The message of a replay has the id `dlq:` and the id of its dead letter. If a restore has brought that dead letter back, a copy
//! of the message would leave it listed, and its next replay would store the message twice. An operator may also have
//! replayed it again since the restore, and in another way than before. If the failure is lost too, its group receives the
//! failed message again, and does not need the replay.

use comb_storage::types::WallTime;
use serde_json::json;

use super::destination::{Destination, Verdict};
use super::line::{Item, Line};
use crate::arguments::headers::ORIGINAL_ID;
use crate::export::{is_same_json, parse_time, with_raw};
use crate::failure::{Failure, failure};
use crate::live::Route;
use crate::live::messages::fetch;
use crate::transfer::inside::explain;

pub(super) const REPLAY_PREFIX: &str = "dlq:";

/// The id of the dead letter whose replay has this transaction id.
pub(super) fn letter_of(transaction_id: &str) -> Option<uuid::Uuid> {
    transaction_id.strip_prefix(REPLAY_PREFIX)?.parse().ok()
}

/// The time in a UUIDv7.
pub(super) fn time_in(id: &str) -> Option<WallTime> {
    let (seconds, nanos) = uuid::Uuid::parse_str(id).ok()?.get_timestamp()?.to_unix();
    Some(WallTime(seconds * 1_000_000 + u64::from(nanos) / 1000))
}

/// What has become of the copy of a replay.
pub(super) enum Repeated {
    Done(Verdict),
    /// The target has done this to the dead letter.
    Differently(&'static str),
    /// It is stored like any other message.
    Harmless,
}

/// Repeats the replay of `letter` in place of storing its line. `lost_since` is the time of the restored data.
pub(super) fn repeat(
    target @ (destination, shard): (&Destination, u8),
    letter: uuid::Uuid,
    (line, item): (&Line<'_>, &Item<'_>),
    lost_since: Option<WallTime>,
) -> Result<Repeated, Failure> {
    let replayed = replay(target, letter, line)?;
    if replayed == Some(true) {
        return Ok(Repeated::Done(Verdict::Stored));
    }
    let mut probe = item.clone();
    (probe.transaction_id, probe.repeats_id) = (line.transaction_id.clone(), false);
    let request =
        with_raw(&json!({"queue": line.queue, "dryRun": true}), "items", &format!("[{}]", probe.to_json()));
    let found = destination.send(shard, &request, 1)?.results.and_then(|mut results| results.pop());
    Ok(match (found, lost_since) {
        (Some(Verdict::Differs), _) if line.only_for_group.is_none() => {
            Repeated::Differently("replayed to one group instead of all")
        }
        (Some(Verdict::Differs), _) => Repeated::Differently("replayed to all groups instead of one"),
        _ if found != Some(Verdict::Stored) || replayed.is_some() => Repeated::Done(Verdict::Duplicate),
        (_, Some(since)) if line.created_at.as_deref().and_then(parse_time) <= Some(since) => {
            Repeated::Harmless
        }
        (_, Some(since)) if time_in(&letter.to_string()) <= Some(since) => {
            Repeated::Differently("replayed to another place or removed, or keeps from this token")
        }
        // Under a contract the item has its original id, and the ledger runs its effect once.
        _ if item.transaction_id != line.transaction_id => Repeated::Harmless,
        _ if is_awaited(target, line, item)? => Repeated::Done(Verdict::Duplicate),
        (_, None) => {
            Repeated::Differently("not kept or never had, so look for the failed message with `combctl find`")
        }
        _ => Repeated::Differently(
            "never had: the restore has undone that failure, so look for the failed message with `combctl find`",
        ),
    })
}

/// Whether the only group that would get a replay has yet to finish the failed message, in the same partition of a daemon.
fn is_awaited(
    (destination, shard): (&Destination, u8),
    line: &Line<'_>,
    item: &Item<'_>,
) -> Result<bool, Failure> {
    let known = destination.client().zip(item.headers.get(ORIGINAL_ID)).zip(item.only_for_group);
    let Some(((client, id), group)) = known else { return Ok(false) };
    let found = fetch::with_id(&client.shard(shard), &line.queue, Some(line.partition()), id)?;
    let mut groups =
        found.iter().filter(|it| is_same_json(it.payload.get(), &item.payload)).flat_map(|it| &it.groups);
    Ok(groups.any(|it| it["name"] == group && (it["state"] == "pending" || it["state"] == "processing")))
}

/// Returns whether the replay has stored a message, or `None` if the target has no such dead letter.
fn replay(
    (destination, shard): (&Destination, u8),
    letter: uuid::Uuid,
    line: &Line<'_>,
) -> Result<Option<bool>, Failure> {
    let (queue, partition, is_for_one_group) =
        (&*line.queue, line.partition(), line.only_for_group.is_some());
    match destination {
        Destination::Running(client) => {
            let scope = if is_for_one_group { "group" } else { "queue" };
            let body = json!({"queue": queue, "partition": partition, "scope": scope});
            let route = Route::api(&["dlq", &letter.to_string(), "replay"]);
            match client.shard(shard).post(&route, body) {
                Ok(response) => Ok(Some(response["result"] == "moved")),
                Err(Failure::NotFound(_) | Failure::Denied(_)) => Ok(None),
                Err(failure) => Err(failure!("replaying the dead letter {letter}: {failure}")),
            }
        }
        Destination::Offline(inside) => inside
            .write(1, |comb| {
                comb_server::embedded::replay_letter(
                    comb,
                    letter.as_u128(),
                    (queue, partition),
                    is_for_one_group,
                )
            })
            .map_err(|error| Failure::Plain(explain(&error))),
    }
}
