//! Key-value entries, locks, timers and stream state, as `inspect` and `dump` show them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comb::broker::state::State;
use comb::format::row::{RowRecord, Space};
use comb::http::wire_time;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::export::with_raw;
use crate::inspect::add;

/// Whether a row is the permit of a lock or semaphore.
pub(crate) fn is_permit(row: &RowRecord<'_>) -> bool {
    row.space == Space::KeyValue && row.key.starts_with(b"queen-locks\0")
}

/// One line for each table that has rows.
pub(crate) fn tables(state: &State) -> Value {
    let describe = |space: &Space| {
        let table = Some(state.rows(*space)).filter(|table| !table.is_empty())?;
        Some(json!({
            "table": space.name(),
            "rows": table.len(),
            "memoryBytes": table.memory_bytes(),
            "nextDeadline": table.next_deadline().map(wire_time),
        }))
    };
    Space::ALL.iter().filter_map(describe).collect()
}

/// The kind of a record, and its fields as a JSON object. Binary keys and values are in base64.
pub(crate) fn described(row: &RowRecord<'_>) -> (&'static str, String) {
    let text = str::from_utf8(row.key).ok();
    let mut fields = match (row.space, text.and_then(|key| key.split_once('\0')), text) {
        (Space::KeyValue, Some((namespace, key)), _) => json!({"namespace": namespace, "key": key}),
        (_, _, Some(key)) => json!({"key": key}),
        _ => json!({"keyBase64": STANDARD.encode(row.key)}),
    };
    add(&mut fields, "table", row.space.name().into());
    let Some(value) = row.value else { return ("rowRemoved", fields.to_string()) };
    add(&mut fields, "version", row.version.into());
    add(&mut fields, "deadline", row.deadline.map(wire_time).into());
    if let Ok(json) = serde_json::from_slice::<&RawValue>(value) {
        return ("row", with_raw(&fields, "value", &json.get().replace(['\n', '\r', '\t'], " ")));
    }
    add(&mut fields, "valueBase64", STANDARD.encode(value).into());
    ("row", fields.to_string())
}
