//! `GET /openapi.json`: the table of routes as an OpenAPI document, with an example of what each route takes.
//!
//! An example is a request that works and names every field that the route knows. The tests make hostile requests out of
//! them, so a route that is added with its example is covered. Destructive routes accept only the names in their
//! example (`strict`).

use serde_json::{Map, Value, json};

use super::{Level, Request, Route};
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_value};

pub(crate) fn routes() -> Vec<Route> {
    vec![Route::get("/openapi.json", Level::Public, openapi).summary("This table")]
}

async fn openapi(request: &mut Request) -> Reply {
    Ok(json_value(&document(request.app.router.routes())))
}

const CONFLICT: &str = "conflicts with the current state; under a contract, the reported result or an anomaly may \
                        still have been recorded, so read the operation: {\"error\",\"code\"}";

/// An example as a value of its type, and the name of that.
fn typed(example: &str) -> (Value, &'static str) {
    match serde_json::from_str(example) {
        Ok(flag @ Value::Bool(_)) => (flag, "boolean"),
        Ok(number @ Value::Number(_)) => (number, "integer"),
        _ => (Value::from(example), "string"),
    }
}

/// The document.
fn document(routes: &[Route]) -> Value {
    let mut paths = Map::new();
    for route in routes {
        let Route { method, path, level, summary, example_query: query, example_body: body, .. } = *route;
        let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let mut parameters: Vec<Value> = names
            .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}))
            .collect();
        for (name, value) in Query::parse(Some(query)).unwrap_or_default().pairs() {
            let (example, kind) = typed(value);
            let schema = json!({"type": kind});
            parameters.push(json!({"name": name, "in": "query", "schema": schema, "example": example}));
        }
        let mut operation = json!({
            "summary": summary,
            "parameters": parameters,
            "x-comb-level": level.name(),
            "x-comb-scope": if level == Level::Public { json!("public") } else { json!(route.scope) },
            "security": if level == Level::Public { json!([]) } else { json!([{"bearer": []}, {}]) },
            "responses": {
                "2XX": {"description": "done; see docs/PROTOCOL.md for the shape"},
                "409": {"description": CONFLICT},
                "4XX": {"description": "rejected; the requested change was not made: {\"error\",\"code\"}"},
                "5XX": {"description": "not done, or the outcome is unknown: {\"error\",\"code\"}"},
            },
        });
        if let (Ok(body), Some(operation)) = (serde_json::from_str::<Value>(body), operation.as_object_mut())
        {
            let body = json!({"content": {"application/json": {"example": body}}});
            operation.insert("requestBody".to_owned(), body);
        }
        let methods = paths.entry(path.to_owned()).or_insert_with(|| json!({}));
        if let Some(methods) = methods.as_object_mut() {
            methods.insert(method.to_ascii_lowercase(), operation);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Comb", "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
        "components": {"securitySchemes": {"bearer": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}}},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_of_routes_that_are_there_and_can_be_read() {
        let routes = crate::http::routes::all();
        let document = document(&routes);
        for Route { method, path, example_query: query, example_body: body, .. } in &routes {
            let operation = document.pointer(&format!(
                "/paths/{}/{}",
                path.replace('/', "~1"),
                method.to_ascii_lowercase()
            ));
            let shown = operation.and_then(|operation| operation.get("requestBody"));
            assert_eq!(shown.is_some(), !body.is_empty(), "{method} {path}");
            assert!(Query::parse(Some(query)).is_ok() && !query.contains(char::is_whitespace), "{path}");
            for parameter in operation.and_then(|it| it["parameters"].as_array()).into_iter().flatten() {
                let is_one = match parameter.pointer("/schema/type").and_then(Value::as_str) {
                    Some("integer") => parameter["example"].is_i64(),
                    Some("boolean") => parameter["example"].is_boolean(),
                    _ => parameter["in"] == "path" || parameter["example"].is_string(),
                };
                assert!(is_one, "{method} {path}: {parameter}");
            }
        }
    }
}
