//! `POST /api/v1/consumer-groups/{group}/rename`: renames a consumer group in all queues, or in one.

use schemars::JsonSchema;
use serde::Serialize;

use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::groups::{RenameRejection, Renamed};
use crate::service::json::{Text, envelope, given, parse};
use crate::service::names::check_names;
use crate::types::QUEUE_MODE_GROUP;

pub(super) fn routes() -> Vec<Route> {
    let route = |path, scope| {
        let route =
            Route::post(path, rename).rules(Level::Admin, scope, Audit::As("group.rename"), Limit::Normal);
        route.body::<RenameRequest>().returns::<GroupRenamed>().example_body(r#"{"name":"payments"}"#)
    };
    vec![
        route("/api/v1/consumer-groups/{group}/rename", Scope::Filtered)
            .id("renameConsumerGroup")
            .summary("Rename a consumer group in all queues"),
        route("/api/v1/consumer-groups/{group}/queues/{queue}/rename", Scope::Named)
            .id("renameConsumerGroupInQueue")
            .summary("Rename a consumer group in a queue"),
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
#[derive(Serialize, JsonSchema)]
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
        if name == QUEUE_MODE_GROUP {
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
