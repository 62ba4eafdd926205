//! Decisions of a simulation: the same seed makes the same ones.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// A `SplitMix64` generator whose state is public, so that a simulation can record and restore it.
#[derive(Clone, Debug)]
pub struct Chance(pub u64);

impl Chance {
    /// The sequence of a seed; `stream` tells several of one seed apart.
    #[must_use]
    pub fn new(seed: u64, stream: u64) -> Chance {
        Chance(seed ^ stream.wrapping_mul(0xD1B5_4A32_D192_ED03))
    }

    /// The next number.
    pub fn draw(&mut self) -> u64 {
        let mut generator = SplitMix64::seed_from_u64(self.0);
        let number = generator.next_u64();
        self.0 = u64::from_le_bytes(generator.state());
        number
    }

    /// A number below `limit`; 0 if there is none.
    pub fn below(&mut self, limit: u64) -> u64 {
        if limit == 0 { 0 } else { self.draw() % limit }
    }

    /// The same for positions in memory.
    pub fn index(&mut self, limit: usize) -> usize {
        usize::try_from(self.below(limit as u64)).unwrap_or(0)
    }

    /// True once in so many times; never for 0.
    pub fn one_in(&mut self, many: u64) -> bool {
        many > 0 && self.below(many) == 0
    }
}
