//! What each route does for a token that is restricted to some queues. A route that is not listed rejects such tokens.
//!
//! The rules are in one table so that they can be audited together. Before adding a route, make sure that it reads
//! queue data only through `broker::staging::access` and passes the names in its body to `service::permissions`.

use serde::Serialize;

/// How a route stays within the caller's scope. OpenAPI shows it as `x-comb-scope`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ScopeRule {
    /// The request names its queues, and one outside the scope is a 403.
    Named,
    /// An id of another queue is treated as unknown.
    ById,
    /// Other queues are left out.
    Filtered,
    NoQueueData,
    Denied,
}

impl ScopeRule {
    pub(super) fn of(method: &str, path: &str) -> ScopeRule {
        let rule = RULES
            .iter()
            .find(|(_, routes)| routes.iter().any(|route| route.split_once(' ') == Some((method, path))));
        rule.map_or(ScopeRule::Denied, |(rule, _)| *rule)
    }
}

const RULES: &[(ScopeRule, &[&str])] = &[
    (
        ScopeRule::Named,
        &[
            "POST /api/v1/push",
            "POST /api/v1/import",
            "POST /api/v1/transaction",
            "POST /api/v1/timers",
            "GET /api/v1/timers/{queue}",
            "GET /api/v1/timers/{queue}/{*timerKey}",
            "DELETE /api/v1/timers/{queue}/{*timerKey}",
            "POST /api/v1/configure",
            "POST /api/v1/kv",
            "GET /api/v1/kv/{namespace}/{*key}",
            "PUT /api/v1/kv/{namespace}/{*key}",
            "DELETE /api/v1/kv/{namespace}/{*key}",
            "POST /api/v1/resources/kv/list",
            "GET /api/v1/console/queue",
            "POST /api/v1/fetch",
            "POST /api/v1/fetch/offsets",
            "POST /api/v1/partitions/changed",
            "POST /api/v1/ack-and-pop/queue/{queue}",
            "POST /api/v1/ack-and-pop/queue/{queue}/partition/{partition}",
            "GET /api/v1/pop/queue/{queue}",
            "GET /api/v1/pop/queue/{queue}/partition/{partition}",
            "GET /api/v1/resources/queues/{queue}",
            "DELETE /api/v1/resources/queues/{queue}",
            "GET /api/v1/resources/queues/{queue}/depth",
            "GET /api/v1/status/queues/{queue}",
            "DELETE /api/v1/consumer-groups/{group}/queues/{queue}",
            "POST /api/v1/consumer-groups/{group}/queues/{queue}/rename",
            "POST /api/v1/consumer-groups/{group}/queues/{queue}/seek",
            "POST /api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek",
            "GET /api/v1/contracts/{queue}/{group}",
            "PUT /api/v1/contracts/{queue}/{group}",
            "DELETE /api/v1/contracts/{queue}/{group}",
            "POST /api/v1/contracts/{queue}/{group}/release",
            "DELETE /api/v1/dlq",
            "POST /streams/v1/queries",
            "POST /streams/v1/cycle",
            "POST /api/v1/ephemeral/push",
            "GET /api/v1/ephemeral/pop",
            "POST /api/v1/ephemeral/ack",
            "POST /api/v1/ephemeral/configure",
            "POST /api/v1/ephemeral/reset",
            "DELETE /api/v1/ephemeral/queue/{queue}",
            "DELETE /api/v1/ephemeral/queue/{queue}/groups/{group}",
            "GET /api/v1/ephemeral/queues/{queue}/depth",
        ],
    ),
    (
        ScopeRule::ById,
        &[
            "POST /api/v1/ack",
            "POST /api/v1/ack/batch",
            "POST /api/v1/lease/{id}/extend",
            "GET /api/v1/messages/{partition}/{transaction}",
            "DELETE /api/v1/messages/{partition}/{transaction}",
            "POST /api/v1/messages/{partition}/{transaction}/retry",
            "POST /api/v1/dlq/{id}/replay",
            "POST /api/v1/traces",
            "GET /api/v1/traces/{partition}/{transaction}",
            "GET /api/v1/operations/{id}",
            "GET /api/v1/operations/{id}/statement",
            "POST /api/v1/operations/batch",
            "POST /api/v1/operations/{id}/reserve",
            "POST /api/v1/operations/{id}/claim",
            "POST /api/v1/operations/{id}/handoff",
            "POST /api/v1/operations/{id}/attempt",
            "POST /api/v1/operations/{id}/heartbeat",
            "POST /api/v1/operations/{id}/confirm",
            "POST /api/v1/operations/{id}/deny",
            "POST /api/v1/operations/{id}/unknown",
            "POST /api/v1/operations/{id}/reconcile",
            "POST /api/v1/operations/{id}/terminate",
            "POST /api/v1/operations/{id}/reopen",
            "POST /api/v1/operations/{id}/compensate",
            "POST /api/v1/operations/{id}/commit",
            "POST /api/v1/operations/{id}/postpone",
            "POST /api/v1/operations/{id}/lookup",
            "POST /api/v1/operations/{id}/found",
            "POST /streams/v1/state/get",
            "POST /streams/v1/state/partitions",
            "POST /streams/v1/claim",
            "GET /api/v1/streams/{name}",
            "DELETE /api/v1/streams/{name}",
        ],
    ),
    (
        ScopeRule::Filtered,
        &[
            "GET /api/v1/pop",
            "GET /api/v1/ephemeral/queues",
            "GET /api/v1/console/summary",
            "GET /api/v1/console/queues",
            "GET /api/v1/console/groups",
            "GET /api/v1/console/dead-letters",
            "GET /api/v1/console/activity",
            "GET /api/v1/resources/queues",
            "GET /api/v1/resources/partitions",
            "GET /api/v1/resources/overview",
            "GET /api/v1/resources/namespaces",
            "GET /api/v1/resources/tasks",
            "GET /api/v1/resources/timers",
            "GET /api/v1/resources/kv/namespaces",
            "GET /api/v1/status",
            "GET /api/v1/status/queues",
            "GET /api/v1/status/analytics",
            "GET /api/v1/analytics/queue-lag",
            "GET /api/v1/analytics/queue-ops",
            "GET /api/v1/analytics/queue-parked-replicas",
            "GET /api/v1/analytics/retention",
            "GET /api/v1/messages",
            "GET /api/v1/dlq",
            "GET /api/v1/traces/names",
            "GET /api/v1/traces/by-name/{name}",
            "GET /api/v1/contracts",
            "GET /api/v1/streams",
            "GET /api/v1/operations",
            "GET /metrics/prometheus",
            "GET /api/v1/consumer-groups",
            "GET /api/v1/consumer-groups/lagging",
            "GET /api/v1/consumer-groups/{group}",
            "DELETE /api/v1/consumer-groups/{group}",
            "POST /api/v1/consumer-groups/{group}/rename",
            "POST /api/v1/consumer-groups/{group}/subscription",
            "POST /api/v1/dlq/replay",
        ],
    ),
    (ScopeRule::NoQueueData, &["GET /status", "GET /api/v1/status/memory", "POST /api/v1/stats/refresh"]),
];
