//! Chooses the partition of each request or message.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// Maps a position in the run to a partition. The mapping is pure, so a request and its ledger entry always agree.
#[derive(Clone)]
pub(crate) enum Keys {
    /// This many partitions, in order.
    RoundRobin(usize),
    /// Random partitions, drawn from these cumulative weights.
    Weighted(Arc<[f64]>),
}

impl Keys {
    /// Round-robin keys, or Zipf keys if an exponent is given.
    pub(crate) fn new(partitions: usize, zipf: Option<f64>) -> Keys {
        let Some(exponent) = zipf else { return Keys::RoundRobin(partitions) };
        let cumulative = (1..=partitions).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-exponent);
            Some(*sum)
        });
        Keys::Weighted(cumulative.collect())
    }

    /// The partition at a position.
    pub(crate) fn partition(&self, position: usize) -> usize {
        match self {
            Keys::RoundRobin(partitions) => position % partitions,
            Keys::Weighted(cumulative) => {
                let target = uniform(position) * cumulative.last().copied().unwrap_or(0.0);
                cumulative.partition_point(|sum| *sum < target)
            }
        }
    }
}

/// A reproducible pseudo-random number from 0 to 1.
fn uniform(position: usize) -> f64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(position) as f64 / u64::MAX as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequencies_follow_the_exponent() {
        for (zipf, expected) in [
            (None, [25_000, 25_000, 25_000, 25_000]),
            (Some(0.0), [25_000, 25_000, 25_000, 25_000]),
            (Some(1.0), [48_000, 24_000, 16_000, 12_000]),
        ] {
            let keys = Keys::new(4, zipf);
            let drawn: Vec<usize> = (0..100_000).map(|position| keys.partition(position)).collect();
            assert!(drawn.iter().all(|partition| *partition < 4));
            for (partition, expected) in expected.into_iter().enumerate() {
                let count = drawn.iter().filter(|drawn| **drawn == partition).count();
                assert!(count.abs_diff(expected) < 1000, "{zipf:?}: {count} in partition {partition}");
            }
        }
    }
}
