//! Paths and methods: one table drives the router and `GET /openapi.json`.
//!
//! A path is split and matched raw; each matched segment is decoded afterwards, once.

use std::sync::Arc;

use hyper::header::{ALLOW, HeaderValue};
use hyper::{Method, Response};

use super::binary::{Kind, is_binary};
use super::body::{Answer, Received};
use super::conn::{Closed, Conn};
use super::error::ApiError;
use super::evidence::{contracts, operations, steps};
use super::lists::{self, List};
use super::query::{Query, decode};
use super::server::Call;
use super::strict::{self, Scope};
use super::{
    App, ack, configure, consumer_groups, dlq, health, lease, messages, metrics, pop, push, reads, traces,
    transaction,
};
use crate::broker::command::PopTarget;

/// What a path and a method are about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Push,
    Import,
    Pop,
    PopQueue,
    PopPartition,
    Ack,
    Extend,
    Transaction,
    Configure,
    List(List),
    QueueDelete,
    Refresh,
    Subscription,
    Seek,
    SeekPartition,
    GroupDelete,
    GroupDeleteQueue,
    Messages,
    Message,
    MessageDelete,
    MessageRetry,
    Dlq,
    DlqPurge,
    DlqReplay,
    DlqReplayMatching,
    Trace,
    TracesByName,
    TracesOfMessage,
    Fetch,
    FetchOffsets,
    Changed,
    ContractPut,
    Contract,
    ContractDelete,
    ContractRelease,
    Operation,
    Statement,
    Step(&'static str),
    StepBatch,
    OpenApi,
    Health,
    Live,
    Metrics,
    Prometheus,
    Node,
}

/// Who may call a route where authentication is on. Levels are sets of roles, not a ladder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Public,
    ReadOnly,
    WriteOnly,
    ReadWrite,
    Admin,
}

impl Level {
    pub(super) fn name(self) -> &'static str {
        match self {
            Level::Public => "public",
            Level::ReadOnly => "read-only",
            Level::WriteOnly => "write-only",
            Level::ReadWrite => "read-write",
            Level::Admin => "admin",
        }
    }
}

/// A row of the table: method, path, level, what answers, what it does.
pub(super) struct Row(
    pub(super) &'static str,
    pub(super) &'static str,
    pub(super) Level,
    Route,
    pub(super) &'static str,
);

pub(super) const TABLE: &[Row] = &[
    Row("POST", "/api/v1/push", Level::WriteOnly, Route::Push, "Store messages"),
    Row("POST", "/api/v1/import", Level::WriteOnly, Route::Import, "Store a message that reuses an id"),
    Row("GET", "/api/v1/pop", Level::ReadWrite, Route::Pop, "Deliver messages of a namespace or task"),
    Row("GET", "/api/v1/pop/queue/{queue}", Level::ReadWrite, Route::PopQueue, "Deliver messages of a queue"),
    Row(
        "GET",
        "/api/v1/pop/queue/{queue}/partition/{partition}",
        Level::ReadWrite,
        Route::PopPartition,
        "Deliver messages of a partition",
    ),
    Row("POST", "/api/v1/ack", Level::ReadWrite, Route::Ack, "Acknowledge messages"),
    Row("POST", "/api/v1/ack/batch", Level::ReadWrite, Route::Ack, "Acknowledge messages"),
    Row("POST", "/api/v1/lease/{id}/extend", Level::ReadWrite, Route::Extend, "Extend a lease"),
    Row("POST", "/api/v1/transaction", Level::ReadWrite, Route::Transaction, "Pushes and acks as one"),
    Row("POST", "/api/v1/configure", Level::ReadWrite, Route::Configure, "Create or change a queue"),
    Row("GET", "/api/v1/resources/queues", Level::ReadOnly, Route::List(List::Queues), "List queues"),
    Row(
        "GET",
        "/api/v1/resources/queues/{queue}",
        Level::ReadOnly,
        Route::List(List::Queue),
        "A queue with its partitions",
    ),
    Row("DELETE", "/api/v1/resources/queues/{queue}", Level::Admin, Route::QueueDelete, "Delete a queue"),
    Row(
        "GET",
        "/api/v1/resources/queues/{queue}/depth",
        Level::ReadOnly,
        Route::List(List::Depth),
        "Backlog of a queue",
    ),
    Row(
        "GET",
        "/api/v1/resources/partitions",
        Level::ReadOnly,
        Route::List(List::Partitions),
        "Partitions, most pending first",
    ),
    Row(
        "GET",
        "/api/v1/resources/overview",
        Level::ReadOnly,
        Route::List(List::Overview),
        "Everything in numbers",
    ),
    Row("GET", "/api/v1/resources/namespaces", Level::ReadOnly, Route::List(List::Namespaces), "Namespaces"),
    Row("GET", "/api/v1/resources/tasks", Level::ReadOnly, Route::List(List::Tasks), "Tasks"),
    Row("GET", "/api/v1/status", Level::ReadOnly, Route::List(List::Status), "Activity and backlog"),
    Row(
        "GET",
        "/api/v1/status/analytics",
        Level::ReadOnly,
        Route::List(List::Analytics),
        "Messages pushed over time",
    ),
    Row(
        "GET",
        "/api/v1/analytics/system-metrics",
        Level::ReadOnly,
        Route::List(List::SystemMetrics),
        "CPU and memory over time",
    ),
    Row(
        "GET",
        "/api/v1/analytics/worker-metrics",
        Level::ReadOnly,
        Route::List(List::WorkerMetrics),
        "Activity over time",
    ),
    Row(
        "GET",
        "/api/v1/analytics/queue-lag",
        Level::ReadOnly,
        Route::List(List::QueueLag),
        "Age of messages at delivery",
    ),
    Row(
        "GET",
        "/api/v1/analytics/queue-ops",
        Level::ReadOnly,
        Route::List(List::QueueOps),
        "Activity of each queue over time",
    ),
    Row(
        "GET",
        "/api/v1/analytics/queue-parked-replicas",
        Level::ReadOnly,
        Route::List(List::QueueParked),
        "Waiting polls of each queue over time",
    ),
    Row(
        "GET",
        "/api/v1/analytics/retention",
        Level::ReadOnly,
        Route::List(List::Retention),
        "Expired messages over time",
    ),
    Row("POST", "/api/v1/stats/refresh", Level::Admin, Route::Refresh, "Nothing: numbers are always new"),
    Row(
        "GET",
        "/api/v1/status/queues",
        Level::ReadOnly,
        Route::List(List::StatusQueues),
        "Queues in numbers",
    ),
    Row(
        "GET",
        "/api/v1/status/queues/{queue}",
        Level::ReadOnly,
        Route::List(List::StatusQueue),
        "A queue in numbers",
    ),
    Row(
        "GET",
        "/api/v1/consumer-groups",
        Level::ReadOnly,
        Route::List(List::Groups),
        "Consumer groups by queue",
    ),
    Row(
        "GET",
        "/api/v1/consumer-groups/lagging",
        Level::ReadOnly,
        Route::List(List::GroupsLagging),
        "Partitions in which a group is behind",
    ),
    Row(
        "GET",
        "/api/v1/consumer-groups/{group}",
        Level::ReadOnly,
        Route::List(List::Group),
        "A consumer group's cursors",
    ),
    Row(
        "DELETE",
        "/api/v1/consumer-groups/{group}",
        Level::Admin,
        Route::GroupDelete,
        "Forget a consumer group's cursors in all queues",
    ),
    Row(
        "POST",
        "/api/v1/consumer-groups/{group}/subscription",
        Level::ReadWrite,
        Route::Subscription,
        "Where a consumer group begins in partitions that it has not met",
    ),
    Row(
        "DELETE",
        "/api/v1/consumer-groups/{group}/queues/{queue}",
        Level::Admin,
        Route::GroupDeleteQueue,
        "Forget a consumer group's cursors in a queue",
    ),
    Row(
        "POST",
        "/api/v1/consumer-groups/{group}/queues/{queue}/seek",
        Level::ReadWrite,
        Route::Seek,
        "Move a consumer group's cursors in a queue",
    ),
    Row(
        "POST",
        "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek",
        Level::ReadWrite,
        Route::SeekPartition,
        "Move a consumer group's cursor in a partition",
    ),
    Row("GET", "/api/v1/messages", Level::ReadOnly, Route::Messages, "List messages without consuming them"),
    Row(
        "GET",
        "/api/v1/messages/{partition}/{transaction}",
        Level::ReadOnly,
        Route::Message,
        "A message and how far groups got",
    ),
    Row(
        "DELETE",
        "/api/v1/messages/{partition}/{transaction}",
        Level::ReadWrite,
        Route::MessageDelete,
        "Remove the dead letters of a message",
    ),
    Row(
        "POST",
        "/api/v1/messages/{partition}/{transaction}/retry",
        Level::ReadWrite,
        Route::MessageRetry,
        "Move the newest dead letter of a message back to a queue",
    ),
    Row("GET", "/api/v1/dlq", Level::ReadOnly, Route::Dlq, "List dead letters"),
    Row("DELETE", "/api/v1/dlq", Level::Admin, Route::DlqPurge, "Remove the dead letters of a queue"),
    Row(
        "POST",
        "/api/v1/dlq/{id}/replay",
        Level::ReadWrite,
        Route::DlqReplay,
        "Move a dead letter back to a queue",
    ),
    Row(
        "POST",
        "/api/v1/dlq/replay",
        Level::Admin,
        Route::DlqReplayMatching,
        "Move the dead letters that match a filter back to a queue",
    ),
    Row("POST", "/api/v1/traces", Level::ReadWrite, Route::Trace, "Say something about a message"),
    Row(
        "GET",
        "/api/v1/traces/names",
        Level::ReadOnly,
        Route::List(List::TraceNames),
        "Names of traces, newest first",
    ),
    Row(
        "GET",
        "/api/v1/traces/by-name/{name}",
        Level::ReadOnly,
        Route::TracesByName,
        "Traces with a name, oldest first",
    ),
    Row(
        "GET",
        "/api/v1/traces/{partition}/{transaction}",
        Level::ReadOnly,
        Route::TracesOfMessage,
        "Traces of a message, oldest first",
    ),
    Row("POST", "/api/v1/fetch", Level::ReadOnly, Route::Fetch, "Read messages by offset"),
    Row("POST", "/api/v1/fetch/offsets", Level::ReadOnly, Route::FetchOffsets, "Find offsets by time"),
    Row(
        "POST",
        "/api/v1/partitions/changed",
        Level::ReadOnly,
        Route::Changed,
        "Partitions that were written to",
    ),
    Row("GET", "/api/v1/contracts", Level::ReadOnly, Route::List(List::Contracts), "List contracts"),
    Row(
        "GET",
        "/api/v1/contracts/{queue}/{group}",
        Level::ReadOnly,
        Route::Contract,
        "The contract of a consumer group",
    ),
    Row(
        "PUT",
        "/api/v1/contracts/{queue}/{group}",
        Level::ReadWrite,
        Route::ContractPut,
        "Give a consumer group a contract, or another version of it",
    ),
    Row("DELETE", "/api/v1/contracts/{queue}/{group}", Level::Admin, Route::ContractDelete, "End a contract"),
    Row(
        "POST",
        "/api/v1/contracts/{queue}/{group}/release",
        Level::Admin,
        Route::ContractRelease,
        "Release the work that a restore left in doubt",
    ),
    Row("GET", "/api/v1/operations", Level::ReadOnly, Route::List(List::Operations), "List operations"),
    Row(
        "POST",
        "/api/v1/operations/batch",
        Level::ReadWrite,
        Route::StepBatch,
        "Take steps of many operations at once",
    ),
    Row("GET", "/api/v1/operations/{id}", Level::ReadOnly, Route::Operation, "What is known of an operation"),
    Row(
        "GET",
        "/api/v1/operations/{id}/statement",
        Level::ReadOnly,
        Route::Statement,
        "Whether an operation is complete, and what proves it",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/reserve",
        Level::ReadWrite,
        Route::Step("reserve"),
        "Own an operation whose message is leased",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/claim",
        Level::ReadWrite,
        Route::Step("claim"),
        "Own an operation without its message",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/handoff",
        Level::ReadWrite,
        Route::Step("handoff"),
        "What is needed to go on is durable elsewhere",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/attempt",
        Level::ReadWrite,
        Route::Step("attempt"),
        "The provider is about to be called",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/confirm",
        Level::ReadWrite,
        Route::Step("confirm"),
        "The effect has evidence",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/deny",
        Level::ReadWrite,
        Route::Step("deny"),
        "The attempt had no effect",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/unknown",
        Level::ReadWrite,
        Route::Step("unknown"),
        "Nobody knows what came of the attempt",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/reconcile",
        Level::ReadWrite,
        Route::Step("reconcile"),
        "Somebody found out whether it happened",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/terminate",
        Level::ReadWrite,
        Route::Step("terminate"),
        "Give an operation up",
    ),
    Row(
        "POST",
        "/api/v1/operations/{id}/reopen",
        Level::ReadWrite,
        Route::Step("reopen"),
        "Allow another attempt at what was given up",
    ),
    Row("GET", "/openapi.json", Level::Public, Route::OpenApi, "This table"),
    Row("GET", "/health", Level::Public, Route::Health, "Whether requests are served"),
    Row("GET", "/health/live", Level::Public, Route::Live, "Whether the process is alive"),
    Row("GET", "/metrics", Level::Public, Route::Metrics, "The process in a few numbers, as JSON"),
    Row(
        "GET",
        "/metrics/prometheus",
        Level::Public,
        Route::Prometheus,
        "All metrics, as Prometheus reads them",
    ),
    Row("GET", "/status", Level::ReadOnly, Route::Node, "Whether the node serves"),
];

impl Route {
    /// A pop takes nothing but GET: whatever asks about it must not claim messages, so HEAD and OPTIONS are refused.
    fn claims(self) -> bool {
        matches!(self, Route::Pop | Route::PopQueue | Route::PopPartition)
    }

    /// What `strict` checks before `administer` calls the handler. A route that changes state is checked in full by default.
    fn strict_scope(self, method: &str, path: &str) -> Option<Scope> {
        match self {
            _ if method == "GET" => None,
            Route::Refresh | Route::Trace | Route::Fetch | Route::FetchOffsets | Route::Changed => None,
            Route::Import | Route::Seek | Route::SeekPartition => Some(Scope::Query),
            Route::Step(_) if path.ends_with("/terminate") => Some(Scope::Query),
            Route::Configure | Route::ContractPut | Route::Step(_) | Route::StepBatch => Some(Scope::DryRun),
            Route::MessageRetry | Route::DlqReplay => Some(Scope::Replay),
            _ => Some(Scope::QueryAndBody),
        }
    }

    /// What becomes of a request whose client closes behind it.
    fn when_closed(self) -> Closed {
        match self {
            Route::Pop | Route::PopQueue | Route::PopPartition => Closed::Ended,
            Route::List(_) | Route::Changed | Route::Fetch => Closed::Soon,
            _ => Closed::Answered,
        }
    }
}

/// What a path takes.
struct Methods {
    routes: Vec<(&'static str, Route)>,
    /// As `Allow` lists them.
    allow: String,
}

/// The router.
pub(crate) struct Router(matchit::Router<Methods>);

impl Router {
    pub(crate) fn new() -> Router {
        let mut router = matchit::Router::new();
        let mut paths: Vec<&str> = TABLE.iter().map(|row| row.1).collect();
        paths.dedup();
        for path in paths {
            let routes: Vec<(&str, Route)> =
                TABLE.iter().filter(|row| row.1 == path).map(|row| (row.0, row.3)).collect();
            let mut allow: Vec<&str> = routes.iter().map(|(method, _)| *method).collect();
            if !routes.iter().any(|(_, route)| route.claims()) {
                if allow.contains(&"GET") {
                    allow.push("HEAD");
                }
                allow.push("OPTIONS");
            }
            let allow = allow.join(", ");
            router.insert(path, Methods { routes, allow }).expect("the paths of the table do not conflict");
        }
        Router(router)
    }

    /// Answers a request.
    pub(crate) async fn answer(&self, call: &mut Call, conn: &Conn) -> Result<Response<Answer>, ApiError> {
        let uri = call.parts.uri.clone();
        let found = self.0.at(uri.path()).map_err(|_| ApiError::no_such_route())?;
        let parameter = |name: &str| decode(found.params.get(name).unwrap_or_default());
        let Methods { routes, allow } = found.value;
        let method = &call.parts.method;
        if !allow.split(", ").any(|allowed| allowed == method.as_str()) {
            return Err(ApiError::method_not_allowed(allow));
        }
        if method == Method::OPTIONS {
            let mut response = super::no_content();
            let allow =
                HeaderValue::from_str(allow).map_err(|error| ApiError::internal(error.to_string()))?;
            response.headers_mut().insert(ALLOW, allow);
            return Ok(response);
        }
        let wanted = if method == Method::HEAD { "GET" } else { method.as_str() };
        let Some((_, route)) = routes.iter().find(|(known, _)| *known == wanted) else {
            return Err(ApiError::method_not_allowed(allow));
        };
        conn.when_closed(route.when_closed());
        let query = Query::parse(uri.query())?;
        let app = call.app.clone();
        let text = |name: &str| parameter(name).map(std::borrow::Cow::into_owned);
        match route {
            Route::Push => {
                let (binary, body) = body(call, Some(Kind::Push)).await?;
                push::push(&app, binary, body).await
            }
            Route::Pop | Route::PopQueue | Route::PopPartition => {
                let target = match route {
                    Route::PopQueue => PopTarget::Queue(text("queue")?),
                    Route::PopPartition => {
                        PopTarget::Partition { queue: text("queue")?, partition: text("partition")? }
                    }
                    _ => PopTarget::Discovery {
                        namespace: query.text("namespace").map(str::to_owned),
                        task: query.text("task").map(str::to_owned),
                    },
                };
                let asked = pop::Asked::read(&app, target, &query)?;
                // It may wait for long, and its head takes more memory than all that it says.
                drop((found, query));
                drop(uri);
                call.forget_head();
                pop::pop(&app, asked).await
            }
            Route::Ack => ack::ack(&app, json_body(call).await?).await,
            Route::Extend => {
                let id = parameter("id")?;
                lease::extend(&app, &id, call.receive().await?).await
            }
            Route::Transaction => {
                let (binary, body) = body(call, Some(Kind::Transaction)).await?;
                transaction::transaction(&app, binary, body).await
            }
            // Thousands of polls wait in here: what is larger and rare gets memory of its own.
            _ => Box::pin(administer(call, app, *route, &query, found.params)).await,
        }
    }
}

/// Answers what neither stores nor delivers nor acknowledges.
async fn administer(
    call: &mut Call,
    app: Arc<App>,
    route: Route,
    query: &Query<'_>,
    params: matchit::Params<'_, '_>,
) -> Result<Response<Answer>, ApiError> {
    let parameter = |name: &str| decode(params.get(name).unwrap_or_default());
    let text = |name: &str| parameter(name).map(std::borrow::Cow::into_owned);
    if let Some(Row(method, path, ..)) = TABLE.iter().find(|row| row.3 == route)
        && let Some(scope) = route.strict_scope(method, path)
    {
        strict::check(call, path, query, scope).await?;
    }
    match route {
        Route::Import => super::import::import(&app, json_body(call).await?).await,
        Route::Configure => configure::configure(&app, json_body(call).await?).await,
        Route::List(list) => {
            let name = params.iter().next().map(|(_, name)| decode(name)).transpose()?;
            list.answer(app, call.parts.uri.clone(), name.unwrap_or_default().into_owned()).await
        }
        Route::QueueDelete => configure::delete(&app, text("queue")?, query).await,
        Route::Refresh => Ok(metrics::refresh()),
        Route::Subscription => {
            let group = text("group")?;
            consumer_groups::subscription(&app, group, call.receive().await?).await
        }
        Route::Seek => {
            let (group, queue) = (text("group")?, text("queue")?);
            consumer_groups::seek(&app, group, queue, None, call.receive().await?).await
        }
        Route::SeekPartition => {
            let (group, queue, partition) = (text("group")?, text("queue")?, text("partition")?);
            consumer_groups::seek(&app, group, queue, Some(partition), call.receive().await?).await
        }
        Route::GroupDelete => consumer_groups::delete(&app, text("group")?, None, query).await,
        Route::GroupDeleteQueue => {
            let (group, queue) = (text("group")?, text("queue")?);
            consumer_groups::delete(&app, group, Some(queue), query).await
        }
        Route::Messages => messages::list(&app, query).await,
        Route::Message => messages::detail(&app, &parameter("partition")?, &parameter("transaction")?).await,
        Route::MessageDelete => dlq::delete(&app, &parameter("partition")?, &parameter("transaction")?).await,
        Route::MessageRetry => {
            let (partition, transaction) = (parameter("partition")?, parameter("transaction")?);
            dlq::retry(&app, &partition, &transaction, call.receive().await?).await
        }
        Route::Dlq => dlq::list(&app, query).await,
        Route::DlqPurge => dlq::purge(&app, query).await,
        Route::DlqReplayMatching => dlq::replay_matching(&app, query, call.receive().await?).await,
        Route::DlqReplay => {
            let id = parameter("id")?;
            dlq::replay(&app, &id, call.receive().await?).await
        }
        Route::Trace => traces::record(&app, json_body(call).await?).await,
        Route::TracesByName => traces::by_name(&app, text("name")?, query).await,
        Route::TracesOfMessage => {
            traces::of_message(&app, &text("partition")?, text("transaction")?, query).await
        }
        Route::Fetch => reads::fetch(&app, json_body(call).await?).await,
        Route::FetchOffsets => reads::offsets(&app, json_body(call).await?).await,
        Route::Changed => {
            let received = json_body(call).await?;
            lists::aside(Arc::clone(&app), async move { reads::changed(&app, received).await }).await
        }
        Route::Contract => contracts::get(&app, text("queue")?, text("group")?).await,
        Route::ContractPut => {
            let (queue, group) = (text("queue")?, text("group")?);
            contracts::put(&app, queue, group, json_body(call).await?).await
        }
        Route::ContractRelease => {
            let (queue, group) = (text("queue")?, text("group")?);
            contracts::release(&app, queue, group, json_body(call).await?).await
        }
        Route::ContractDelete => contracts::delete(&app, text("queue")?, text("group")?).await,
        Route::Operation => operations::detail(&app, &parameter("id")?).await,
        Route::Statement => operations::completion(&app, &parameter("id")?).await,
        Route::Step(step) => {
            let id = parameter("id")?;
            steps::take(&app, &id, step, json_body(call).await?).await
        }
        Route::StepBatch => steps::batch(&app, json_body(call).await?).await,
        Route::OpenApi => Ok(super::json_value(&super::openapi::document(TABLE))),
        Route::Health => Ok(health::readiness(&app)),
        Route::Live => Ok(health::liveness()),
        Route::Metrics => metrics::metrics(&app).await,
        Route::Prometheus => metrics::prometheus(app, query).await,
        Route::Node => Ok(metrics::status(&app)),
        Route::Push
        | Route::Pop
        | Route::PopQueue
        | Route::PopPartition
        | Route::Ack
        | Route::Extend
        | Route::Transaction => unreachable!("`Router::answer` answers these"),
    }
}

/// A body that must be JSON.
async fn json_body(call: &mut Call) -> Result<Received, ApiError> {
    Ok(body(call, None).await?.1)
}

/// A body, and whether it is the binary form that the route takes.
async fn body(call: &mut Call, kind: Option<Kind>) -> Result<(bool, Received), ApiError> {
    // Refused before the body is asked for when there is no broker yet.
    call.app.handle()?;
    let received = call.receive().await?;
    let content_type =
        call.parts.headers.get(hyper::header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let binary = is_binary(content_type, &received.bytes, kind)?;
    Ok((binary, received))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_slash_in_a_name_stays_in_its_segment() {
        let router = Router::new();
        let found = router.0.at("/api/v1/pop/queue/a%2Fb/partition/c%20d").unwrap();
        assert_eq!(found.value.routes, [("GET", Route::PopPartition)]);
        assert_eq!(found.params.get("queue"), Some("a%2Fb"));
        for path in [
            "/api/v1/pop/queue/",
            "/api/v1/pop/queue/a/",
            "/api/v1/pop/queue//partition/p",
            "/api/v1/push/",
            "/",
        ] {
            assert!(router.0.at(path).is_err(), "{path}");
        }
        assert_eq!(router.0.at("/api/v1/ack/batch").unwrap().value.routes, [("POST", Route::Ack)]);
        let static_wins = router.0.at("/api/v1/consumer-groups/lagging").unwrap();
        assert_eq!(static_wins.value.routes, [("GET", Route::List(List::GroupsLagging))]);
    }
}
