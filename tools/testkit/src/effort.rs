//! How many cases the seeded and generated tests try. They are quick unless `TESTKIT_THOROUGH` is set.

/// A test that is not thorough tries one in this many of its cases.
const QUICK_STRIDE: usize = 4;

/// A test tries every nth case.
pub fn stride() -> usize {
    if std::env::var_os("TESTKIT_THOROUGH").is_some() { 1 } else { QUICK_STRIDE }
}

/// The number of cases to try, of the `all` in a thorough run.
pub fn cases(all: u32) -> u32 {
    all.div_ceil(stride() as u32)
}

/// Selects from the cases of one subject. Consecutive numbers select different ones, so that each kind of case meets some subject.
pub fn sample<T>(subject: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    cases.into_iter().skip(subject % stride()).step_by(stride())
}
