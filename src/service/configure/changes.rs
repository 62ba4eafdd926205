//! Lists the differences between two configurations in their JSON form.

use serde::Serialize;
use serde_json::Value;

use crate::sorted::SortedSet;

/// A value that changes. Null means that it is not set.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ValueChange {
    /// A dot separates the name of a nested field.
    pub(crate) key: String,
    pub(crate) from: Value,
    pub(crate) to: Value,
}

impl ValueChange {
    /// The same change as a field of `parent`.
    pub(crate) fn within(&self, parent: &str) -> ValueChange {
        ValueChange { key: format!("{parent}.{}", self.key), from: self.from.clone(), to: self.to.clone() }
    }
}

pub(crate) fn changes(from: &Value, to: &Value) -> Vec<ValueChange> {
    let keys: SortedSet<_> =
        [from, to].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys()).collect();
    let mut all = Vec::new();
    for key in keys {
        let sides @ [from, to] = [from, to].map(|side| side.get(key).unwrap_or(&Value::Null));
        if sides.iter().all(|side| side.is_object() || side.is_null()) {
            let nested = changes(from, to).into_iter();
            all.extend(nested.map(|inner| inner.within(key)));
        } else if from != to {
            all.push(ValueChange { key: key.clone(), from: from.clone(), to: to.clone() });
        }
    }
    all
}
