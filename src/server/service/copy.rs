//! Validates a request of a copy, and compares the messages that it skips with those in their place (ADR 113).

use comb_broker::protocol::PushGroup;
use comb_broker::queue::{Advance, Copied, CopyMessages, CopyTerms, ReadCopies, Search};
use comb_broker::timers::{CopyTimers, Schedule, TimerOp};
use comb_storage::format::timer::split_delayed_key;
use comb_storage::types::{MessageId, Offset};
use serde::Serialize;
use serde_json::value::RawValue;

use super::batch::{Item, PushBatch};
use super::duplicates::{Differences, Duplicate};
use super::evidence::lookup::REPLAY_PREFIX;
#[cfg(test)]
use super::headers::Headers;
use super::headers::{self};
use super::inflight::account::charge;
use super::json::schema::ExactTimestamp;
use super::json::{Items, Text, envelope, given, parse_borrowed};
use super::names::{check_names, uuid};
use super::time::{bad_time, instant};
use super::timers::{DELAYED_ID_BYTES_MAX, PAYLOAD_BYTES_MAX};
use super::{Error, ErrorKind, Service};

const PROGRESS_BYTES_MAX: usize = 2048;
const ITEMS_MAX: usize = 1000;
const GROUPS_MAX: usize = 1024;

/// The memory of an item's terms, search, new batch and result, without its message and names.
const ITEM_BYTES: usize = 1536;

envelope!(
    /// Messages or timers for one queue, and the progress that their copy reaches with them.
    strict CopyRequest {
        /// The target queue, which is created if it does not exist.
        "queue" queue: Option<Text<'a>> [required] => {"minLength": 1},
        /// The identity of the copy. Without it, the items are stored without progress.
        "copyId" copy_id: Option<Text<'a>> => {"format": "uuid"},
        /// The progress that the queue must have. It is absent in the first request.
        "previous" previous: Option<Text<'a>> => {"maxLength": 2048},
        /// Any text that differs from `previous`.
        "progress" progress: Option<Text<'a>> => {"maxLength": 2048},
        /// The queue has none of these messages from before its deduplication window, which saves a search.
        "fresh" is_fresh: Option<bool>,
        /// Stores nothing. It reports which items the queue has, and rejects one that is too large.
        "dryRun" is_dry_run: Option<bool>,
        /// Either only messages or only timers. Without this field, the response describes the queue.
        "items" items: Option<Items<CopyItem<'a>>> => {"maxItems": ITEMS_MAX},
    }
);

envelope!(
    /// An exported message or timer.
    strict CopyItem {
        /// Without it, the message goes to `Default` or an automatic partition.
        "partition" partition: Option<Text<'a>>,
        /// The default is the message id.
        "transactionId" transaction_id: Option<Text<'a>>,
        /// The id that the copy keeps. Without it, the item is only deduplicated like a push.
        "messageId" message_id: Option<Text<'a>> => {"format": "uuid"},
        /// An earlier message has the same transaction id, and this one is no duplicate of it.
        "repeatsId" repeats_id: Option<bool>,
        /// Any JSON value.
        "payload" payload: &'a RawValue [required],
        /// Up to 64 strings and 8 KiB that are delivered with the message.
        "headers" headers: &'a RawValue as Option<Headers>,
        /// The only consumer group that receives the message.
        "onlyForGroup" only_for: Option<Text<'a>>,
        /// The consumer groups whose cursors pass the message.
        "finishedBy" finished_by: Option<Items<Text<'a>>> => {"maxItems": GROUPS_MAX},
        /// Makes the item a timer with this key.
        "timerKey" timer_key: Option<Text<'a>>,
        /// When the timer fires.
        "deliverAt" deliver_at: Option<Text<'a>>,
        /// The client that set the timer has encrypted the payload's content.
        "clientEncrypted" client_encrypted: Option<bool>,
    }
);

/// The result of a request with `items`, or the queue of one without.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CopyResponse {
    /// One for each item. It is absent if an earlier attempt has stored the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    results: Option<Vec<CopyResult>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<CopyTarget>,
}

/// `duplicate`: the queue has the item. `differs`: it has another payload, recipient or timer under that id or key.
/// `unreadable`: it has the id, but the message is removed or cannot be read.
#[derive(Clone, Copy, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
enum CopyResult {
    Stored,
    Duplicate,
    Differs,
    Unreadable,
}

/// What a copy needs to know before it begins.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct CopyTarget {
    /// Null if the queue does not exist.
    created_at: Option<ExactTimestamp>,
    has_partitions: bool,
    has_contract: bool,
    /// Whether the daemon holds imported work under a contract, because it was restored.
    restored: bool,
    /// The time of the restored data, during the lookup period.
    lost_since: Option<ExactTimestamp>,
    copies: Vec<StoredCopy>,
}

/// The progress of one of the last 64 copies into the queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct StoredCopy {
    copy_id: String,
    progress: String,
}

/// The offset of an imported message, and whether an earlier import had stored it.
pub(crate) struct Imported {
    pub(crate) offset: Offset,
    pub(crate) duplicate: bool,
}

fn invalid(cause: &str) -> Error {
    Error::bad_body(format!("bad copy body: {cause}"))
}

fn is_set(flag: Option<Option<bool>>) -> bool {
    flag == Some(Some(true))
}

fn optional_uuid(name: &str, text: Option<&Text<'_>>) -> Result<Option<u128>, Error> {
    let read =
        |text: &Text<'_>| uuid(text.as_str()).ok_or_else(|| invalid(&format!("{name} must be a UUID")));
    text.map(read).transpose()
}

impl CopyRequest<'_> {
    fn advance(&self) -> Result<Option<Advance>, Error> {
        let Some(id) = optional_uuid("copyId", self.copy_id.iter().flatten().next())? else {
            return Ok(None);
        };
        let previous = given(&self.previous);
        let is_valid = |text: &&str| {
            Some(*text) != previous && text.len().max(previous.map_or(0, str::len)) <= PROGRESS_BYTES_MAX
        };
        let progress = given(&self.progress).filter(is_valid);
        let progress = progress
            .ok_or_else(|| invalid("progress must differ from previous, and have up to 2048 bytes"))?;
        Ok(Some(Advance { id, previous: previous.map(str::to_owned), progress: progress.to_owned() }))
    }
}

impl CopyItem<'_> {
    fn payload(&self) -> &str {
        self.payload.map_or("", RawValue::get)
    }

    fn groups(&self) -> impl Iterator<Item = &str> {
        self.finished_by.iter().flatten().flat_map(|groups| &groups.0).map(Text::as_str)
    }

    fn terms(&self, is_fresh: bool) -> CopyTerms {
        CopyTerms {
            search: given(&self.message_id).map(|_| Search::new(is_fresh)),
            is_routed: given(&self.partition).is_none(),
            recipient: given(&self.only_for).map(str::to_owned),
            finished_by: self.groups().map(str::to_owned).collect(),
        }
    }

    fn timer(&self, message: PushGroup) -> Result<TimerOp, Error> {
        let fields = given(&self.timer_key).zip(given(&self.deliver_at));
        let (key, time) =
            fields.ok_or_else(|| invalid("with timers, every item needs timerKey and deliverAt"))?;
        // An escape in the key of a delayed push takes three bytes.
        if key.len() > 3 * DELAYED_ID_BYTES_MAX || self.payload().len() > PAYLOAD_BYTES_MAX {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "payload_too_large",
                "a timer's key or payload is too large",
            ));
        }
        charge(4 * key.len())?;
        let at = Some(instant(time).ok_or_else(|| bad_time("deliverAt", time))?);
        let (queue, by_id) = (message.queue.clone(), split_delayed_key(key).is_some());
        let schedule = Schedule { message, delay_us: 0, at, client_encrypted: is_set(self.client_encrypted) };
        Ok(TimerOp { queue, key: key.to_owned(), schedule: Some(schedule), by_id, partition: None })
    }
}

impl Service {
    /// Runs the request in a JSON document.
    pub(crate) async fn copy(&self, document: &[u8]) -> Result<CopyResponse, Error> {
        let request: CopyRequest<'_> = parse_borrowed(document, self.config.limits.json_depth, "copy")?;
        let queue = given(&request.queue).ok_or_else(|| invalid("queue is required"))?;
        self.check_queue(queue)?;
        check_names(queue, "", "", self.config.limits.name_bytes)?;
        let (advance, is_dry_run) = (request.advance()?, is_set(request.is_dry_run));
        let Some(Some(Items(items))) = &request.items else {
            return Ok(CopyResponse { target: Some(self.copy_target(queue).await?), results: None });
        };
        if items.len() > ITEMS_MAX || items.iter().any(|item| item.groups().count() > GROUPS_MAX) {
            return Err(invalid(&format!("it can have {ITEMS_MAX} items, each with {GROUPS_MAX} groups")));
        }
        let messages = self.copied_messages(queue, items)?;
        let copied = if items.iter().any(|item| given(&item.timer_key).or(given(&item.deliver_at)).is_some())
        {
            let ops = items.iter().zip(messages).map(|(item, message)| item.timer(message));
            self.run(CopyTimers::new(queue.to_owned(), ops.collect::<Result<_, _>>()?, advance, is_dry_run))
                .await??
        } else {
            let terms = items.iter().map(|item| item.terms(is_set(request.is_fresh))).collect();
            self.run(CopyMessages { queue: queue.to_owned(), messages, terms, advance, is_dry_run }).await?
        };
        let Some(copied) = copied else { return Ok(CopyResponse::default()) };
        Ok(CopyResponse { results: Some(self.copy_results(queue, items, &copied).await), target: None })
    }

    /// One batch for each item.
    fn copied_messages(&self, queue: &str, items: &[CopyItem<'_>]) -> Result<Vec<PushGroup>, Error> {
        let (handle, limits) = (self.handle()?, &self.config.limits);
        let mut messages = Vec::with_capacity(items.len());
        for (index, sent) in items.iter().enumerate() {
            let item = Item {
                queue,
                partition: given(&sent.partition).unwrap_or_default(),
                transaction_id: given(&sent.transaction_id).unwrap_or_default(),
                id: optional_uuid("messageId", sent.message_id.iter().flatten().next())?.map(MessageId),
                trace: None,
                payload: sent.payload.ok_or_else(|| invalid("every item needs a payload"))?.get(),
                headers: headers::sent(sent.headers),
            };
            for group in sent.groups().chain(given(&sent.only_for)) {
                check_names(queue, "", group, limits.name_bytes)?;
                charge(group.len() + 64)?;
            }
            let mut batch = PushBatch::new(handle, limits);
            batch.put(item, format_args!("items[{index}]"))?;
            let mut message = batch.finish().0.pop().expect("one item makes one group");
            // The task copies the entry into the batch of its partition, whose buffer grows by doubling.
            charge(ITEM_BYTES + 2 * message.entries.len() + queue.len() + message.partition.len())?;
            message.items.iter_mut().for_each(|item| item.minted |= is_set(sent.repeats_id));
            messages.push(message);
        }
        Ok(messages)
    }

    async fn copy_results(&self, queue: &str, items: &[CopyItem<'_>], copied: &[Copied]) -> Vec<CopyResult> {
        let duplicates = items.iter().zip(copied).enumerate().filter_map(|(index, (item, copied))| {
            let &Copied::Duplicate(verdict) = copied else { return None };
            let transaction_id = given(&item.transaction_id).unwrap_or_default();
            Some(Duplicate { index, queue, transaction_id, payload: item.payload(), verdict })
        });
        let (duplicates, mut differences) = (duplicates.collect::<Vec<_>>(), Differences::default());
        Box::pin(self.compare_stored(&duplicates, &mut differences)).await;
        let result = |(index, copied): (usize, &Copied)| match (copied, differences.get(index)) {
            (Copied::Stored(_), _) => CopyResult::Stored,
            (Copied::Differs(_), _) | (_, Some(true)) => CopyResult::Differs,
            (_, Some(false)) => CopyResult::Duplicate,
            (_, None) => CopyResult::Unreadable,
        };
        copied.iter().enumerate().map(result).collect()
    }

    async fn copy_target(&self, queue: &str) -> Result<CopyTarget, Error> {
        let (known, loss) =
            (self.run(ReadCopies(queue.to_owned())).await?, self.lost_interval(Default::default()).await?);
        charge(known.copies.len() * 8 * PROGRESS_BYTES_MAX)?;
        let copies = known.copies.into_iter();
        Ok(CopyTarget {
            created_at: known.created.map(ExactTimestamp),
            has_partitions: known.has_partitions,
            has_contract: known.has_contract,
            restored: !loss.groups.is_empty() || loss.period.is_some() || loss.was_ended,
            lost_since: loss.period.map(|period| ExactTimestamp(period.since)),
            copies: copies
                .map(|(id, it)| StoredCopy { copy_id: MessageId(id).text(), progress: it.text })
                .collect(),
        })
    }

    /// Stores one exported message under its own message id, even if another message has its transaction id.
    pub(crate) async fn import(&self, item: Item<'_>, only_for: Option<&str>) -> Result<Imported, Error> {
        check_names(item.queue, "", only_for.unwrap_or_default(), self.config.limits.name_bytes)?;
        // The id of a replay names its dead letter, so any message that has this id is a duplicate.
        let is_replay = only_for.is_some() && item.transaction_id.starts_with(REPLAY_PREFIX);
        let mut batch = self.push_batch()?;
        batch.put(item, format_args!("message"))?;
        let message = batch.finish().0.pop().expect("one item makes one group");
        charge(message.entries.len())?;
        let copied = self.run(CopyMessages::single(message, !is_replay, only_for.map(str::to_owned))).await?;
        match copied.and_then(|mut copied| copied.pop()) {
            Some(Copied::Stored(offset)) => Ok(Imported { offset, duplicate: false }),
            Some(Copied::Duplicate(verdict)) => Ok(Imported { offset: verdict.offset, duplicate: true }),
            Some(Copied::Differs(offset)) => Ok(Imported { offset, duplicate: true }),
            None => Err(Error::internal("the broker did not return a result")),
        }
    }
}
