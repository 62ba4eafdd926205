//! Translates between [`QueueOptions`] and the five records that store them.
//!
//! The queue record has a fixed list of options. Four attributes of the queue store the others, and each exists only
//! while one of its options differs from its default. Every record replaces its own options and leaves the others
//! unchanged, so the records can be applied in any order. The values are validated when a queue is configured, not here.

use super::DecodeError;
use super::attribute::{Attribute, AttributeRecord, Owner, attribute};
use super::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{BacklogLimit, Backoff, QueueId, QueueOptions, RetryScope};

/// The options that a queue record stores. The others have their defaults here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedOptions(pub(super) Box<QueueOptions>);

impl From<&QueueOptions> for RecordedOptions {
    fn from(options: &QueueOptions) -> RecordedOptions {
        RecordedOptions(Box::new(combined(options, &QueueOptions::configured())))
    }
}

impl RecordedOptions {
    /// The options of a queue after this record. `current` is `None` if the record creates the queue.
    #[must_use]
    pub fn over(&self, current: Option<&QueueOptions>) -> QueueOptions {
        combined(&self.0, current.unwrap_or(&self.0))
    }
}

/// Takes the options of the queue record from `recorded`, and those of the attributes from `others`.
fn combined(recorded: &QueueOptions, others: &QueueOptions) -> QueueOptions {
    let mut options = recorded.clone();
    FailureOptions::of(others).copy_to(&mut options);
    DispatchOptions::of(others).copy_to(&mut options);
    options.partition_idle_seconds = others.partition_idle_seconds;
    options.completed_retention_bytes = others.completed_retention_bytes;
    options
}

/// Applies an attribute record of a queue to its options, if that kind of attribute stores any.
pub fn apply_attribute(record: &AttributeRecord, options: &mut QueueOptions) {
    match record.kind {
        FailureOptions::KIND => {
            record.value::<FailureOptions>().copied().unwrap_or_default().copy_to(options)
        }
        DispatchOptions::KIND => {
            record.value::<DispatchOptions>().copied().unwrap_or_default().copy_to(options)
        }
        PartitionIdle::KIND => {
            options.partition_idle_seconds = record.value().map(|PartitionIdle(seconds)| *seconds)
        }
        CompletedBytes::KIND => {
            options.completed_retention_bytes = record.value().map_or(0, |CompletedBytes(bytes)| *bytes)
        }
        _ => {}
    }
}

/// The attribute records that, together with a queue record, change a queue's options from `before` to `after`. They
/// take less than 180 bytes.
pub fn changed_attributes(
    queue: QueueId,
    before: &QueueOptions,
    after: &QueueOptions,
) -> Vec<AttributeRecord> {
    fn change<A: Attribute + PartialEq>(
        owner: Owner,
        [before, after]: [Option<A>; 2],
    ) -> Option<AttributeRecord> {
        (before != after).then(|| match after {
            Some(value) => AttributeRecord::set(owner, value),
            None => AttributeRecord::remove::<A>(owner),
        })
    }
    fn unless_default<A: Default + PartialEq>(value: A) -> Option<A> {
        (value != A::default()).then_some(value)
    }
    let (owner, both) = (Owner::Queue(queue), [before, after]);
    let changes = [
        change(owner, both.map(|options| options.partition_idle_seconds.map(PartitionIdle))),
        change(owner, both.map(|options| unless_default(CompletedBytes(options.completed_retention_bytes)))),
        change(owner, both.map(DispatchOptions::of).map(unless_default)),
        change(owner, both.map(FailureOptions::of).map(unless_default)),
    ];
    changes.into_iter().flatten().collect()
}

/// The version of the list of options. Adding an option to the list requires a new version.
const OPTIONS_VERSION: u8 = 1;

/// Appends the options of a queue record.
pub(super) fn encode(options: &QueueOptions, out: &mut Vec<u8>) {
    // The pattern has no `..`, so a new option fails to compile until it is encoded here or in an attribute.
    let QueueOptions {
        lease_seconds,
        retry_limit,
        dead_letter_queue,
        dlq_after_max_retries,
        delayed_processing_seconds,
        window_buffer_seconds,
        dedup_window_seconds,
        retention_enabled,
        retention_seconds,
        completed_retention_seconds,
        max_wait_seconds,
        encryption_enabled,
        min_pop_wait_ms,
        priority,
        retry_delay_ms,
        ttl_seconds,
        max_size,
        retention_sink_hold,
        retention_sink_hold_max_seconds,
        completed_retention_bytes: _,
        backoff: _,
        retry_scope: _,
        max_deliveries: _,
        max_backlog: _,
        partition_idle_seconds: _,
        auto_partitions: _,
        window_max_seconds: _,
        enforces_retry_delay: _,
    } = options;
    out.push(OPTIONS_VERSION);
    let switches = [dead_letter_queue, dlq_after_max_retries, retention_enabled, encryption_enabled];
    out.push(switches.into_iter().rev().fold(0, |bits, switch| bits << 1 | u8::from(*switch)));
    for number in [
        lease_seconds,
        retry_limit,
        delayed_processing_seconds,
        window_buffer_seconds,
        dedup_window_seconds,
        retention_seconds,
        completed_retention_seconds,
        max_wait_seconds,
        min_pop_wait_ms,
        retention_sink_hold_max_seconds,
    ] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    for number in [priority, retry_delay_ms, ttl_seconds, max_size] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    put_varint_text(out, retention_sink_hold);
}

/// Reads the options of a queue record.
pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<QueueOptions, DecodeError> {
    reader.u8_in("version of the options", OPTIONS_VERSION..=OPTIONS_VERSION)?;
    let switches = reader.u8_in("switches", 0..=0b1111)?;
    // Rust evaluates these fields in the order written, which must be their order on disk.
    Ok(QueueOptions {
        dead_letter_queue: switches & 1 != 0,
        dlq_after_max_retries: switches & 2 != 0,
        retention_enabled: switches & 4 != 0,
        encryption_enabled: switches & 8 != 0,
        lease_seconds: reader.u32()?,
        retry_limit: reader.u32()?,
        delayed_processing_seconds: reader.u32()?,
        window_buffer_seconds: reader.u32()?,
        dedup_window_seconds: reader.u32()?,
        retention_seconds: reader.u32()?,
        completed_retention_seconds: reader.u32()?,
        max_wait_seconds: reader.u32()?,
        min_pop_wait_ms: reader.u32()?,
        retention_sink_hold_max_seconds: reader.u32()?,
        priority: reader.i64()?,
        retry_delay_ms: reader.i64()?,
        ttl_seconds: reader.i64()?,
        max_size: reader.i64()?,
        retention_sink_hold: reader.varint_text("retention sink hold")?.to_owned(),
        ..QueueOptions::configured()
    })
}

/// Appends the options of the queue record and of two attributes. The caller stores `partition_idle_seconds` and
/// `completed_retention_bytes`.
pub(super) fn encode_with_attributes(options: &QueueOptions, out: &mut Vec<u8>) {
    encode(options, out);
    DispatchOptions::of(options).encode(out);
    FailureOptions::of(options).encode(out);
}

/// Reads what [`encode_with_attributes`] wrote, which must end the input.
pub(super) fn decode_with_attributes(mut reader: FieldReader<'_>) -> Result<QueueOptions, DecodeError> {
    let mut options = decode(&mut reader)?;
    DispatchOptions::read(&mut reader)?.copy_to(&mut options);
    FailureOptions::decode(reader.rest())?.copy_to(&mut options);
    Ok(options)
}

/// Defines an attribute whose fields are options of the same name.
macro_rules! stored_options {
    ($name:ident { $($field:ident: $type:ty),* }) => {
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub(super) struct $name {
            $($field: $type),*
        }

        impl $name {
            fn of(options: &QueueOptions) -> $name {
                $name { $($field: options.$field),* }
            }

            fn copy_to(self, options: &mut QueueOptions) {
                $(options.$field = self.$field;)*
            }
        }
    };
}

stored_options!(FailureOptions { backoff: Option<Backoff>, retry_scope: RetryScope, max_deliveries: u32, max_backlog: BacklogLimit });
stored_options!(DispatchOptions {
    auto_partitions: u32,
    window_max_seconds: u32,
    enforces_retry_delay: bool
});

const HAS_BACKOFF: u8 = 1;
const MESSAGE_SCOPE: u8 = 2;

impl Attribute for FailureOptions {
    const KIND: u8 = 64;
    const NAME: &'static str = "queuePolicy";

    fn encode(&self, out: &mut Vec<u8>) {
        let scope = u8::from(self.retry_scope == RetryScope::Message) * MESSAGE_SCOPE;
        out.push(scope + u8::from(self.backoff.is_some()) * HAS_BACKOFF);
        for number in [self.max_deliveries.into(), self.max_backlog.messages, self.max_backlog.bytes] {
            put_varint(out, number);
        }
        if let Some(Backoff { initial_ms, max_ms, multiplier_permille, jitter_permille }) = self.backoff {
            for number in [initial_ms, max_ms, multiplier_permille, jitter_permille] {
                put_varint(out, number.into());
            }
        }
    }

    fn decode(bytes: &[u8]) -> Result<FailureOptions, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let flags = reader.u8_in("flags", 0..=HAS_BACKOFF | MESSAGE_SCOPE)?;
        let options = FailureOptions {
            retry_scope: if flags & MESSAGE_SCOPE == 0 { RetryScope::Batch } else { RetryScope::Message },
            max_deliveries: reader.varint32("maximum deliveries")?,
            max_backlog: BacklogLimit { messages: reader.varint()?, bytes: reader.varint()? },
            backoff: match flags & HAS_BACKOFF {
                0 => None,
                _ => Some(Backoff {
                    initial_ms: reader.varint32("initial delay")?,
                    max_ms: reader.varint32("maximum delay")?,
                    multiplier_permille: reader.varint32("multiplier")?,
                    jitter_permille: reader.varint32("jitter")?,
                }),
            },
        };
        reader.end().map(|()| options)
    }
}

impl DispatchOptions {
    fn read(reader: &mut FieldReader<'_>) -> Result<DispatchOptions, DecodeError> {
        Ok(DispatchOptions {
            auto_partitions: reader.varint32("automatic partitions")?,
            window_max_seconds: reader.varint32("maximum window")?,
            enforces_retry_delay: reader.flag("flags")?,
        })
    }
}

impl Attribute for DispatchOptions {
    const KIND: u8 = 101;
    const NAME: &'static str = "dispatchOptions";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.auto_partitions.into());
        put_varint(out, self.window_max_seconds.into());
        out.push(self.enforces_retry_delay.into());
    }

    fn decode(bytes: &[u8]) -> Result<DispatchOptions, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let options = DispatchOptions::read(&mut reader)?;
        reader.end().map(|()| options)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PartitionIdle(u32);

attribute!(PartitionIdle = 121, "partitionIdle" { 0: varint32("seconds") });

/// The format version that can store `completedRetentionBytes`.
pub const COMPLETED_BYTES_VERSION: u16 = 7;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CompletedBytes(u64);

attribute!(CompletedBytes = 118, "completedBytes" { 0 });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    fn changed() -> QueueOptions {
        QueueOptions {
            lease_seconds: 2,
            backoff: Some(Backoff {
                initial_ms: 7,
                max_ms: 8,
                multiplier_permille: 2000,
                jitter_permille: 9,
            }),
            retry_scope: RetryScope::Message,
            max_deliveries: 4,
            max_backlog: BacklogLimit { messages: 5, bytes: 6 },
            partition_idle_seconds: Some(0),
            completed_retention_bytes: 7,
            auto_partitions: 5,
            window_max_seconds: 6,
            enforces_retry_delay: true,
            ..QueueOptions::configured()
        }
    }

    #[test]
    fn the_attributes_of_options_have_a_stable_encoding() {
        check(FailureOptions::of(&changed()), &[3, 4, 5, 6, 7, 8, 0xd0, 0x0f, 9]);
        check(FailureOptions::of(&QueueOptions::configured()), &[0; 4]);
        check(DispatchOptions::of(&changed()), &[5, 6, 1]);
        check(PartitionIdle(5), &[5]);
        check(CompletedBytes(7), &[7]);
    }

    #[test]
    fn the_records_of_a_change_give_the_new_options_in_any_order() {
        let (built_in, changed) = (QueueOptions::configured(), changed());
        assert_eq!(
            RecordedOptions::from(&changed).over(None),
            QueueOptions { lease_seconds: 2, ..built_in.clone() }
        );
        for (before, after) in [(&built_in, &changed), (&changed, &built_in)] {
            let (record, attributes) =
                (RecordedOptions::from(after), changed_attributes(QueueId(1), before, after));
            assert!(attributes.iter().all(|attribute| attribute.value.is_some() == (*after == changed)));
            let apply = |mut options: QueueOptions| {
                attributes.iter().for_each(|attribute| apply_attribute(attribute, &mut options));
                options
            };
            assert_eq!(apply(record.over(Some(before))), *after);
            assert_eq!(record.over(Some(&apply(before.clone()))), *after);
            assert!(changed_attributes(QueueId(1), after, after).is_empty());
        }
    }
}
