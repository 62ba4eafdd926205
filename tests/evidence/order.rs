//! Which partitions an unknown outcome blocks.

use std::sync::Arc;

use serde_json::json;
use testkit::desk::{Desk, Job};
use testkit::lane::Lane;
use testkit::{Daemon, SHARED};

/// Pushes a charge and a refund, and leaves the outcome of the charge unknown.
async fn unknown_charge(desk: &Desk) -> Job {
    for kind in ["charge", "refund"] {
        desk.push(&format!("{kind}-{}", desk.lane.partition), json!(kind)).await;
    }
    let charge = desk.reserve().await;
    desk.take(&charge, "attempt", json!({"attemptId": "1"})).await;
    desk.take(&charge, "unknown", json!({"attemptId": "1"})).await;
    charge
}

#[tokio::test]
async fn block_named_keeps_the_order_only_where_the_producer_has_named_a_partition() {
    let daemon = Arc::new(Daemon::start(SHARED));
    let terms = json!({"indeterminate": {"order": "block_named"}});
    let desk = Desk::on(Arc::clone(&daemon), "refunds", terms).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(desk.contract().await["contract"]["indeterminate"]["order"], "block_named");

    let named = desk.partition("customer-7");
    let blocking = unknown_charge(&named).await;
    let Lane { api, queue, group, .. } = &desk.lane;
    let release = json!({"releaseLease": blocking.message.lease_id, "pop": false});
    api.post(&format!("/api/v1/ack-and-pop/queue/{queue}?consumerGroup={group}"), &release).await;
    for name in ["Default", "Default-3"] {
        let unnamed = desk.partition(name);
        let charge = unknown_charge(&unnamed).await;
        assert_eq!(unnamed.reserve().await.message.transaction_id, format!("refund-{name}"));
        assert_eq!(desk.operation(charge.id()).await["inLane"], true);
    }
    assert!(named.is_drained().await);
    assert_ne!(desk.operation(blocking.id()).await["inLane"], true);

    desk.taken(blocking.id(), "found", &json!({"resultId": "ch_1", "reconciler": "on-call"})).await;
    assert_eq!(named.reserve().await.id(), blocking.id());
    // An unknown outcome is routine, and the problems and metrics show one that lasts.
    assert!(!daemon.log_tail().contains("effect_indeterminate"), "{}", daemon.log_tail());
}
