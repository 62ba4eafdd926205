//! One row in memory, and its two sort orders.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use comb_storage::format::row::{KEY_BYTES_MAX, RowRecord, Space, VALUE_BYTES_MAX};
use comb_storage::types::WallTime;

/// The header, the allocation and the entries in both trees, whose nodes may be half empty.
const OVERHEAD_BYTES: u64 = 128;

/// Maximum size of a record without its key and value.
const RECORD_HEADER_BYTES: u64 = 24;

const NO_DEADLINE: u64 = u64::MAX;

/// What a row of this size counts against its table's memory limit.
pub(crate) const fn memory_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    OVERHEAD_BYTES + (key_bytes + value_bytes) as u64
}

/// Maximum size of the record that sets a row of this size. A removal has no value.
pub(crate) const fn record_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    RECORD_HEADER_BYTES + (key_bytes + value_bytes) as u64
}

/// An immutable row in one shared allocation: version (8 bytes), deadline (8), key length (2), key and value.
#[derive(Clone, PartialEq, Eq)]
pub struct Row(Arc<[u8]>);

impl Row {
    /// The caller has checked the sizes of the key and the value.
    pub(crate) fn new(key: &[u8], value: &[u8], version: u64, deadline: Option<WallTime>) -> Row {
        assert!(
            key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
            "recovery could not read this row"
        );
        let deadline = deadline.map_or(NO_DEADLINE, |time| time.0.min(NO_DEADLINE - 1)).to_le_bytes();
        let key_bytes = (key.len() as u16).to_le_bytes();
        Row([version.to_le_bytes().as_slice(), &deadline, &key_bytes, key, value].concat().into())
    }

    fn number(&self, at: usize) -> u64 {
        self.0.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    fn key_and_value(&self) -> (&[u8], &[u8]) {
        let Some(([.., low, high], rest)) = self.0.split_first_chunk::<18>() else { return (&[], &[]) };
        rest.split_at(u16::from_le_bytes([*low, *high]).into())
    }

    /// The key within its table.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.key_and_value().0
    }

    /// The value, in the encoding of the feature that owns the table.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.key_and_value().1
    }

    /// The wall time of the write in microseconds, or 0.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.number(0)
    }

    /// When the row expires or is due.
    #[must_use]
    pub fn deadline(&self) -> Option<WallTime> {
        Some(self.number(8)).filter(|time| *time != NO_DEADLINE).map(WallTime)
    }

    /// Whether its deadline has passed.
    #[must_use]
    pub fn is_due(&self, now: WallTime) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= now)
    }

    pub fn memory_bytes(&self) -> u64 {
        memory_bytes(self.key().len(), self.value().len())
    }

    pub(crate) fn record_bytes(&self) -> u64 {
        record_bytes(self.key().len(), self.value().len())
    }

    pub(crate) fn record(&self, space: Space) -> RowRecord<'_> {
        let (key, value) = self.key_and_value();
        RowRecord { space, key, value: Some(value), version: self.version(), deadline: self.deadline() }
    }
}

/// Leaves out the value, which is user data.
impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Row({}, version {})", self.key().escape_ascii(), self.version())
    }
}

/// A row that sorts by key, or first by deadline and version.
#[derive(Debug)]
pub(crate) struct Sorted<const BY_DEADLINE: bool>(pub(crate) Row);

pub(crate) type ByKey = Sorted<false>;
pub(super) type ByDeadline = Sorted<true>;

impl<const BY_DEADLINE: bool> Ord for Sorted<BY_DEADLINE> {
    fn cmp(&self, other: &Self) -> Ordering {
        let times = |row: &Row| BY_DEADLINE.then(|| (row.number(8), row.version()));
        times(&self.0).cmp(&times(&other.0)).then_with(|| self.0.key().cmp(other.0.key()))
    }
}

impl<const BY_DEADLINE: bool> PartialOrd for Sorted<BY_DEADLINE> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const BY_DEADLINE: bool> PartialEq for Sorted<BY_DEADLINE> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<const BY_DEADLINE: bool> Eq for Sorted<BY_DEADLINE> {}

impl Borrow<[u8]> for ByKey {
    fn borrow(&self) -> &[u8] {
        self.0.key()
    }
}
