//! Timers and the riders of a transaction stay within a token's scope.

use super::fixture::{owner_token, scoped_token};
use super::*;

#[test]
fn riders_and_timer_lists_respect_the_scope_and_positions_are_audited() {
    let (server, token) = (Server::with_secret(&[]), scoped_token("mine"));
    for (queue, status) in [("theirs", 403), ("mine", 200)] {
        let timer = json!({"op": "schedule", "queue": queue, "timerKey": "k", "txn": "t", "delayMs": 1e8, "payload": "MQ=="});
        server.ok(&owner_token(), "POST configure", &json!({"queue": queue}));
        server.ok(&owner_token(), "POST timers", &json!([timer]));
        for body in [
            json!({"timers": [{"op": "cancel", "queue": queue, "timerKey": "k"}]}),
            json!({"timers": [timer]}),
            json!({"kv": [{"op": "get", "ns": queue, "key": "k"}]}),
            json!({"positions": [{"queue": queue, "consumerGroup": "g", "offset": 0}]}),
        ] {
            assert_eq!(server.call(&token, "POST transaction", &body).0, status, "{body}");
        }
    }
    assert_eq!(server.get(&token, "resources/timers")["queues"], json!([{"queue": "mine", "timers": 1}]));
    assert_eq!(server.get(&owner_token(), "timers/theirs/k")["producerSub"], "olga");
    server.daemon.expect_log("group.seek");
}
