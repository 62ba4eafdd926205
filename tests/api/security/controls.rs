//! Controls name their operator and the lease holder, and searches stay within the token's queues.

use super::fixture::{Fixture, OWNER, owner_token, scoped_token};
use super::*;

#[test]
fn controls_are_attributed_and_searches_are_scoped() {
    let server = Server::with_secret(&[]);
    let _queues = ["orders", "other"].map(|queue| Fixture::new(&server, queue));
    let (team, group) = (scoped_token("orders"), "consumer-groups/audit/queues/orders");
    assert_eq!(server.get(&team, &format!("{group}/partitions/eu"))["leaseHolder"]["subject"], "olga");
    assert_eq!(server.ok(&team, &format!("POST {group}/pause"), &json!({"until": "1h"}))["pausedBy"], OWNER);
    server.ok(&team, &format!("PUT {group}/limits"), &json!({"ratePerSecond": 2.5}));
    for text in ["group.pause", r#""until":"1h""#, r#""ratePerSecond":2.5"#] {
        server.daemon.expect_log(text);
    }
    assert_eq!(server.get(&scoped_token("other"), "group-controls")["groups"], json!([]));
    for (query, totals) in [("transactionId=order-4711", [2, 1]), ("pointer=&value=other", [1, 0])] {
        let total = |token: &String| server.get(token, &format!("messages?{query}"))["total"].take();
        assert_eq!([&owner_token(), &team].map(total), totals);
    }
}
