//! Ordered collections and a sort that add little code for each type that uses them (`docs/adr/0104`).
//!
//! The compiler generates about 7,000 lines of IR for each combination of types in a `BTreeMap`, and 2,000 for each call of
//! a standard sort. Use those only in the public API, for tables with millions of rows, and where a profile shows a gain.

mod iter;
mod map;
mod set;
mod sort;
#[cfg(test)]
mod tests;

pub use self::map::SortedMap;
pub use self::set::SortedSet;
pub use self::sort::SharedSort;
