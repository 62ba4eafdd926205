//! Lists and deletes the subscriptions of consumer groups to queues in which they are not registered.

use std::cmp::Reverse;

use serde::Serialize;

use crate::http::codec::parameters::{Time, parameters};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::groups::{DELETED_QUEUE_GROUPS_MAX, SUBSCRIPTIONS_MAX, Selection};
use crate::service::json::schema::Timestamp;

/// Maximum groups in a response.
const GROUPS_MAX: usize = 1000;

const EXAMPLE: &str = "consumerGroup=billing&unusedSince=2026-11-30T12:00:00Z";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/subscriptions", list)
            .rules(Level::ReadOnly, Scope::Denied, Audit::Exempt, Limit::Listing)
            .id("listSubscriptions")
            .summary("Count each consumer group's subscriptions to future queues")
            .details(
                "A pop by namespace or task subscribes its group until the group is deleted, and a pop \
                 of one partition until the group registers in that queue. There can be 100,000 of \
                 these, and the second kind is accepted only below 90,000; beyond that the pop gets 429 \
                 `limit_reached`. Deleting a queue subscribes the groups that read it until they pop \
                 the new one. There can be 50,000 of those, and a group that starts at the first \
                 message gets one only below 25,000; the deletion succeeds anyway, with a warning in \
                 the log. A subscribed group counts for retention and lag. While a table is at least \
                 half full, subscriptions expire if no pop has used them for 30 days or their queue was \
                 deleted over 7 days ago, unless they apply to an existing queue.",
            )
            .query::<SubscriptionQuery>()
            .returns::<Subscriptions>()
            .example_query(EXAMPLE),
        Route::delete("/api/v1/subscriptions", delete)
            .rules(Level::Admin, Scope::Denied, Audit::As("group.unsubscribe"), Limit::Drain)
            .id("deleteSubscriptions")
            .summary("Delete subscriptions to future queues; registrations and cursors stay")
            .details("It needs `consumerGroup`, `unusedSince` or both.")
            .query::<SubscriptionQuery>()
            .returns::<SubscriptionsDeleted>()
            .example_query(EXAMPLE),
    ]
}

parameters!(SubscriptionQuery {
    /// Only this consumer group.
    "consumerGroup" consumer_group: Option<String>,
    /// Only subscriptions whose last recorded use is before this time. Use is recorded once a day.
    "unusedSince" unused_since: Time,
});

/// The subscriptions that match the query.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct Subscriptions {
    /// Subscriptions made by pops.
    subscriptions: usize,
    subscriptions_limit: usize,
    /// Subscriptions made by the deletion of a queue.
    deleted_queues: usize,
    deleted_queues_limit: usize,
    /// The 1000 groups that have the most.
    groups: Vec<GroupSubscriptions>,
}

/// The subscriptions of one consumer group.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct GroupSubscriptions {
    consumer_group: String,
    subscriptions: usize,
    deleted_queues: usize,
    /// The last recorded use of any of them.
    last_used_at: Timestamp,
}

/// The result of deleting subscriptions.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct SubscriptionsDeleted {
    success: bool,
    deleted: u64,
}

async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, SubscriptionQuery::read(&request.query()?)?);
    let selection = Selection::new(query.consumer_group, query.unused_since.0);
    let mut groups: Vec<_> = app.count_subscriptions(selection).await?.into_iter().collect();
    groups.sort_by_key(|(_, (usage, _))| Reverse(usage.subscriptions + usage.deleted_queues));
    let rows = groups.iter().take(GROUPS_MAX).map(|(name, (usage, last_used))| GroupSubscriptions {
        consumer_group: name.to_string(),
        subscriptions: usage.subscriptions,
        deleted_queues: usage.deleted_queues,
        last_used_at: Timestamp(*last_used),
    });
    Ok(json_value(&Subscriptions {
        subscriptions: groups.iter().map(|(_, (usage, _))| usage.subscriptions).sum(),
        subscriptions_limit: SUBSCRIPTIONS_MAX,
        deleted_queues: groups.iter().map(|(_, (usage, _))| usage.deleted_queues).sum(),
        deleted_queues_limit: DELETED_QUEUE_GROUPS_MAX,
        groups: rows.collect(),
    }))
}

async fn delete(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, SubscriptionQuery::read(&request.query()?)?);
    if query.consumer_group.is_none() && query.unused_since.0.is_none() {
        return Err(Error::bad_request(
            "give consumerGroup, unusedSince or both to select the subscriptions",
        )
        .into());
    }
    let selection = Selection::new(query.consumer_group, query.unused_since.0);
    let deleted = app.delete_subscriptions(selection).await?;
    Ok(json_value(&SubscriptionsDeleted { success: true, deleted }))
}
