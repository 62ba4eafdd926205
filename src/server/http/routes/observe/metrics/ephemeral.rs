//! Metrics of ephemeral queues.

use super::page::{Page, by};
use crate::http::App;

pub(super) fn write(page: &mut Page, app: &App) {
    let Ok(ephemeral) = app.ephemeral.get(app) else { return };
    let store = ephemeral.lock();
    let counters = store.counters();
    let samples =
        |label, counts: [(&'static str, u64); 3]| by(label, counts.map(|(name, count)| (name, count as f64)));
    page.gauge("queen_ephemeral_queues", "Ephemeral queues.", store.count() as f64);
    page.gauge("queen_ephemeral_bytes", "Estimated memory of ephemeral queues.", store.memory() as f64);
    page.gauge(
        "queen_ephemeral_max_bytes",
        "Memory limit of ephemeral queues. Pushes are rejected at seven eighths of it.",
        app.ephemeral.limits.memory_bytes as f64,
    );
    page.counters(
        "queen_ephemeral_messages",
        "Ephemeral messages pushed, delivered and completed.",
        samples("verb", [("push", counters.pushed), ("pop", counters.popped), ("ack", counters.acked)]),
    );
    page.counter(
        "queen_ephemeral_expired_subscriptions",
        "Ephemeral subscriptions removed after subscriptionIdleSeconds.",
        counters.expired_subscriptions,
    );
    page.counters(
        "queen_ephemeral_dropped",
        "Ephemeral messages dropped before they were completed. The cause ttl includes the messages of idle queues.",
        samples(
            "cause",
            [
                ("bounds", counters.dropped_bounds),
                ("ttl", counters.dropped_ttl),
                ("retry", counters.dropped_retry),
            ],
        ),
    );
}
