//! The one source of decisions of a history: splitmix64 from the seed.
//!
//! Must not: be shared between the harness and the disk, so that a change of one leaves the other's sequence alone.

/// A generator that repeats itself for the same seed.
#[derive(Clone, Debug)]
pub struct Chance(pub u64);

impl Chance {
    /// A generator for a seed and a purpose.
    #[must_use]
    pub fn new(seed: u64, purpose: u64) -> Chance {
        let mut chance = Chance(seed ^ purpose.rotate_left(32));
        chance.bits();
        chance
    }

    /// 64 bits.
    pub fn bits(&mut self) -> u64 {
        let mut generator = comb_storage::io::sim::Chance(self.0);
        let bits = generator.draw();
        self.0 = generator.0;
        bits
    }

    /// A number below `end`; 0 when `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.bits() % end }
    }

    /// An index below `len`; 0 when `len` is 0.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).unwrap_or(0)
    }

    /// A number from `low` to `high`, both possible.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// True once in `n` times.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n.max(1)) == 0
    }

    /// One of these.
    ///
    /// # Panics
    /// When there are none.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        let index = self.index(from.len());
        *from.get(index).expect("something to pick from")
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::io::{Clock, IdSource, sim};

    use super::Chance;

    /// `bugs.txt` holds seeds and generator states. Other sequences would replay other histories, and still pass.
    #[test]
    fn saved_seeds_and_states_produce_the_same_sequences() {
        let mut clients = Chance::new(44, 1);
        assert_eq!(
            [clients.bits(), clients.bits(), clients.0],
            [0x81d2_3057_8d7e_a881, 0x5578_1b84_39a8_e810, 0xdaa6_6d2d_7ddf_746b]
        );
        let mut disk = sim::Chance::new(44, 1);
        assert_eq!(
            [disk.draw(), disk.draw(), disk.0],
            [0xb0ee_e84a_9eff_47a0, 0xdf61_d2dd_5950_3746, 0x0e24_3da5_d027_e559]
        );
        let ids = IdSource::seeded(Clock::manual(0, 0).0, 44);
        assert_eq!([ids.random_u64(), ids.random_u64()], [0xfb45_2912_299a_5453, 0x90f8_3af9_167b_6122]);
    }
}
