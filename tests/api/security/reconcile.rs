//! Only the contract's owner, with the reconcile permission, can decide an outcome or change who does.
//! The ledger records who did.

use super::fixture::{Fixture, OWNER, owner_token, scoped_token, text};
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
    requests.push((format!("POST operations/{id}/lookup"), json!({"lookupId": "worker"})));
    requests
        .push((format!("POST operations/{id}/found"), json!({"resultId": "charge", "reconciler": OWNER})));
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

/// The events that have a subject.
fn subjects(server: &Server, id: &str) -> Vec<String> {
    let operation = server.get(&owner_token(), &format!("operations/{id}"));
    let events = operation["history"].as_array().unwrap().iter();
    events
        .filter_map(|event| Some(format!("{} {}", event["subject"].as_str()?, text(&event["event"]))))
        .collect()
}

#[test]
fn the_history_names_the_subject_of_steps_acks_transactions_and_deletions() {
    let server = Server::with_secret(&[]);
    let orders = Fixture::new(&server, "orders");
    let id = text(&orders.operation["id"]);
    let (fence, owner) = (&orders.operation["fence"], &orders.operation["ownerToken"]);
    let worker = token(json!({"sub": "worker", "role": "read-write"}));
    for step in ["attempt", "heartbeat"] {
        server.ok(
            &worker,
            &format!("POST operations/{id}/{step}"),
            &json!({"attemptId": "1", "fence": fence, "ownerToken": owner}),
        );
    }
    assert_eq!(subjects(&server, &id), ["worker attempted"]);
    let steps = ["terminate", "reopen"]
        .map(|step| json!({"operationId": id, "step": step, "by": OWNER, "reason": "test"}));
    server.ok(&owner_token(), "POST transaction", &json!({"operations": [orders.ack()], "steps": steps}));
    let evidence = json!({"operationId": id, "resultId": "r", "fence": fence, "ownerToken": owner});
    let ack = json!({"consumerGroup": "billing", "partitionId": orders.partition, "transactionId": "order-4711", "evidence": evidence});
    server.ok(&worker, "POST ack", &ack);
    server.ok(&owner_token(), "DELETE resources/queues/orders?force=true", &Value::Null);
    assert_eq!(
        subjects(&server, &id),
        ["worker attempted", "olga terminated", "olga reopened", "worker confirmed", "olga settled"]
    );
}

#[test]
fn lookups_audits_and_compensations_respect_scope_and_permission() {
    let server = Server::with_secret(&[]);
    let (scoped, worker) = (scoped_token("mine"), token(json!({"sub": OWNER, "role": "read-write"})));
    for (queue, status) in [("mine", 200), ("theirs", 404)] {
        let id = text(&Fixture::new(&server, queue).operation["id"]);
        let changed = json!({"indeterminate": {"owner": OWNER}, "schemaVersion": "/v"});
        assert_eq!(server.call(&worker, &format!("PUT contracts/{queue}/billing"), &changed).0, 403);
        server.ok(&owner_token(), &format!("DELETE resources/queues/{queue}?force=true"), &Value::Null);
        let (request, refund) =
            (format!("POST operations/{id}/compensate"), json!({"resultId": "r", "by": "x"}));
        for denied in [&worker, &token(admin_claims())] {
            assert_eq!(server.call(denied, &request, &refund).0, 403);
        }
        assert_eq!(server.call(&scoped, &request, &refund).0, status);
        assert_eq!(subjects(&server, &id).contains(&format!("{OWNER} compensated")), status == 200);
    }
    for query in ["key=order-4711", "transactionId=order-4711", "settled=true", "settled=true&archived=false"]
    {
        let shown = |token| server.get(token, &format!("operations?{query}")).to_string();
        assert!(shown(&scoped).contains("mine") && !shown(&scoped).contains("theirs"), "{query}");
        assert!(shown(&worker).contains("theirs"), "{query}");
    }
}
