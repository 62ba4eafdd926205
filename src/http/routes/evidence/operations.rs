//! `/api/v1/operations`: what the ledger knows.

use std::time::Duration;

use serde_json::{Value, json};

use crate::broker::browse;
use crate::broker::operation::steps::Standing;
use crate::broker::protocol::evidence::{OperationQuery, PageEnd};
use crate::http::codec::page::{ROWS_MAX, whole};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Level, Request, Route};
use crate::service::error::clip;
use crate::service::evidence::record::record;
use crate::service::evidence::statement::statement;
use crate::types::{Epoch, Offset};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/operations", Level::ReadOnly, list)
            .summary("List operations")
            .example_query("queue=orders&group=billing&state=effect_indeterminate&after=1-100&limit=100")
            .listing(),
        Route::get("/api/v1/operations/{id}", Level::ReadOnly, detail)
            .summary("What is known of an operation"),
        Route::get("/api/v1/operations/{id}/statement", Level::ReadOnly, completion)
            .summary("Whether an operation is complete, and what proves it"),
    ]
}

/// Rows of a page that does not say.
const LIMIT_DEFAULT: u64 = 100;

/// `GET /api/v1/operations`
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let text = |key: &str| query.text(key).map(str::to_owned);
    let limit = whole(query, "limit", LIMIT_DEFAULT)?.clamp(1, u64::from(ROWS_MAX));
    let after = query.text("after").map(|text| {
        page_end(text).ok_or_else(|| {
            ApiError::bad_request(format!("after is {:?}, it must be the `next` of a page", clip(text, 100)))
        })
    });
    let asked = OperationQuery {
        queue: text("queue"),
        group: text("group"),
        standing: query.text("state").map(standing).transpose()?,
        after: after.transpose()?,
        limit: u32::try_from(limit).unwrap_or(ROWS_MAX),
    };
    let page = app.within(Duration::ZERO, app.handle()?.operations(asked)).await?;
    let rows: Vec<Value> = page.operations.iter().map(|view| Value::Object(record(view))).collect();
    Ok(json_value(
        &json!({"operations": rows, "next": page.next.map(|PageEnd { epoch, row }| format!("{}-{row}", epoch.0))}),
    ))
}

fn page_end(text: &str) -> Option<PageEnd> {
    let (epoch, row) = text.split_once('-')?;
    Some(PageEnd { epoch: Epoch(epoch.parse().ok()?), row: row.parse().ok()? })
}

fn standing(word: &str) -> Result<Standing, ApiError> {
    Standing::ALL.into_iter().find(|standing| standing.name() == word).ok_or_else(|| {
        let known: Vec<&str> = Standing::ALL.iter().map(|standing| standing.name()).collect();
        ApiError::bad_request(format!(
            "state is {:?}, it must be one of {}",
            clip(word, 100),
            known.join(", ")
        ))
    })
}

/// `GET /api/v1/operations/{id}`
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let id = &request.param("id")?;
    Ok(json_value(&Value::Object(record(&app.operation(id).await?))))
}

/// `GET /api/v1/operations/{id}/statement`
async fn completion(request: &mut Request) -> Reply {
    let app = &*request.app;
    let id = &request.param("id")?;
    Ok(json_value(&statement(&app.operation(id).await?)))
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
