//! What each route writes to the audit log. A route that can change state is audited unless it is exempted here.

use crate::http::routing::Level;

/// Message traffic. A route whose body can carry operators' decisions calls `Request::audit_decisions`.
const EXEMPT: &[&str] = &[
    "POST push",
    "POST import",
    "POST ephemeral/push",
    "POST ephemeral/ack",
    "POST ack",
    "POST ack/batch",
    "POST ack-and-pop/queue/{queue}",
    "POST ack-and-pop/queue/{queue}/partition/{partition}",
    "POST lease/{id}/extend",
    "POST transaction",
    "POST locks",
    "POST /streams/v1/cycle",
    "POST /streams/v1/claim",
    "POST timers",
    "DELETE timers/{queue}/{*timerKey}",
    "POST kv",
    "PUT kv/{namespace}/{*key}",
    "DELETE kv/{namespace}/{*key}",
    "POST traces",
    "POST stats/refresh",
    "POST operations/batch",
];

/// The steps of workers, which the ledger records. Any other step is a decision.
pub(super) const WORKER_STEPS: &[&str] = &[
    "reserve",
    "claim",
    "handoff",
    "attempt",
    "heartbeat",
    "confirm",
    "deny",
    "unknown",
    "postpone",
    "commit",
    "lookup",
];

const ACTIONS: &[(&str, &str)] = &[
    ("POST configure", "queue.configure"),
    ("DELETE resources/queues/{queue}", "queue.delete"),
    ("POST ephemeral/configure", "ephemeral.configure"),
    ("POST ephemeral/reset", "ephemeral.reset"),
    ("DELETE ephemeral/queue/{queue}", "ephemeral.delete"),
    ("DELETE ephemeral/queue/{queue}/groups/{group}", "ephemeral.unsubscribe"),
    ("DELETE consumer-groups/{group}", "group.delete"),
    ("DELETE consumer-groups/{group}/queues/{queue}", "group.delete"),
    ("POST consumer-groups/{group}/rename", "group.rename"),
    ("POST consumer-groups/{group}/queues/{queue}/rename", "group.rename"),
    ("POST consumer-groups/{group}/subscription", "group.subscribe"),
    ("POST consumer-groups/{group}/queues/{queue}/seek", "group.seek"),
    ("POST consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek", "group.seek"),
    ("DELETE subscriptions", "group.unsubscribe"),
    ("DELETE dlq", "dlq.purge"),
    ("DELETE messages/{partition}/{transaction}", "dlq.delete"),
    ("POST dlq/replay", "dlq.replay"),
    ("POST dlq/{id}/replay", "dlq.replay"),
    ("POST messages/{partition}/{transaction}/retry", "dlq.replay"),
    ("PUT contracts/{queue}/{group}", "contract.put"),
    ("DELETE contracts/{queue}/{group}", "contract.delete"),
    ("POST contracts/{queue}/{group}/release", "contract.release"),
    ("POST /streams/v1/queries", "stream.register"),
    ("DELETE streams/{name}", "stream.delete"),
    ("POST raft/members", "cluster.add"),
    ("DELETE raft/members/{member}", "cluster.remove"),
    ("POST raft/transfer", "cluster.transfer"),
];

/// The action in a route's audit lines, or `None` if it has none. An unlisted route is named by its method and path.
pub(crate) fn action(method: &str, path: &str, level: Level) -> Option<String> {
    let route = format!("{method} {}", path.trim_start_matches("/api/v1/"));
    if method == "GET" || matches!(level, Level::Public | Level::ReadOnly) || EXEMPT.contains(&route.as_str())
    {
        return None;
    }
    if let Some(step) = route.strip_prefix("POST operations/{id}/") {
        return (!WORKER_STEPS.contains(&step)).then(|| format!("operation.{step}"));
    }
    let named = ACTIONS.iter().find(|(known, _)| *known == route);
    Some(named.map_or_else(|| format!("{method} {path}"), |(_, action)| (*action).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::ROUTER;

    #[test]
    fn a_new_route_is_audited_by_default() {
        assert_eq!(action("PUT", "/api/v1/new", Level::WriteOnly).as_deref(), Some("PUT /api/v1/new"));
    }

    #[test]
    fn every_rule_names_a_route() {
        let routes: Vec<_> =
            ROUTER.routes().iter().map(|route| format!("{} {}", route.method, route.path)).collect();
        for rule in ACTIONS.iter().map(|(route, _)| route).chain(EXEMPT) {
            assert!(routes.iter().any(|route| route.replace(" /api/v1/", " ") == *rule), "{rule}");
        }
    }
}
