//! The types that a route accepts and returns. A test derives the OpenAPI document from them.
//!
//! Other builds use `undocumented` instead of this module, so that they compile no schemas.

use hyper::StatusCode;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use super::Route;
use crate::http::codec::parameters::Parameters;

pub(super) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

#[derive(Default)]
pub(super) struct Signature {
    pub(super) id: &'static str,
    pub(super) tag: &'static str,
    pub(super) summary: &'static str,
    pub(super) details: &'static str,
    pub(super) queries: Vec<SchemaFn>,
    pub(super) body: Option<SchemaFn>,
    pub(super) is_body_required: bool,
    /// If the body has only the fields of its example, the required ones.
    pub(super) required_fields: Option<&'static [&'static str]>,
    pub(super) required_parameters: Vec<&'static str>,
    pub(super) responses: Vec<Outcome>,
    /// The media type of a 200 response that is not JSON.
    pub(super) media_type: Option<&'static str>,
}

/// A response other than the common errors.
pub(super) struct Outcome {
    pub(super) status: StatusCode,
    pub(super) description: &'static str,
    pub(super) body: Option<SchemaFn>,
}

impl Route {
    /// The operation id, which becomes the method name in generated clients.
    pub(crate) fn id(mut self, id: &'static str) -> Route {
        self.signature.id = id;
        self
    }

    /// One line that says what the route does.
    pub(crate) fn summary(mut self, summary: &'static str) -> Route {
        self.signature.summary = summary;
        self
    }

    /// The limits and edge cases of the route, as paragraphs of Markdown. They follow the summary.
    pub(crate) fn details(mut self, details: &'static str) -> Route {
        self.signature.details = details;
        self
    }

    /// The section of the document that lists the route.
    pub(crate) fn tag(mut self, tag: &'static str) -> Route {
        self.signature.tag = tag;
        self
    }

    /// Adds the query parameters of a `parameters!` struct.
    pub(crate) fn query<T: JsonSchema + Parameters>(mut self) -> Route {
        self.parameters.extend(T::NAMES);
        self.signature.queries.push(T::json_schema);
        self
    }

    /// The JSON request body, usually an `envelope!`.
    pub(crate) fn body<T: JsonSchema>(mut self) -> Route {
        self.signature.is_body_required = true;
        self.optional_body::<T>()
    }

    /// A JSON request body that may be omitted.
    pub(crate) fn optional_body<T: JsonSchema>(mut self) -> Route {
        self.signature.body = Some(SchemaGenerator::subschema_for::<T>);
        self
    }

    /// A JSON request body that has only those fields of `T` that the route's example has.
    pub(crate) fn partial_body<T: JsonSchema>(mut self, required: &'static [&'static str]) -> Route {
        self.signature.body = Some(T::json_schema);
        self.signature.is_body_required = !required.is_empty();
        self.signature.required_fields = Some(required);
        self
    }

    /// This route needs a query parameter that is optional on others.
    pub(crate) fn requires(mut self, parameter: &'static str) -> Route {
        self.signature.required_parameters.push(parameter);
        self
    }

    /// The JSON body of the 200 response.
    pub(crate) fn returns<T: JsonSchema>(self) -> Route {
        self.responds::<T>(StatusCode::OK, "Success.")
    }

    /// The JSON body of a response with this status.
    pub(crate) fn responds<T: JsonSchema>(mut self, status: StatusCode, description: &'static str) -> Route {
        self.signature.responses.push(Outcome {
            status,
            description,
            body: Some(SchemaGenerator::subschema_for::<T>),
        });
        self
    }

    /// The route may respond 204.
    pub(crate) fn responds_empty(mut self, description: &'static str) -> Route {
        self.signature.responses.push(Outcome { status: StatusCode::NO_CONTENT, description, body: None });
        self
    }

    /// The 200 response may have this media type instead of JSON.
    pub(crate) fn returns_media(mut self, media_type: &'static str) -> Route {
        self.signature.media_type = Some(media_type);
        self
    }
}
