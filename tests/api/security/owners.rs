//! The current contract and the token determine who owns unknown outcomes.

use std::sync::Barrier;

use super::fixture::{Fixture, OWNER, owner_token, text};
use super::*;

#[test]
fn a_delegate_or_a_new_owner_terminates_under_its_own_name() {
    let server = Server::with_secret(&[]);
    for (name, owner, caller) in [("olga", OWNER, owner_token()), ("root", "root", token(admin_claims()))] {
        let operation = Fixture::new(&server, name).operation;
        let step = |step| format!("POST operations/{}/{step}", text(&operation["id"]));
        let proof =
            json!({"attemptId": "1", "fence": operation["fence"], "ownerToken": operation["ownerToken"]});
        server.ok(&caller, &step("attempt"), &proof);
        server.ok(&caller, &step("unknown"), &proof);
        server.ok(
            &owner_token(),
            &format!("PUT contracts/{name}/billing"),
            &json!({"indeterminate": {"owner": owner}}),
        );
        let terminated = server.ok(&caller, &step("terminate"), &json!({"by": name, "reason": "no lookup"}));
        assert_eq!(terminated["state"], "terminal_failure");
    }
}

#[test]
fn a_concurrent_request_without_the_permission_cannot_undo_a_contract() {
    let server = Server::with_secret(&[]);
    let (owner, other) = (owner_token(), token(json!({"sub": "deploy", "role": "admin"})));
    let requests = [
        "PUT contracts/Q/g",
        "DELETE contracts/Q/g",
        "DELETE consumer-groups/g/queues/Q",
        "DELETE resources/queues/Q",
    ];
    for (round, request) in requests.iter().cycle().take(32).enumerate() {
        let (request, path) = (request.replace('Q', &format!("q{round}")), format!("contracts/q{round}/g"));
        let body = if request.starts_with("PUT") { json!({}) } else { Value::Null };
        let started = Barrier::new(5);
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| {
                    started.wait();
                    for _ in 0..5 {
                        server.call(&other, &request, &body);
                    }
                });
            }
            started.wait();
            server.ok(&owner, &format!("PUT {path}"), &json!({"indeterminate": {"owner": OWNER}}));
        });
        let (_, contract) = server.call(&owner, &format!("GET {path}"), &Value::Null);
        assert!(contract.to_string().contains(OWNER), "{request}: {contract}");
    }
}
