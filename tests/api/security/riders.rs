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
        let (declare, yearly) = (format!("PUT schedules/{queue}/s"), json!({"cron": "@yearly"}));
        server.ok(&owner_token(), &declare, &yearly);
        assert_eq!(server.call(&token, &declare, &yearly).0, status);
        assert_eq!(server.call(&token, &format!("POST schedules/{queue}/s/run"), &json!({})).0, status);
    }
    assert_eq!(server.get(&token, "resources/timers")["queues"], json!([{"queue": "mine", "timers": 1}]));
    assert_eq!(server.get(&owner_token(), "timers/theirs/k")["producerSub"], "olga");
    assert_eq!(server.get(&token, "schedules")["schedules"].as_array().map(Vec::len), Some(1));
    server.daemon.expect_log(r#""cron":"@yearly""#);
    server.daemon.expect_log("group.seek");
}
