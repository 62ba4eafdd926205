//! JSON Schemas for the building blocks of requests and responses.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::{Count, Items, Object, Scalar, Text, exact_time, wire_time};
use crate::types::WallTime;

/// Gives a type a fixed schema that has no name in the OpenAPI document.
macro_rules! inline_schema {
    ($kind:ty, $schema:tt) => {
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

inline_schema!(Text<'_>, {"type": "string"});
inline_schema!(Count, {"type": "integer", "format": "int64", "minimum": 0});
inline_schema!(Scalar<'_>, {"type": ["string", "integer"], "minimum": 0});
inline_schema!(Object, {"type": "object"});
inline_schema!(Timestamp, {"type": "string", "format": "date-time"});
inline_schema!(ExactTimestamp, {"type": "string", "format": "date-time"});
inline_schema!(NumberOrDuration, {"anyOf": [
    {"type": "integer", "format": "int64"},
    {"type": "string", "description": "A duration with units, such as `30s`.", "pattern": "^([0-9]+ ?(ms|s|m|h|d) ?)+$"},
]});

impl<T: JsonSchema> JsonSchema for Items<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        Vec::<T>::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        Vec::<T>::json_schema(generator)
    }
}

/// Documents a field that accepts a number of its own unit, or a duration with units.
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

/// A field of an `envelope!` or of `parameters!`.
pub(crate) struct Property {
    name: &'static str,
    schema: Schema,
    is_required: bool,
}

impl Property {
    pub(crate) fn new(name: &'static str, doc: &str, mut schema: Schema) -> Property {
        schema.insert("description".to_owned(), doc.trim().into());
        Property { name, schema, is_required: false }
    }

    /// The field must be present and not null.
    pub(crate) fn required(mut self) -> Property {
        forbid_null(self.schema.ensure_object());
        Property { is_required: true, ..self }
    }

    /// Adds or replaces schema keywords.
    pub(crate) fn with(mut self, mut keywords: Schema) -> Property {
        self.schema.ensure_object().append(keywords.ensure_object());
        self
    }
}

/// Removes `null` from the types and values that a schema allows.
pub(crate) fn forbid_null(schema: &mut Map<String, Value>) {
    if let Some(Value::Array(values)) = schema.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if let Some(Value::Array(mut types)) = schema.get("type").cloned() {
        types.retain(|name| name != "null");
        schema.insert("type".to_owned(), if types.len() == 1 { types.remove(0) } else { types.into() });
    }
}

/// The schema of an object with these fields. A strict one allows no others.
pub(crate) fn object(doc: &str, is_strict: bool, fields: Vec<Property>) -> Schema {
    let required: Vec<_> = fields.iter().filter(|field| field.is_required).map(|field| field.name).collect();
    let properties: Map<_, _> =
        fields.into_iter().map(|field| (field.name.to_owned(), field.schema.to_value())).collect();
    let mut schema = json_schema!({"type": "object", "description": doc.trim(), "properties": properties, "required": required});
    if is_strict {
        schema.insert("additionalProperties".to_owned(), false.into());
    }
    schema
}

/// The schema of a field: that of the type after `as` if there is one, otherwise that of its own type.
macro_rules! field_schema {
    ($generator:ident, $kind:ty) => {
        $generator.subschema_for::<$kind>()
    };
    ($generator:ident, $kind:ty as $documented:ty) => {
        $generator.subschema_for::<$documented>()
    };
}
pub(crate) use field_schema;
