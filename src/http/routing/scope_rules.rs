//! What each route does for a token that is restricted to some queues. A route that is not listed rejects such tokens.
//!
//! The rules are in one table so that they can be audited together. Before adding a route, make sure that it reads
//! queue data only through `broker::state::access` and passes the names in its body to `service::permissions`.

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
    (ScopeRule::Named, &["GET /api/v1/pop/queue/{queue}"]),
    (ScopeRule::ById, &[]),
    (ScopeRule::Filtered, &[]),
    (ScopeRule::NoQueueData, &["GET /status", "POST /api/v1/stats/refresh"]),
];
