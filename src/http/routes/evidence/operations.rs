//! `/api/v1/operations`: what the ledger knows.

use serde_json::{Value, json};

use super::list::{flag, list};
use crate::broker::browse;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Level, Request, Route};
use crate::service::evidence::lookup::Links;
use crate::service::evidence::statement::full_statement;
use crate::types::Offset;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/operations", Level::ReadOnly, list)
            .summary("List operations, or find them by key or transactionId")
            .example_query("queue=orders&group=billing&key=4711&state=acknowledged&verdict=complete&settled=true&archived=true&\
                 from=2026-11-01T00:00:00Z&to=2026-12-01T00:00:00Z&keys=true&after=0&limit=100")
            .listing(),
        Route::get("/api/v1/operations/{id}", Level::ReadOnly, detail)
            .summary("What is known of an operation").example_query("keys=true"),
        Route::get("/api/v1/operations/{id}/statement", Level::ReadOnly, completion)
            .summary("Whether an operation is complete, and what proves it"),
    ]
}

/// `GET /api/v1/operations/{id}`
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let id = &request.param("id")?;
    let links =
        if flag(&request.query()?, "keys")? == Some(true) { Links::MessagesAndKey } else { Links::Messages };
    Ok(json_value(&app.records(vec![app.operation(id).await?], links).await?.pop()))
}

/// `GET /api/v1/operations/{id}/statement`
async fn completion(request: &mut Request) -> Reply {
    let app = &*request.app;
    let id = &request.param("id")?;
    Ok(json_value(&full_statement(&app.operation_report(id).await?)))
}

/// Adds `unresolvedOperations` to a message whose operation is parked for any group.
pub(crate) fn put_unresolved(message: &mut Value, standing: &browse::Standing, offset: Offset) {
    let parked = standing.unresolved(offset).map(|parked| {
        json!({"group": &*parked.group, "operationId": parked.operation.text(), "state": parked.state.name()})
    });
    let parked: Vec<Value> = parked.collect();
    if let Some(message) = message.as_object_mut().filter(|_| !parked.is_empty()) {
        message.insert("unresolvedOperations".to_owned(), parked.into());
    }
}
