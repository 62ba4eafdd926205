//! The quotas that are nearly or fully used, as far as they concern the caller.

use comb_storage::problems::{Code, Problem};

use crate::http::App;

pub(super) fn list(app: &App) -> Vec<Problem> {
    let (scope, mut list) = (app.scope(), Vec::new());
    for team in app.meters().policies.policies.get().iter() {
        let (policy, patterns) = (&team.policy.name, &team.policy.patterns);
        if scope.is_some_and(|scope| !patterns.iter().any(|pattern| scope.overlaps(pattern))) {
            continue;
        }
        for (quota, used, limit) in team.quotas() {
            let is_near = used > 0 && used >= limit - limit / 10;
            let (code, state) = match (team.is_rejecting[quota], is_near) {
                (true, true) => (Code::QuotaReached, ", and rejects requests"),
                (true, false) => (Code::QuotaLow, ", and rejected a request in the last minute"),
                (false, true) => (Code::QuotaLow, ""),
                (false, false) => continue,
            };
            let name = quota.name();
            // The usage of a shared policy includes that of other teams.
            let cause = match scope.is_none_or(|scope| scope.covers(patterns)) {
                true => format!("policy {policy:?} has {used} of {limit} {name} in use{state}"),
                false if is_near => {
                    format!("the shared policy {policy:?} is at or near its quota of {limit} {name}{state}")
                }
                false => format!("the shared policy {policy:?} has a quota of {limit} {name}{state}"),
            };
            let who = if scope.is_some() { "have an administrator " } else { "" };
            let remedy = format!(
                "{}, or {who}run `combctl policies set {policy} quotas.{name}=LIMIT`",
                quota.remedy()
            );
            list.push(code.because(cause).subject(&format!("{policy} {name}")).remedy(remedy));
        }
    }
    list
}
