//! Generates transaction ids.

use std::cell::Cell;
use std::time::UNIX_EPOCH;

use uuid::Uuid;

thread_local! {
    static LAST: Cell<u128> = const { Cell::new(0) };
}

/// A UUIDv7. Random bits cost a system call, so a thread draws them once per millisecond and then counts up.
pub(crate) fn generate() -> String {
    let (last, now_ms) = (LAST.get(), UNIX_EPOCH.elapsed().map(|time| time.as_millis()));
    let may_count = now_ms.is_ok_and(|now_ms| now_ms == last >> 80) && (last as u32) < u32::MAX;
    let id = if may_count { last + 1 } else { Uuid::now_v7().as_u128() };
    LAST.set(id);
    Uuid::from_u128(id).hyphenated().encode_lower(&mut Uuid::encode_buffer()).to_owned()
}
