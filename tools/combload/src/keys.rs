//! Chooses the partition of each request or message.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// Maps a position in the run to a partition. The mapping is pure, so a request and its ledger entry always agree.
#[derive(Clone)]
pub(crate) enum Keys {
    /// This many partitions, in order.
    RoundRobin(usize),
    /// This many partitions, at random, and the seed.
    Uniform(usize, u32),
    /// Random partitions, drawn from these cumulative weights, and the seed.
    Weighted(Arc<[f64]>, u32),
}

impl Keys {
    /// Round-robin keys, or Zipf keys if an exponent is given.
    pub(crate) fn new(partitions: usize, zipf: Option<f64>, seed: u32) -> Keys {
        let Some(exponent) = zipf else { return Keys::RoundRobin(partitions) };
        if exponent == 0.0 {
            return Keys::Uniform(partitions, seed);
        }
        let cumulative = (1..=partitions).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-exponent);
            Some(*sum)
        });
        Keys::Weighted(cumulative.collect(), seed)
    }

    /// The partition at a position.
    pub(crate) fn partition(&self, position: usize) -> usize {
        match self {
            Keys::RoundRobin(partitions) => position % partitions,
            Keys::Uniform(partitions, seed) => {
                ((uniform(position, *seed) * *partitions as f64) as usize).min(partitions - 1)
            }
            Keys::Weighted(cumulative, seed) => {
                let target = uniform(position, *seed) * cumulative.last().copied().unwrap_or(0.0);
                cumulative.partition_point(|sum| *sum < target)
            }
        }
    }
}

/// A reproducible pseudo-random number from 0 to 1.
fn uniform(position: usize, seed: u32) -> f64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(position as u64 ^ u64::from(seed) << 32) as f64
        / u64::MAX as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_choose_different_partitions_from_the_whole_range() {
        let drawn =
            |seed| (0..100).map(move |position| Keys::new(1 << 28, Some(0.0), seed).partition(position));
        assert!(drawn(1).all(|partition| drawn(2).all(|other| other != partition)));
        assert!(drawn(1).any(|partition| partition > 1 << 27));
    }

    #[test]
    fn frequencies_follow_the_exponent() {
        for (zipf, expected) in [
            (None, [25_000, 25_000, 25_000, 25_000]),
            (Some(0.0), [25_000, 25_000, 25_000, 25_000]),
            (Some(1.0), [48_000, 24_000, 16_000, 12_000]),
        ] {
            let keys = Keys::new(4, zipf, 0);
            let drawn: Vec<usize> = (0..100_000).map(|position| keys.partition(position)).collect();
            assert!(drawn.iter().all(|partition| *partition < 4));
            for (partition, expected) in expected.into_iter().enumerate() {
                let count = drawn.iter().filter(|drawn| **drawn == partition).count();
                assert!(count.abs_diff(expected) < 1000, "{zipf:?}: {count} in partition {partition}");
            }
        }
    }
}
