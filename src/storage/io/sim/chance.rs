//! The seeded pseudorandom generator from which a simulation takes all its decisions.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// A `SplitMix64` generator whose state is public, so that a simulation can record and restore it.
#[derive(Clone, Debug)]
pub struct Chance(pub u64);

impl Chance {
    /// Creates a generator. Different values of `stream` give independent sequences for the same seed.
    #[must_use]
    pub fn new(seed: u64, stream: u64) -> Chance {
        Chance(seed ^ stream.wrapping_mul(0xD1B5_4A32_D192_ED03))
    }

    /// Returns the next pseudorandom number.
    pub fn draw(&mut self) -> u64 {
        let mut generator = SplitMix64::seed_from_u64(self.0);
        let number = generator.next_u64();
        self.0 = u64::from_le_bytes(generator.state());
        number
    }

    /// Returns a number below `limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        if limit == 0 { 0 } else { self.draw() % limit }
    }

    /// Like `below`, for a `usize` index.
    pub fn index(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(limit as u64)).unwrap_or(0)
    }

    /// Returns `true` with a probability of 1 in `many`, and never if `many` is 0.
    pub fn one_in(&mut self, many: u64) -> bool {
        many > 0 && self.below(many) == 0
    }
}
