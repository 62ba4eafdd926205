//! `GET /openapi.json`: the OpenAPI 3.1 document. A test derives it from the types that the routes declare.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use hyper::StatusCode;

use super::{Audit, Level, Limit, Placement, Request, Route, Scope};
use crate::http::codec::response::{Reply, json_response};
use crate::service::json::Object;

const DOCUMENT: &str = include_str!("openapi/openapi.json");

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get("/openapi.json", openapi)
            .rules(Level::Public, Scope::Denied, Audit::Exempt, Limit::Normal)
            .id("getOpenApi")
            .placement(Placement::AnyNode)
            .summary("This document")
            .returns::<Object>(),
    ]
}

async fn openapi(_: &mut Request) -> Reply {
    Ok(json_response(StatusCode::OK, Bytes::from_static(DOCUMENT.as_bytes())))
}
