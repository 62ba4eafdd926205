//! Lists, counts and removes dead letters, and replays them to a queue.
//!
//! A replay takes two tasks. The first locates the copy, which is read and encoded again here. The second stores the
//! message and removes the dead letter atomically. If two replays of one dead letter overlap, the first to finish wins.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use comb_broker::delivery::controls::status::{GroupName, ReadStatuses};
use comb_broker::protocol::{PushGroup, PushItem};
use comb_broker::query::{CountByError, DeadLetterPage, ErrorCounts, ListGroups, ListWork};
use comb_broker::queue::{LocateLetters, RemovalWork, Replay, ReplayLetters};
use comb_broker::state::LetterKey;
use comb_storage::format::entry::Entry;
use comb_storage::format::headers::join_headers;
use comb_storage::format::id_hash;
use comb_storage::format::lost::is_marker_message;

use super::evidence::admission::asked_before;
use super::json::put_text;
use super::names::check_names;
use super::{Error, Service, headers, read};

/// The code of the error for a dead letter whose message was lost.
const LOST: &str = "message_lost";

pub(crate) use comb_broker::query::{DeadLetterRow, LetterFilter};
pub(crate) use comb_broker::queue::{ReplayScope, Replayed, SelectLetters, Selection};

/// Parses the `errorHash` of a filter.
pub(crate) fn error_hash(text: &str) -> Result<u128, Error> {
    u128::from_str_radix(text, 16)
        .map_err(|_| Error::bad_request("errorHash must be a value from GET /api/v1/console/dead-letters"))
}

impl Service {
    pub(crate) async fn dead_letters(
        &self,
        filter: LetterFilter,
        limit: u32,
        offset: u64,
    ) -> Result<DeadLetterPage, Error> {
        self.run(ListWork::new(filter, limit, offset)).await
    }

    pub(crate) async fn count_by_error(&self, filter: LetterFilter) -> Result<ErrorCounts, Error> {
        self.run(CountByError::new(filter)).await
    }

    pub(crate) async fn select_letters(&self, select: SelectLetters) -> Result<Selection, Error> {
        self.run(select).await
    }

    pub(crate) async fn remove_letters(&self, filter: LetterFilter) -> Result<u64, Error> {
        self.run(RemovalWork::new(filter)).await
    }
}

/// Where replayed messages go. The default is the partition that they came from.
#[derive(Default)]
pub(crate) struct Destination {
    pub(crate) queue: Option<String>,
    pub(crate) partition: Option<String>,
    pub(crate) scope: Option<ReplayScope>,
}

impl Destination {
    /// The groups that get a dead letter of this queue. Other groups of the same queue have seen its message, whereas
    /// those of another queue have not.
    pub(crate) fn scope(&self, source: &str) -> ReplayScope {
        let is_moved = self.queue.as_ref().is_some_and(|queue| queue != source);
        self.scope.unwrap_or(if is_moved { ReplayScope::Queue } else { ReplayScope::ExistingGroup })
    }

    /// The queue and the group that alone gets the replay of this dead letter.
    pub(crate) fn recipient(&self, row: &DeadLetterRow) -> Option<GroupName> {
        let queue = self.queue.as_deref().unwrap_or(&row.queue);
        (self.scope(&row.queue) != ReplayScope::Queue).then(|| (queue.into(), (*row.group).into()))
    }
}

/// A replay, with the message's old and new transaction id.
pub(crate) struct Prepared {
    pub(crate) replay: Replay,
    pub(crate) original: String,
    pub(crate) transaction: String,
}

/// Reads a dead letter's payload and encodes it as a new message.
pub(crate) async fn prepare(
    service: &Service,
    row: &DeadLetterRow,
    destination: &Destination,
) -> Result<Prepared, Error> {
    let handle = service.handle()?;
    let queue = destination.queue.clone().unwrap_or_else(|| row.queue.to_string());
    let partition = destination.partition.clone().unwrap_or_else(|| row.partition_name.to_string());
    check_names(&queue, &partition, "", service.config.limits.name_bytes)?;
    let (id, transaction) = (handle.ids().message_id(), format!("dlq:{}", row.id.text()));
    let hash = id_hash(handle.log(), &transaction);
    let mut group = PushGroup { queue: queue.clone(), partition, ..PushGroup::default() };
    let copied = read::one(service, row.copy.clone(), |entry| {
        if is_marker_message(&entry.transaction_id, (entry.headers, entry.payload)) {
            return Err(Error::conflict(LOST, "the message was lost, so its dead letter cannot be replayed"));
        }
        let (mut first_id, mut payload) = (entry.original_id.to_vec(), Vec::new());
        if first_id.is_empty() {
            put_text(&mut first_id, &entry.transaction_id);
        }
        let headers = headers::with_original_id(&first_id, entry.headers);
        join_headers(&headers, entry.payload, &mut payload);
        let moved =
            Entry { id, hash, transaction_id: (&*transaction).into(), payload: &payload, ..*entry.entry };
        let appended = service.status.encryption.encryptor().append(&queue, &moved, &mut group.entries);
        payload.drain(..payload.len() - entry.payload.len());
        Ok(appended.map(|()| (entry.transaction_id.to_string(), payload))?)
    });
    let (original, payload) = copied.await??;
    let end = u32::try_from(group.entries.len())
        .map_err(|_| Error::internal("a stored message exceeds the maximum message size"))?;
    group.items.push(PushItem { id, hash, minted: false, repeat_of: None, end });
    let asked = asked_before(service, row, (&original, &transaction), &payload).await?;
    Ok(Prepared { replay: Replay { letter: row.id, group, asked }, original, transaction })
}

/// Stores a prepared replay and removes its dead letter.
pub(crate) async fn replay_one(
    service: &Service,
    replay: Replay,
    scope: ReplayScope,
) -> Result<Replayed, Error> {
    service.within(Duration::ZERO, service.handle()?.replay_letter(replay, scope)).await
}

/// Logs and returns a warning if dead letters were replayed only to a group that does not read their destination.
pub(crate) async fn warn_of_absent_group(
    service: &Service,
    destination: &Destination,
    recipients: BTreeSet<GroupName>,
) -> Option<String> {
    destination.scope?;
    let recipients = Some(Vec::from_iter(recipients)).filter(|it| !it.is_empty())?;
    // The replay has succeeded, whatever becomes of this.
    let statuses = service.run(ReadStatuses::new(recipients.clone())).await.ok()?;
    let mut named = recipients.iter().zip(&statuses);
    let ((queue, group), _) =
        named.find(|(_, status)| status.as_ref().is_some_and(|it| !it.is_registered))?;
    let warning = format!(
        "the group {group:?} does not read queue {queue:?}, so no worker gets its replayed messages until one pops as that \
         group. If another group has replaced it, replay further dead letters with the scope queue"
    );
    tracing::warn!("{warning}");
    Some(warning)
}

/// Logs and returns a warning if a conflating group receives replayed messages. `only` has the groups that get them, unless
/// all do.
pub(crate) async fn warn_of_conflation(
    service: &Service,
    queue: &str,
    only: &BTreeSet<GroupName>,
) -> Option<String> {
    let groups = service.run(ListGroups(queue.to_owned())).await.ok()?;
    let receives = |name: &str| only.is_empty() || only.iter().any(|(_, it)| **it == *name);
    let (group, _) = groups.iter().find(|(name, conflates)| *conflates && receives(name))?;
    let warning = format!(
        "the group {group:?} of queue {queue:?} conflates, so it takes a replayed message for the newest of its partition, and \
         may skip unread ones. If a partition has a newer value, push that again"
    );
    tracing::warn!("{warning}");
    Some(warning)
}

/// Counts of a bulk replay.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) replayed: u64,
    pub(crate) duplicates: u64,
    /// Kept, because their messages were lost.
    pub(crate) lost: u64,
    /// Moved or removed by another request.
    pub(crate) gone: u64,
    /// The first dead letter that was skipped because its message cannot be read.
    pub(crate) unreadable: Option<Error>,
    /// The queues and groups that got a message for themselves alone.
    pub(crate) recipients: BTreeSet<GroupName>,
}

/// Moves a batch from the front of `keys`.
pub(crate) async fn replay_batch(
    service: &Service,
    keys: &mut VecDeque<LetterKey>,
    (destination, scope): (&Destination, ReplayScope),
    progress: &mut Progress,
) -> Result<(), Error> {
    let (handle, selected) = (service.handle()?, keys.len());
    let (rows, rest) =
        service.within(Duration::ZERO, handle.run(LocateLetters::new(std::mem::take(keys)))).await?;
    progress.gone += (selected - rest.len() - rows.len()) as u64;
    *keys = rest;
    let (mut replays, mut outcome) = (Vec::with_capacity(rows.len()), Ok(()));
    for row in &rows {
        match prepare(service, row, destination).await {
            Ok(prepared) => {
                progress.recipients.extend(destination.recipient(row));
                replays.push(prepared.replay);
            }
            Err(error) if error.code() == LOST => progress.lost += 1,
            Err(error) if error.is_internal() => {
                let skipped = error.followed_by(&format!("; the dead letter {} was skipped", row.id.text()));
                progress.unreadable.get_or_insert(skipped.with("dlqId", row.id.text()));
            }
            Err(error) => {
                outcome = Err(error.with("dlqId", row.id.text()));
                break;
            }
        }
    }
    for result in service.within(Duration::ZERO, handle.run(ReplayLetters::new(replays, scope))).await? {
        match result? {
            Replayed::Moved(_) => progress.replayed += 1,
            Replayed::Duplicate(_) => progress.duplicates += 1,
            Replayed::Gone => progress.gone += 1,
        }
    }
    outcome
}
