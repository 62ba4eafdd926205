//! The start-up of a worker needs the same permissions as the contract routes.

use super::fixture::{OWNER, owner_token, scoped_token};
use super::*;

const REGISTER: &str = "POST consumer-groups/billing/queues/orders/register";

fn effect(timeout_ms: u64, lookup: bool, scope: &str) -> Value {
    let contract = json!({"operationScope": scope, "indeterminate": {"owner": OWNER}});
    json!({"worker": {"effect": {"name": "charge", "timeoutMs": timeout_ms, "lookup": lookup, "update": true, "contract": contract}}})
}

#[test]
fn only_the_owner_changes_a_contract_or_runs_a_lookup() {
    let server = Server::with_secret(&[]);
    let worker = token(json!({"sub": "worker", "role": "read-write"}));
    let stranger = token(json!({"sub": "stranger", "role": "admin", "reconcile": true}));
    let reader = token(json!({"sub": "reader", "role": "read-only"}));
    assert_eq!(server.call(&reader, REGISTER, &effect(1000, false, "a")).0, 403);
    for caller in [&worker, &stranger] {
        let (status, error) = server.call(caller, REGISTER, &effect(1000, true, "a"));
        assert_eq!((status, &error["code"]), (409, &json!("contract_mismatch")));
        assert!(error["error"].as_str().unwrap().contains("--reconcile --owner"), "{error}");
    }
    assert_eq!(server.ok(&worker, REGISTER, &json!({}))["start"], Value::Null);

    // A longer timeout needs no change of the contract.
    for timeout_ms in [1000, 600_000] {
        let terms = server.ok(&worker, REGISTER, &effect(timeout_ms, false, "a"))["effect"].take();
        assert_eq!((&terms["version"], &terms["mayReconcile"]), (&json!(1), &json!(false)));
        assert_eq!(terms["attemptSeconds"], timeout_ms / 1000 + 121);
    }
    for (caller, reason) in [(&worker, "reconcile"), (&stranger, "owner")] {
        let (status, error) = server.call(caller, REGISTER, &effect(1000, false, "b"));
        assert_eq!((status, &error["reason"]), (403, &json!(reason)));
    }
    let terms = server.ok(&owner_token(), REGISTER, &effect(1000, true, "b"))["effect"].take();
    assert_eq!((&terms["version"], &terms["mayReconcile"]), (&json!(2), &json!(true)));

    let audited = || server.daemon.log_tail().lines().filter(|line| line.contains("contract.put")).count();
    eventually(|| audited() >= 4);
    assert_eq!(audited(), 4, "one creation, two denials and one change");
}

#[test]
fn a_scope_applies_to_the_decoded_name() {
    let server = Server::with_secret(&[]);
    let request = "POST consumer-groups/g/queues/~base64~YS9i/register";
    server.ok(&scoped_token("a/b"), request, &json!({"worker": {}}));
    for pattern in ["~base64~*", "b*"] {
        assert_eq!(server.call(&scoped_token(pattern), request, &json!({"worker": {}})).0, 403);
    }
}
