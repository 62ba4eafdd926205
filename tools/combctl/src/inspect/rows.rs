//! Key-value entries, locks, timers and stream state, as `inspect` and `dump` show them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use comb_broker::state::State;
use comb_server::http::wire_time;
use comb_storage::format::entry::Entry;
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::timer::Timer;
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
        }))
    };
    Space::ALL.iter().filter_map(describe).collect()
}

/// If the row is a timer, adds its fields and returns its payload as stored.
fn timer_payload<'a>(row: &RowRecord<'a>, fields: &mut Value) -> Option<&'a [u8]> {
    let timer = Timer::decode(row.key, row.value.filter(|_| row.space == Space::Timers)?).ok()?;
    let (entry, _) = Entry::decode(timer.entry).ok()?;
    add(fields, "deadline", wire_time(timer.deliver_at).into());
    add(fields, "partition", timer.partition.into());
    add(fields, "transactionId", (*entry.transaction_id).into());
    add(fields, "messageId", entry.id.text().into());
    let (headers, payload) = crate::arguments::headers::split(entry.payload);
    crate::arguments::headers::add(fields, &headers);
    Some(payload)
}

/// The kind of a record, and its fields as a JSON object. Binary keys and values are in base64.
pub(crate) fn described(row: &RowRecord<'_>) -> (&'static str, String) {
    let names = |separator: u8| {
        let mut parts = row.key.splitn(2, |byte| *byte == separator).map(String::from_utf8_lossy);
        (parts.next(), parts.next())
    };
    let mut fields = match row.space {
        Space::KeyValue => {
            let (namespace, key) = names(0);
            json!({"namespace": namespace, "key": key})
        }
        Space::Timers => {
            let (separator, field) = if row.key.contains(&0xFE) { (0xFE, "schedule") } else { (0xFF, "key") };
            let (queue, key) = names(separator);
            json!({"queue": queue, field: key})
        }
        _ => json!({"keyBase64": STANDARD.encode(row.key)}),
    };
    add(&mut fields, "table", row.space.name().into());
    let Some(value) = row.value else { return ("rowRemoved", fields.to_string()) };
    add(&mut fields, "version", row.version.into());
    add(&mut fields, "deadline", row.deadline.map(wire_time).into());
    let (name, value) = match timer_payload(row, &mut fields) {
        Some(payload) => ("payload", payload),
        None => ("value", value),
    };
    if let Ok(json) = serde_json::from_slice::<&RawValue>(value) {
        return ("row", with_raw(&fields, name, &json.get().replace(['\n', '\r', '\t'], " ")));
    }
    add(&mut fields, &format!("{name}Base64"), STANDARD.encode(value).into());
    ("row", fields.to_string())
}
