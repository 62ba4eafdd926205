//! Transaction ids. Their random bits are derived from the producer and the sequence number, so a consumer can check that
//! an id belongs to its payload without a table of the ids that were sent.

use std::time::{SystemTime, UNIX_EPOCH};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use serde::Serialize;
use uuid::{Builder, Uuid};

use crate::body::Producer;

/// The kind of transaction id.
#[derive(Clone, Copy, Debug, Default, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Ids {
    /// UUIDv4.
    #[default]
    Random,
    /// UUIDv7 with the time of the request.
    Time,
}

impl Ids {
    /// The id of a message that is sent at `unix_ms`.
    pub(crate) fn make(self, producer: Producer, sequence: u64, unix_ms: u64) -> Uuid {
        let mut keys = SplitMix64::seed_from_u64(u64::from(producer.run) << 16 | u64::from(producer.number));
        let mut half = || u128::from(SplitMix64::seed_from_u64(keys.next_u64() ^ sequence).next_u64());
        let bytes = (half() << 64 | half()).to_be_bytes();
        let [_, _, _, _, _, _, tail @ ..] = bytes;
        match self {
            Ids::Random => Builder::from_random_bytes(bytes).into_uuid(),
            Ids::Time => Builder::from_unix_timestamp_millis(unix_ms, &tail).into_uuid(),
        }
    }
}

/// Whether `id` is an id of this message, of any kind and time.
pub(crate) fn belongs_to(id: &str, producer: Producer, sequence: u64) -> bool {
    let Some(id) = Uuid::try_parse(id).ok().filter(|_| id.len() == 36) else { return false };
    let kind = if id.get_version_num() == 7 { Ids::Time } else { Ids::Random };
    // Releases up to 0.3.0 sent a counter, and their ledgers can still be verified.
    let prefix = u64::from(producer.run) << 32 | 0x7000 | u64::from(producer.number);
    id == kind.make(producer, sequence, id.as_u64_pair().0 >> 16)
        || id == Uuid::from_u64_pair(prefix, 8 << 60 | sequence)
}

/// The current time in milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCER: Producer = Producer { run: 1, number: 4095 };

    #[test]
    fn only_the_version_variant_and_time_are_constant() {
        for (kind, always, ever) in [
            (Ids::Random, "00000000-0000-4000-8000-000000000000", "ffffffff-ffff-4fff-bfff-ffffffffffff"),
            (Ids::Time, "01234567-89ab-7000-8000-000000000000", "01234567-89ab-7fff-bfff-ffffffffffff"),
        ] {
            let ids = (0..100).map(|sequence| kind.make(PRODUCER, sequence, 0x0123_4567_89ab).as_u128());
            let (all, any) = ids.fold((u128::MAX, 0), |(all, any), id| (all & id, any | id));
            assert_eq!([all, any].map(|bits| Uuid::from_u128(bits).to_string()), [always, ever]);
        }
    }

    #[test]
    fn an_id_belongs_to_one_message() {
        let [random, time] = [Ids::Random, Ids::Time].map(|kind| kind.make(PRODUCER, 5, 77).to_string());
        for id in [&random, &time, "00000001-0000-7fff-8000-000000000005"] {
            assert!(belongs_to(id, PRODUCER, 5) && !belongs_to(id, PRODUCER, 6));
            assert!(!belongs_to(id, Producer { run: 2, ..PRODUCER }, 5));
            assert!(!belongs_to(id, Producer { number: 0, ..PRODUCER }, 5));
        }
    }
}
