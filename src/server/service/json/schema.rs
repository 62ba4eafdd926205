//! JSON Schemas for the building blocks of requests and responses.

use comb_storage::types::WallTime;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::{exact_time, wire_time};

/// Gives a type a fixed schema that has no name in the OpenAPI document.
macro_rules! inline_schema {
    ($kind:ty, $schema:tt) => {
        #[cfg(test)]
        impl schemars::JsonSchema for $kind {
            fn inline_schema() -> bool {
                true
            }
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($kind).into()
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!($schema)
            }
        }
    };
}
pub(crate) use inline_schema;

inline_schema!(super::Text<'_>, {"type": "string"});
inline_schema!(super::Count, {"type": "integer", "format": "int64", "minimum": 0});
inline_schema!(super::Scalar<'_>, {"type": ["string", "integer"], "minimum": 0});
inline_schema!(super::Object, {"type": "object"});
inline_schema!(Timestamp, {"type": "string", "format": "date-time"});
inline_schema!(ExactTimestamp, {"type": "string", "format": "date-time"});
inline_schema!(NumberOrDuration, {"anyOf": [
    {"type": "integer", "format": "int64"},
    {"type": "string", "description": "A duration with units, such as `30s`.", "pattern": "^([0-9]+ ?(ms|s|m|h|d) ?)+$"},
]});

/// Documents a field that accepts a number of its own unit, or a duration with units.
#[cfg(test)]
pub(crate) enum NumberOrDuration {}

/// A time in a response: RFC 3339 in UTC, with milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timestamp(pub(crate) WallTime);

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&wire_time(self.0))
    }
}

/// A [`Timestamp`] with microseconds, for times that clients send back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExactTimestamp(pub(crate) WallTime);

impl Serialize for ExactTimestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&exact_time(self.0))
    }
}

/// Converts a response type for an interface that takes untyped JSON.
pub(crate) fn to_value(body: &impl Serialize) -> Value {
    serde_json::to_value(body).expect("response types have only string keys")
}

/// The fields of a response struct.
pub(crate) fn to_map(body: &impl Serialize) -> Map<String, Value> {
    to_value(body).as_object_mut().map(std::mem::take).unwrap_or_default()
}
