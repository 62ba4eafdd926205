//! Fuzz targets for Comb's parsers; `run.sh` runs them with libFuzzer.
//!
//! Each target is a module with two functions. `check` panics if an input violates a property, and returns whether the
//! parser accepted it. `seeds` generates inputs that the parser accepts.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "fuzz targets fail by panicking")]

pub mod binary_forms;
pub mod canonical_json;
pub mod checkpoint;
pub mod compressed;
pub mod cron;
mod disk;
pub mod frames;
pub mod index;
pub mod request_head;
pub mod stub;
pub mod table;
pub mod times;
pub mod typed_names;

use std::path::Path;

/// Writes a target's seeds to the directory in `FUZZ_SEED_DIR`, if that is set.
pub fn write_seeds(seeds: fn() -> Vec<Vec<u8>>) {
    let Some(directory) = std::env::var_os("FUZZ_SEED_DIR") else { return };
    for (number, seed) in seeds().iter().enumerate() {
        std::fs::write(Path::new(&directory).join(format!("seed-{number}")), seed).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use testkit::chance::Chance;

    const MUTATIONS: usize = 500;

    /// Every seed is accepted. Some mutations are too, which shows that checksums do not stop them.
    fn check_seeds_and_mutations(seeds: &[Vec<u8>], check: fn(&[u8]) -> bool) {
        for seed in seeds {
            assert!(check(seed), "rejected seed: {}", seed.escape_ascii());
        }
        check(&[]);
        let mut chance = Chance::new(1);
        let mut accepted = 0;
        for mut input in seeds.iter().cycle().take(MUTATIONS).cloned() {
            let at = chance.index(input.len());
            input[at] ^= 1 << chance.index(8);
            accepted += usize::from(check(&input));
            check(&input[..at]);
        }
        assert!((MUTATIONS / 10..MUTATIONS).contains(&accepted), "{accepted} mutations were accepted");
    }

    macro_rules! targets {
        ($($target:ident),*) => {$(
            #[test]
            fn $target() {
                check_seeds_and_mutations(&crate::$target::seeds(), crate::$target::check);
            }
        )*};
    }

    targets!(
        binary_forms,
        canonical_json,
        checkpoint,
        compressed,
        cron,
        frames,
        index,
        request_head,
        stub,
        table,
        times,
        typed_names
    );
}
