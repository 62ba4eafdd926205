//! Requests about delivered messages that a worker has not started: permits, and the return of abandoned polls.

use comb_storage::types::LeaseId;
use serde::Serialize;

use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::names::uuid;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/lease/{id}/permit", permit)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("takeStartPermit")
            .summary("Ask whether the pause and rate limit allow a delivered message to start")
            .details(
                "A permit or an attempt waits up to 1.1 seconds for the rate limit. The attempts of \
                 relays, and those sent together with their outcome, are not limited.",
            )
            .returns::<StartPermit>(),
        Route::get("/api/v1/polls/{id}", show_poll)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("getPoll")
            .summary("Whether an abandoned poll was sent messages")
            .returns::<AbandonedPoll>(),
        Route::post("/api/v1/polls/{id}/return", return_poll)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("returnPoll")
            .summary("Return the messages of an abandoned poll")
            .details(
                "The leases end without counting a delivery. Poll ids do not survive a restart or a \
                 change of leader.",
            )
            .returns::<AbandonedPoll>(),
    ]
}

/// The decision on one message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StartPermit {
    /// False if the group is paused or at its rate limit, or the lease has ended.
    granted: bool,
    /// The next message needs a permit too.
    limited: bool,
}

/// What was sent in response to the requests with one `pollId`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct AbandonedPoll {
    leases: usize,
}

async fn permit(request: &mut Request) -> Reply {
    let lease = LeaseId(uuid(&request.param("id")?).unwrap_or_default());
    let limited = request.app.take_permit(lease).await?;
    Ok(json_value(&StartPermit { granted: limited.is_some(), limited: limited.unwrap_or(true) }))
}

fn leases(request: &Request) -> Result<Vec<LeaseId>, ApiError> {
    let Some(poll) = uuid(&request.param("id")?) else { return Ok(Vec::new()) };
    Ok(request.app.leases_of_poll(poll)?)
}

async fn show_poll(request: &mut Request) -> Reply {
    Ok(json_value(&AbandonedPoll { leases: leases(request)?.len() }))
}

async fn return_poll(request: &mut Request) -> Reply {
    let leases = leases(request)?;
    for lease in &leases {
        request.app.return_lease(*lease).await?;
    }
    Ok(json_value(&AbandonedPoll { leases: leases.len() }))
}
