//! `/api/v1/operations`: what the ledger knows.

use comb_storage::types::Offset;

use super::list::{KeysQuery, ListQuery, OperationList, list};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::evidence::lookup::Links;
use crate::service::evidence::model::{OperationDetail, OperationLink, OperationState, Statement};
use crate::service::evidence::statement::compose;
use crate::service::messages::Standing;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/operations", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listOperations")
            .summary("List operations, or find them by key or transactionId")
            .details(
                "Without filters other than `queue`, `group` and `state`, it lists only the operations \
                 in memory, starts over after a restart, and names unknown parameters in `warnings`; \
                 otherwise these get 400. `key=4711` finds the number and the string, with at least 16 \
                 conflicting operations, under any retained version of the contract. If the key is a \
                 payload field, `transactionId` finds an operation only while its message or dead \
                 letter is retained. `settled=true` lists what settled before the first page, roughly \
                 oldest first, and continues across restarts; it reads the cold ledger of all queues, \
                 so set `from` on a large one. With `keys=true`, a page has at most 100 rows.",
            )
            .query::<ListQuery>()
            .query::<KeysQuery>()
            .returns::<OperationList>()
            .example_query(LIST_EXAMPLE),
        Route::get("/api/v1/operations/{id}", detail)
            .rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("getOperation")
            .summary("The record of an operation")
            .query::<KeysQuery>()
            .returns::<OperationDetail>()
            .example_query("keys=true"),
        Route::get("/api/v1/operations/{id}/statement", completion)
            .rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("getStatement")
            .summary("Whether an operation is complete, and what proves it")
            .returns::<Statement>(),
    ]
}

const LIST_EXAMPLE: &str = "queue=orders&group=billing&key=4711&state=acknowledged&verdict=complete&settled=true&archived=true&overdue=false&\
    from=2026-11-01T00:00:00Z&to=2026-12-01T00:00:00Z&keys=true&after=0&limit=100";

/// `GET /api/v1/operations/{id}`
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let id = &request.param("id")?;
    let links = if KeysQuery::read(&request.query()?)?.keys.0 == Some(true) {
        Links::MessagesAndKey
    } else {
        Links::Messages
    };
    Ok(json_value(&app.records(vec![app.operation(id).await?], links).await?.pop()))
}

/// `GET /api/v1/operations/{id}/statement`
async fn completion(request: &mut Request) -> Reply {
    let app = &*request.app;
    let id = &request.param("id")?;
    let report = app.operation_report(id).await?;
    Ok(json_value(&compose(&report)))
}

/// The parked operations of a message.
pub(crate) fn unresolved(standing: &Standing, offset: Offset) -> Vec<OperationLink> {
    standing
        .unresolved(offset)
        .map(|parked| OperationLink {
            group: parked.group.to_string(),
            operation_id: parked.operation.text(),
            state: OperationState(parked.state.name()),
        })
        .collect()
}
