//! Validates the `positions` of a transaction.

use hashbrown::HashSet;
use serde_json::value::RawValue;

use super::json::{Count, Text, envelope, given};
use super::names::check_names;
use super::{Error, Service};
use crate::broker::delivery::positions::CursorPosition;
use crate::service::json::from_text;
use crate::types::{DEFAULT_PARTITION, Offset, QUEUE_MODE_GROUP};

const POSITIONS_MAX: usize = 16_384;
const METADATA_BYTES_MAX: usize = 4096;

envelope!(
    /// Moves the cursor of a consumer group in one partition, and ends its lease there. It is applied after the
    /// transaction's acks, resets the retry count, and is audited as `group.seek`. `offset` can be at most the end of
    /// the partition before this transaction, and an expired one means the oldest retained message. Under a contract
    /// it moves forward no further than the transaction's acks do. `metadata` stays until the next position; only
    /// `combctl dump` shows it.
    strict PositionOperation {
        /// An existing queue.
        "queue" queue: Text<'a> [required] => {"minLength": 1},
        /// The consumer group, which is registered if it is new.
        "consumerGroup" group: Text<'a> [required] => {"minLength": 1},
        /// The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// The next offset to deliver. Null returns to the start of the group's subscription.
        "offset" offset: Option<Count> [required],
        /// Up to 4,096 bytes that are stored with the cursor.
        "metadata" metadata: Option<Text<'a>>,
        /// Where a new group starts in other partitions: `all` (default) or `new`.
        "subscriptionMode" mode: Option<Text<'a>>,
    }
);

fn position(raw: &RawValue) -> Result<CursorPosition, String> {
    let sent: PositionOperation<'_> = from_text(raw.get(), usize::MAX).map_err(|error| error.to_string())?;
    let required = |text: Option<Text<'_>>, name| {
        text.map(|text| text.0.into_owned())
            .filter(|text| !text.is_empty())
            .ok_or_else(|| format!("{name} is required"))
    };
    let (queue, group) = (required(sent.queue, "queue")?, required(sent.group, "consumerGroup")?);
    let next =
        sent.offset.ok_or("offset is required; null resets the position")?.map(|Count(next)| Offset(next));
    let metadata = given(&sent.metadata).filter(|_| next.is_some());
    if metadata.is_some_and(|text| text.len() > METADATA_BYTES_MAX) {
        return Err(format!("metadata exceeds {METADATA_BYTES_MAX} bytes"));
    }
    let only_new = match given(&sent.mode) {
        None | Some("all") => false,
        Some("new") => group != QUEUE_MODE_GROUP,
        Some(_) => return Err("subscriptionMode must be all or new".to_owned()),
    };
    let partition = given(&sent.partition).unwrap_or(DEFAULT_PARTITION).to_owned();
    Ok(CursorPosition { queue, group, partition, next, metadata: metadata.map(str::to_owned), only_new })
}

impl Service {
    pub(crate) fn positions(&self, list: &[&RawValue]) -> Result<Vec<CursorPosition>, Error> {
        if list.len() > POSITIONS_MAX {
            return Err(Error::bad_request(format!(
                "positions has too many entries, the maximum is {POSITIONS_MAX}"
            )));
        }
        let invalid = |index, why: &str| Error::bad_request(format!("positions[{index}]: {why}"));
        let parsed =
            list.iter().enumerate().map(|(index, raw)| position(raw).map_err(|why| invalid(index, &why)));
        let positions = parsed.collect::<Result<Vec<_>, _>>()?;
        let mut seen = HashSet::with_capacity(positions.len());
        for (index, CursorPosition { queue, group, partition, .. }) in positions.iter().enumerate() {
            self.check_queue(queue)?;
            check_names(queue, partition, group, self.config.limits.name_bytes)?;
            if !seen.insert((queue, group, partition)) {
                return Err(invalid(
                    index,
                    "an earlier entry names the same queue, consumerGroup and partition",
                ));
            }
        }
        drop(seen);
        Ok(positions)
    }
}
