//! `POST /streams/v1/claim`

use serde::Serialize;

use super::{UNKNOWN_QUERY, query_id};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::json::schema::ExactTimestamp;
use crate::service::json::{Count, Items, Text, envelope, given, parse};
use crate::service::names::partition_reference;
use crate::service::streams::{ClaimIdle, ClaimStatus};

const PARTITIONS_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/streams/v1/claim", claim)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("claimStreamPartitions")
            .summary("Lease idle partitions to close their windows")
            .details(
                "It takes up to 1000 partitions. Each is `claimed`, `busy` under another lease, \
                 `backlog` if it has unread messages to pop instead, or `missing`. Queen MQ's Python \
                 client 2.6 closes windows without a claim, and its `foreach` effects run before the \
                 cycle, so they can repeat.",
            )
            .body::<StreamClaimRequest>()
            .returns::<StreamClaims>()
            .example_body(
                r#"{"query_id":"0193aaaa-0000-7000-8000-000000000001","partition_ids":["17"],
                "consumer_group":"streams.totals","lease_seconds":30}"#,
            )
            .strictness(Strictness::Lenient),
    ]
}

envelope!(
    /// Partitions to lease without messages.
    StreamClaimRequest {
        /// The id from the registration.
        "query_id" query: Text<'a> [required] => {"format": "uuid"},
        /// Partitions of the query's source queue.
        "partition_ids" partitions: Items<Text<'a>> [required] => {"maxItems": PARTITIONS_MAX},
        /// The default is `streams.` followed by the query's name.
        "consumer_group" group: Option<Text<'a>>,
        /// The default is 30. It is clamped to between 1 and 600.
        "lease_seconds" seconds: Option<Count>,
    }
);

/// The result of a claim.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamClaims<'a> {
    success: bool,
    /// The lease of all claimed partitions.
    lease_id: String,
    lease_seconds: u64,
    /// The broker's time, in milliseconds since the Unix epoch.
    now_ms: u64,
    partitions: Vec<StreamClaim<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'static str>,
}

/// The result for one partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamClaim<'a> {
    partition_id: &'a str,
    partition: String,
    /// `claimed`, `busy`, `backlog` or `missing`.
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_expires_at: Option<ExactTimestamp>,
}

async fn claim(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let (app, limits) = (&*request.app, &request.app.config.limits);
    let body: StreamClaimRequest<'_> = parse(&received.bytes, limits.json_depth, "claim")?;
    let Some(Items(ids)) = body.partitions.filter(|Items(ids)| ids.len() <= PARTITIONS_MAX) else {
        return Err(ApiError::bad_request(format!(
            "partition_ids is required, with at most {PARTITIONS_MAX} ids"
        )));
    };
    let requested = body.seconds.flatten().map_or(30, |Count(seconds)| seconds);
    let lease_seconds = requested.min(limits.lease_seconds_max.into()).clamp(1, 600);
    let references = ids.iter().map(|id| partition_reference(Some(id.as_str()))).collect();
    let group = given(&body.group).map(str::to_owned);
    let Some(claims) =
        app.claim_idle(ClaimIdle::new(query_id(&body.query)?, group, references, lease_seconds)).await?
    else {
        // A 404 would tell the client that the broker has no claims.
        return Ok(json_value(&StreamClaims { error: Some(UNKNOWN_QUERY), ..StreamClaims::default() }));
    };
    let partitions = ids.iter().zip(claims.partitions).map(|(id, (partition, status))| {
        let (status, expires) = match status {
            ClaimStatus::Claimed(until) => ("claimed", Some(until)),
            ClaimStatus::Busy(until) => ("busy", Some(until)),
            ClaimStatus::Backlog => ("backlog", None),
            ClaimStatus::Missing => ("missing", None),
        };
        StreamClaim {
            partition_id: id.as_str(),
            partition,
            status,
            lease_expires_at: expires.map(ExactTimestamp),
        }
    });
    Ok(json_value(&StreamClaims {
        success: true,
        lease_id: claims.lease.text(),
        lease_seconds,
        now_ms: claims.now.0 / 1000,
        partitions: partitions.collect(),
        error: None,
    }))
}
