//! What an operator sees of the ledger in the metrics.

use std::sync::Arc;

use serde_json::json;
use testkit::desk::Desk;
use testkit::{Daemon, SHARED};

/// A sample of the Prometheus page.
pub(crate) async fn sample(desk: &Desk, name: &str) -> f64 {
    let page = desk.lane.api.get("/metrics/prometheus").await.text;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {page}")).parse().unwrap()
}

#[tokio::test]
async fn an_unknown_effect_that_nobody_looks_after_is_an_alarm() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let desk = Desk::on(daemon, "alarm", json!({"indeterminate": {"maxAgeSeconds": 1}})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert_eq!(sample(&desk, "queen_contracts").await, 1.0);
    assert_eq!(sample(&desk, "queen_operations{state=\"reserved\"}").await, 1.0);

    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "a", "reason": "timeout"})).await;
    assert_eq!(sample(&desk, "queen_operations{state=\"effect_indeterminate\"}").await, 1.0);
    while sample(&desk, "queen_operations_overdue").await == 0.0 {}
    assert!(sample(&desk, "queen_operation_unknown_age_max_seconds").await >= 1.0);

    let found =
        json!({"outcome": "happened", "reconciler": "on-call", "resultId": "1", "source": "provider"});
    desk.taken(job.id(), "reconcile", &found).await;
    for gone in ["queen_operations_overdue", "queen_operation_unknown_age_max_seconds"] {
        assert_eq!(sample(&desk, gone).await, 0.0);
    }
}
