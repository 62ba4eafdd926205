//! A scoped token uses only the key-value namespaces that its patterns match.

use super::*;

#[test]
fn a_scope_limits_namespaces_and_never_includes_the_locks() {
    let server = Server::with_secret(&[]);
    let scoped = token(json!({"sub": "worker", "role": "read-write", "queues": ["q*"]}));
    let body = json!({"value": 1, "forever": true});
    for (namespace, status) in [("other", 403), ("qa", 200), ("queen-locks", 403), ("quotes", 200)] {
        let request = format!("PUT /api/v1/kv/{namespace}/key");
        server.ok(&token(admin_claims()), &request, &body);
        assert_eq!(server.call(&scoped, &request, &body).0, status, "{namespace}");
    }
    for (after, wanted) in [("", json!(["qa", "qa"])), ("qa", json!(["quotes", null]))] {
        let page = server.get(&scoped, &format!("/api/v1/resources/kv/namespaces?limit=1&after={after}"));
        assert_eq!(json!([page["namespaces"][0]["namespace"], page["nextAfter"]]), wanted);
    }
}
