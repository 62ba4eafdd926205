//! The declaration of an ephemeral queue. Such a queue keeps its messages only in memory, so nothing else of it is
//! stored.

use xxhash_rust::xxh3::xxh3_128;

use super::{Attribute, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};

/// The options of an ephemeral queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether a full queue drops its oldest messages instead of rejecting pushes.
    pub drop_oldest: bool,
    pub max_bytes: u64,
    pub max_length: u64,
    /// How long a message is kept, or 0 if messages do not expire.
    pub ttl_seconds: u64,
    pub lease_seconds: u64,
    pub retry_limit: u64,
    pub window_ms: u64,
    pub window_count: u64,
    /// How long an unused subscription is kept, or 0 for no limit. It is stored as [`SubscriptionIdle`], not in the
    /// declaration.
    pub subscription_idle_seconds: u64,
}

#[derive(Clone, Debug)]
pub struct Declaration {
    pub queue: String,
    pub options: Options,
}

impl Declaration {
    pub fn key(queue: &str) -> Key {
        Key::new(Owner::Log, xxh3_128(queue.as_bytes()))
    }
}

impl Attribute for Declaration {
    const KIND: u8 = 120;
    const NAME: &'static str = "ephemeralQueue";

    fn encode(&self, out: &mut Vec<u8>) {
        let options = &self.options;
        put_varint_text(out, &self.queue);
        out.push(u8::from(options.drop_oldest));
        for number in [
            options.max_bytes,
            options.max_length,
            options.ttl_seconds,
            options.lease_seconds,
            options.retry_limit,
            options.window_ms,
            options.window_count,
        ] {
            put_varint(out, number);
        }
    }

    fn decode(bytes: &[u8]) -> Result<Declaration, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let queue = reader.varint_text("queue")?.to_owned();
        let options = Options {
            drop_oldest: reader.flag("policy")?,
            max_bytes: reader.varint()?,
            max_length: reader.varint()?,
            ttl_seconds: reader.varint()?,
            lease_seconds: reader.varint()?,
            retry_limit: reader.varint()?,
            window_ms: reader.varint()?,
            window_count: reader.varint()?,
            subscription_idle_seconds: 0,
        };
        reader.end().map(|()| Declaration { queue, options })
    }
}

/// The option `subscriptionIdleSeconds`, under the key of its queue's declaration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriptionIdle(pub u64);

attribute!(SubscriptionIdle = 113, "subscriptionIdle" { 0 });
