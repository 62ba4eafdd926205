//! Builds the schemas of `envelope!` and `parameters!`, for the test that generates the OpenAPI document.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value};

use super::Items;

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
    // A field that is declared only to be rejected is left out, because generators have no type for `null` alone.
    let fields =
        fields.into_iter().filter(|field| field.schema.get("type").is_none_or(|kind| kind != "null"));
    let properties: Map<_, _> =
        fields.map(|field| (field.name.to_owned(), field.schema.to_value())).collect();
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
