//! The rules that every route must declare (ADR 65).

use comb_storage::enum_table;
use serde::Serialize;

enum_table! {
    /// Who may call a route where authentication is on. Levels are sets of roles, not a ladder.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Level {
        Public => "public",
        AnyRole => "any-role",
        ReadOnly => "read-only",
        WriteOnly => "write-only",
        ReadWrite => "read-write",
        Admin => "admin",
    }

    #[cfg(test)]
    pub(crate) fn name(self) -> &'static str;
}

/// What a route does for a token that is restricted to some queues. OpenAPI shows it as `x-comb-scope`.
///
/// The router checks a `queue` in the path or the query. The handler must pass names from the body to
/// `Service::check_queue`, and its tasks must skip the queues that `Staging::sees` rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scope {
    /// The request names its queues, and one outside the scope is a 403.
    Named,
    /// An id of another queue is treated as unknown.
    ById,
    /// Other queues are left out.
    Filtered,
    NoQueueData,
    /// Such a token is rejected. A public route checks no token.
    Denied,
}

/// What a route writes to the audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audit {
    /// One line with this action.
    As(&'static str),
    /// Reads and message traffic. If the body can carry operators' decisions, call `Request::audit_decisions`.
    Exempt,
}

/// How a route shares memory and threads with other requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// It counts against `limits.inflight_bytes`, as all others do.
    Normal,
    /// Its response grows with the stored data, so it also waits for a blocking thread; see `lists`.
    Listing,
    /// It finishes work or frees memory, so its small requests may use the reserve of `limits.inflight_bytes`.
    Drain,
    /// Like `Drain`, and it claims messages: HEAD and OPTIONS are rejected, and it ends when its client leaves.
    Claim,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::routes::ROUTER;
    use crate::http::routing::Route;
    use crate::http::routing::audit::WORKER_STEPS;

    fn describe(route: &Route) -> String {
        let Route { method, path, level, scope, audit, limit, when_closed, strictness, placement, .. } =
            route;
        format!(
            "{method} {path} {level:?} {scope:?} {audit:?} {limit:?} {when_closed:?} {strictness:?} {placement:?}"
        )
    }

    /// Tokens and audit filters depend on these rules. A new route needs no entry.
    #[test]
    fn recorded_routes_keep_their_rules() {
        let declared: Vec<_> = ROUTER.routes().iter().map(describe).collect();
        for recorded in include_str!("../../../../tests/fixtures/route_rules.txt").lines() {
            assert!(declared.iter().any(|route| route == recorded), "changed or removed: {recorded}");
        }
    }

    #[test]
    fn a_step_is_audited_alike_on_its_route_and_in_a_batch() {
        let exempt =
            ROUTER.routes().iter().filter(|route| route.method == "POST" && route.audit == Audit::Exempt);
        let steps: Vec<_> =
            exempt.filter_map(|route| route.path.strip_prefix("/api/v1/operations/{id}/")).collect();
        assert!(
            steps.len() == WORKER_STEPS.len() && WORKER_STEPS.iter().all(|step| steps.contains(step)),
            "{steps:?}"
        );
    }
}
