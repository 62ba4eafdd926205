//! Only the contract's owner, with the reconcile permission, can decide an outcome or change who does.

use super::fixture::{Fixture, OWNER, owner_token, text};
use super::*;

#[test]
fn every_way_to_decide_needs_the_permission_and_the_owner() {
    let server = Server::with_secret(&[]);
    let orders = Fixture::new(&server, "orders");
    let id = text(&orders.operation["id"]);
    let worker = token(json!({"sub": "worker", "role": "read-write", "queues": ["orders"]}));
    let proof = json!({"attemptId": "1", "fence": orders.operation["fence"], "ownerToken": orders.operation["ownerToken"]});
    for step in ["attempt", "unknown"] {
        server.ok(&worker, &format!("POST operations/{id}/{step}"), &proof);
    }
    server.ok(&worker, "PUT contracts/orders/billing", &json!({"indeterminate": {"owner": OWNER}}));

    let (by, happened) = (
        json!({"by": OWNER, "reason": "test"}),
        json!({"outcome": "happened", "reconciler": OWNER, "resultId": "r"}),
    );
    let mut requests = [
        ("POST contracts/orders/billing/release", by.clone()),
        ("PUT contracts/orders/billing", json!({})),
        ("DELETE contracts/orders/billing", Value::Null),
        ("POST consumer-groups/billing/queues/orders/seek", json!({"toEnd": true, "skip": true})),
        ("POST consumer-groups/billing/queues/orders/partitions/eu/seek", json!({"offset": 1, "skip": true})),
        ("DELETE consumer-groups/billing?force=true", Value::Null),
        ("DELETE consumer-groups/billing/queues/orders?force=true&deleteMetadata=false", Value::Null),
        ("DELETE resources/queues/orders?force=true", Value::Null),
    ]
    .map(|(request, body)| (request.to_owned(), body))
    .to_vec();
    for (step, mut body) in [("reconcile", happened.clone()), ("terminate", by.clone()), ("reopen", by)] {
        requests.push((format!("POST operations/{id}/{step}"), body.clone()));
        (body["operationId"], body["step"]) = (json!(id), json!(step));
        requests
            .push(("POST ack-and-pop/queue/orders?consumerGroup=audit".to_owned(), json!({"steps": [body]})));
        requests.push(("POST operations/batch".to_owned(), json!({"steps": [body]})));
        requests
            .push(("POST transaction".to_owned(), json!({"operations": [orders.ack()], "steps": [body]})));
    }
    requests.push((format!("POST operations/{id}/compensate"), json!({"resultId": "refund", "by": OWNER})));
    let compensate = json!({"operationId": id, "step": "compensate", "resultId": "refund", "by": OWNER});
    requests.push(("POST operations/batch".to_owned(), json!({"steps": [compensate]})));
    let before = orders.snapshot(&server);
    for (caller, reason) in
        [(token(json!({"sub": OWNER, "role": "admin"})), "reconcile"), (token(admin_claims()), "owner")]
    {
        for (request, body) in &requests {
            let (status, response) = server.call(&caller, request, body);
            assert!(status == 403 && response["reason"] == reason, "{request}: {status} {response}");
        }
    }
    assert_eq!(orders.snapshot(&server), before);

    // A new owner takes over the open operations.
    server.ok(&owner_token(), "PUT contracts/orders/billing", &json!({"indeterminate": {"owner": "root"}}));
    let reconcile = format!("POST operations/{id}/reconcile");
    assert_eq!(server.call(&owner_token(), &reconcile, &happened).0, 403);
    assert_eq!(server.ok(&token(admin_claims()), &reconcile, &happened)["state"], "effect_confirmed");

    server.daemon.kill();
    server.daemon.restart();
    let record = server.get(&worker, &format!("operations/{id}"));
    for (event, subject) in [("attempted", "worker"), ("reconciled_happened", "root")] {
        let mut history = record["history"].as_array().unwrap().iter();
        assert!(history.any(|entry| entry["event"] == event && entry["subject"] == subject), "{record}");
    }
}
