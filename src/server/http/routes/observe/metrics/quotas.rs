//! Metrics of the quotas of policies.

use comb_storage::meters::PolicyReport;

use super::page::{Page, by};

pub(super) fn write(page: &mut Page, policies: &[PolicyReport]) {
    if policies.is_empty() {
        return;
    }
    let each = |value: fn(u64, u64) -> u64| {
        policies.iter().flat_map(move |team| {
            team.quotas().map(move |(quota, used, limit)| {
                (
                    [("policy", team.policy.name.clone()), ("quota", quota.name().to_owned())],
                    value(used, limit) as f64,
                )
            })
        })
    };
    page.gauges("queen_quota_used", "What the queues of a policy use. Only the leader exports it, and with authentication only to a token without a scope.", each(|used, _| used));
    page.gauges("queen_quota_limit", "The quota of a policy. Only the leader exports it, and with authentication only to a token without a scope.", each(|_, limit| limit));
    let rejections = policies.iter().map(|team| (&team.policy.name, team.rejections as f64));
    page.counters("queen_quota_rejections", "Requests rejected by a quota. Only the leader exports it, and with authentication only to a token without a scope.", by("policy", rejections));
}
