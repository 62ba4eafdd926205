//! Every route is fully declared, and the embedded document is current.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod document;
mod parameters;

use std::collections::BTreeSet;

use self::document::{Schemas, TAGS, document, in_lines};
use super::*;
use crate::http::codec::query::Query;
use crate::http::routes::ROUTER;
use crate::http::routing::Strictness;

#[test]
fn the_embedded_document_is_current() {
    let current = in_lines(&document(ROUTER.routes()), 3) + "\n";
    if std::env::var_os("UPDATE_OPENAPI").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/http/routing/openapi/openapi.json"), &current)
            .unwrap();
    } else {
        assert!(
            DOCUMENT == current,
            "run `UPDATE_OPENAPI=1 cargo test --workspace --lib openapi`, and commit the result"
        );
    }
}

#[test]
fn every_route_declares_its_types() {
    let mut ids = BTreeSet::new();
    for route @ Route { method, path, signature, .. } in ROUTER.routes() {
        let at = format!("{method} {path}");
        assert!(!signature.id.is_empty() && ids.insert(signature.id), "{at} needs a unique .id()");
        assert!(TAGS.iter().any(|(tag, _)| *tag == signature.tag), "{at} has an unknown tag");
        let has_success = signature.responses.iter().any(|outcome| outcome.status.is_success());
        assert!(has_success || signature.media_type.is_some(), "{at} needs .returns()");
        let operation = Schemas::new().operation(route);
        let has_body = signature.body.is_some() || !route.example_body.is_empty();
        assert_eq!(operation.contains_key("requestBody"), has_body, "{at} needs .body() and an example");

        let parameters = operation["parameters"].as_array().unwrap();
        assert!(parameters.iter().all(|parameter| parameter["description"] != ""), "{at}: {parameters:?}");
        let in_query = parameters.iter().filter(|parameter| parameter["in"] == "query");
        let declared: BTreeSet<_> = in_query.map(|parameter| parameter["name"].as_str().unwrap()).collect();
        let example = Query::parse(Some(route.example_query)).unwrap();
        let shown: BTreeSet<_> = example.pairs().map(|(name, _)| name).collect();
        assert!(shown.is_subset(&declared), "{at} needs .query() for {:?}", &shown - &declared);
        assert!(!route.example_query.contains(char::is_whitespace), "{at}");
        if matches!(route.strictness, Strictness::Query | Strictness::QueryAndBody) {
            assert_eq!(shown, declared, "{at} rejects parameters that its example lacks");
        }
    }
}

#[test]
fn schema_names_are_unique() {
    let mut schemas = Schemas::new();
    for route in ROUTER.routes() {
        schemas.operation(route);
    }
    let (requests, responses) = (schemas.requests.definitions(), schemas.responses.definitions());
    for (name, schema) in requests.iter().chain(responses) {
        // schemars resolves a collision by appending a number.
        assert!(!name.ends_with(char::is_numeric), "two types are named like {name}");
        assert_eq!(
            responses.get(name).unwrap_or(schema),
            schema,
            "{name} differs between requests and responses"
        );
    }
}

/// These forms are valid JSON Schema, but OpenAPI Generator aborts on them or writes code that does not compile.
#[test]
fn the_document_has_only_forms_that_generators_understand() {
    fn check(value: &serde_json::Value, at: &str) {
        let (kind, has_variants) = (&value["type"], value["anyOf"].is_array());
        let is_variant = at.rsplit('/').nth(1) == Some("anyOf");
        assert!(kind != "null" || is_variant, "{at} can only be null");
        let kinds: Vec<_> = kind.as_array().into_iter().flatten().filter(|kind| *kind != "null").collect();
        let has_container = kinds.iter().any(|kind| *kind == "array" || *kind == "object");
        assert!(kinds.len() < 2 || !has_container, "{at} needs anyOf instead of a list of types");
        assert!(!has_variants || !at.contains("/parameters/"), "{at} is a union in a URL");
        for (name, member) in value.as_object().into_iter().flatten() {
            check(member, &format!("{at}/{name}"));
        }
        for (index, element) in value.as_array().into_iter().flatten().enumerate() {
            check(element, &format!("{at}/{index}"));
        }
    }
    check(&document(ROUTER.routes()), "");
}
