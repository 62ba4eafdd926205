//! Renames a consumer group in all queues or in one, and lists and frees the old names.

use comb_storage::types::{QUEUE_MODE_GROUP, SALVAGED_PREFIX};
use serde::Serialize;

use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::groups::{FormerName, RenameRejection, Renamed};
use crate::service::json::{Text, envelope, given, parse};
use crate::service::names::check_names;

pub(super) fn routes() -> Vec<Route> {
    let route = |path, scope| {
        let route =
            Route::post(path, rename).rules(Level::Admin, scope, Audit::As("group.rename"), Limit::Normal);
        route.body::<RenameRequest>().returns::<GroupRenamed>().example_body(r#"{"name":"payments"}"#)
    };
    let freeing = |path, scope| {
        Route::delete(path, free)
            .rules(Level::Admin, scope, Audit::As("group.free"), Limit::Drain)
            .returns::<NameFreed>()
    };
    vec![
        route("/api/v1/consumer-groups/{group}/rename", Scope::Filtered)
            .id("renameConsumerGroup")
            .summary("Rename a consumer group in all queues")
            .details(
                "Leases follow the group, and so do its subscriptions unless the request names a queue \
                 or the token has a scope. Each queue is renamed atomically; after a timeout, repeat \
                 the request. It gets 409 `group_exists` if a queue has both groups, and \
                 `too_many_replays` if the messages replayed to this group cannot be readdressed in one \
                 commit. An ack under the old name works only with its lease. The old \
                 name is reserved everywhere, or with a queue or a scoped token only in the renamed \
                 queues, which a pop by namespace or task then skips. There can be 100,000 \
                 reservations, and the renamed group can take its old name back. Even after the name is \
                 freed, a contract for it with the same scope gets 409 `group_renamed` while the \
                 renamed contract exists.",
            ),
        route("/api/v1/consumer-groups/{group}/queues/{queue}/rename", Scope::Named)
            .id("renameConsumerGroupInQueue")
            .summary("Rename a consumer group in a queue"),
        Route::get("/api/v1/former-group-names", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listFormerGroupNames")
            .summary("List the reserved old names of renamed consumer groups")
            .query::<FormerNameQuery>()
            .returns::<FormerNames>()
            .example_query("consumerGroup=billing"),
        freeing("/api/v1/consumer-groups/{group}/former-name", Scope::Filtered)
            .id("freeGroupName")
            .summary("Free the old name of a renamed consumer group in all queues"),
        freeing("/api/v1/consumer-groups/{group}/queues/{queue}/former-name", Scope::Named)
            .id("freeGroupNameInQueue")
            .summary("Free the old name of a renamed consumer group in a queue"),
    ]
}

envelope!(
    /// The new name of a consumer group.
    strict RenameRequest {
        /// No group of the affected queues may have it.
        "name" name: Option<Text<'a>> [required] => {"minLength": 1},
    }
);

/// The result of renaming a consumer group.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupRenamed<'a> {
    success: bool,
    /// The new name.
    consumer_group: &'a str,
    /// The number of queues in which it was renamed.
    queues: u64,
    /// How many of them have a contract for it.
    contracts: u64,
    /// The number of subscriptions to future queues that were moved.
    subscriptions: u64,
}

async fn rename(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let (group, queue) = (request.param("group")?, request.optional_param("queue")?);
    let body: RenameRequest<'_> = parse(&received.bytes, app.config.limits.json_depth, "rename")?;
    let Some(name) = given(&body.name).filter(|name| !name.is_empty() && *name != group) else {
        return Err(
            Error::bad_request("name is required, and must differ from the group's present name").into()
        );
    };
    for name in [group.as_str(), name] {
        check_names(queue.as_deref().unwrap_or_default(), "", name, app.config.limits.name_bytes)?;
        // A salvage can have lost the name of the default group.
        if name == QUEUE_MODE_GROUP && !group.starts_with(SALVAGED_PREFIX) {
            let text = format!("{name} is the group of pops that name none; it cannot be part of a rename");
            return Err(Error::bad_request(text).into());
        }
    }
    app.check_override(queue.as_deref(), Some(&group)).await?;
    let renamed = app.rename_group(&group, name, queue).await?;
    let Renamed { queues, contracts, subscriptions } =
        renamed.map_err(|rejection| rejected(&rejection, name))?;
    if queues + subscriptions == 0 {
        return Err(
            Error::not_found("there is no such consumer group; it may have been renamed already").into()
        );
    }
    tracing::info!(from = ?group, to = ?name, queues, contracts, "a consumer group was renamed");
    Ok(json_value(&GroupRenamed { success: true, consumer_group: name, queues, contracts, subscriptions }))
}

fn rejected(rejection: &RenameRejection, name: &str) -> Error {
    match rejection {
        RenameRejection::NameTaken { queue } => Error::conflict(
            "group_exists",
            format!(
                "queue {queue:?} already has a group {name:?}; stop its consumers and delete it, or choose another name"
            ),
        ),
        RenameRejection::TooManyReplays { queue } => Error::conflict(
            "too_many_replays",
            format!(
                "queue {queue:?} retains more messages that were replayed to this group alone than one commit can change; \
                 repeat the request when they have expired"
            ),
        ),
    }
}

parameters!(FormerNameQuery {
    /// Only this old name.
    "consumerGroup" consumer_group: Option<String>,
});

/// Up to 1000 reserved names.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct FormerNames {
    names: Vec<ReservedName>,
    truncated: bool,
}

/// The old name of a renamed consumer group.
#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ReservedName {
    consumer_group: String,
    /// Null for all queues, including future ones.
    queue: Option<String>,
    renamed_to: String,
}

/// The result of freeing a name.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct NameFreed {
    success: bool,
    /// The number of reservations that ended.
    freed: u64,
}

async fn list(request: &mut Request) -> Reply {
    let FormerNameQuery { consumer_group } = FormerNameQuery::read(&request.query()?)?;
    let (names, truncated) = request.app.former_names(consumer_group).await?;
    let row = |FormerName { queue, from, to }| ReservedName {
        consumer_group: from,
        queue: (queue != FormerName::ALL_QUEUES).then_some(queue),
        renamed_to: to,
    };
    let mut names: Vec<_> = names.into_iter().map(row).collect();
    names.sort();
    Ok(json_value(&FormerNames { names, truncated }))
}

async fn free(request: &mut Request) -> Reply {
    let (app, group, queue) = (&*request.app, request.param("group")?, request.optional_param("queue")?);
    check_names(queue.as_deref().unwrap_or_default(), "", &group, app.config.limits.name_bytes)?;
    Ok(json_value(&NameFreed { success: true, freed: app.free_group_name(group, queue).await? }))
}
