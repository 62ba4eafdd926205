//! The problems and policies that a token with a queue scope sees: all that affect its queues, and nothing of other teams.

use super::*;

fn scoped(pattern: &str) -> String {
    token(json!({"sub": "team", "role": "admin", "queues": [pattern]}))
}

fn push(server: &Server, token: &str, queue: &str) -> u16 {
    server.call(token, "POST push", &json!({"items": [{"queue": queue, "payload": 1}]})).0
}

/// The problems with these codes, as both routes list them.
fn problems(server: &Server, token: &str, prefix: &str) -> Vec<Value> {
    let lists = ["problems", "status/problems"].map(|path| server.get(token, path));
    let rows = lists.iter().flat_map(|list| list["problems"].as_array().unwrap());
    rows.filter(|row| row["code"].as_str().unwrap().starts_with(prefix)).cloned().collect()
}

#[test]
fn a_team_sees_the_quotas_that_can_reject_it_and_no_others() {
    let (server, admin) = (Server::with_secret(&[]), token(admin_claims()));
    let [billing, payroll, mail] = ["billing.*", "payroll.*", "mail.*"].map(scoped);
    let shared =
        json!({"queues": ["billing.*", "payroll.*"], "quotas": {"queues": 2}, "options": {"retryLimit": 7}});
    server.ok(&admin, "PUT policies/finance", &shared);
    server.ok(&admin, "PUT policies/salaries", &json!({"queues": ["payroll.*"], "quotas": {"queues": 1}}));
    assert_eq!([push(&server, &payroll, "payroll.a"), push(&server, &billing, "billing.a")], [201; 2]);
    assert_eq!([push(&server, &payroll, "payroll.b"), push(&server, &billing, "billing.b")], [429; 2]);
    eventually(|| {
        problems(&server, &admin, "quota_").len() == 4
            && !problems(&server, &billing, "quota_reached").is_empty()
    });

    assert_eq!(json!(problems(&server, &mail, "quota_")), json!([]));
    assert_eq!(server.get(&mail, "policies")["policies"], json!([]));
    assert_eq!(server.call(&billing, "GET policies/salaries", &Value::Null).0, 404);

    let expected = json!({"name": "finance", "queues": ["billing.*"], "priority": 0, "options": {"retryLimit": 7},
        "quotas": {"queues": 2}, "shared": true, "usage": {}, "measuring": false});
    assert_eq!(server.get(&billing, "policies")["policies"], json!([expected]));
    assert_eq!(server.get(&billing, "policies/finance"), expected);
    for problem in problems(&server, &billing, "quota_") {
        let cause =
            r#"the shared policy "finance" is at or near its quota of 2 queues, and rejects requests"#;
        assert_eq!(problem["cause"], cause);
    }

    assert_eq!(server.get(&payroll, "policies/salaries")["usage"]["queues"], 1);
    assert!(json!(problems(&server, &payroll, "quota_")).to_string().contains("has 1 of 1 queues in use"));
}

#[test]
fn late_timers_are_a_problem_of_their_queue() {
    let (server, admin) = (Server::with_secret(&["--metrics-late-seconds=1"]), token(admin_claims()));
    let [billing, mail] = ["billing.*", "mail.*"].map(scoped);
    server.ok(&admin, "POST configure", &json!({"queue": "billing.a", "maxBacklog": {"messages": 1}}));
    assert_eq!(push(&server, &billing, "billing.a"), 201);
    let timer = json!({"op": "schedule", "queue": "billing.a", "timerKey": "k", "delayMs": 1, "txn": "k", "payload": "Mw=="});
    server.ok(&billing, "POST timers", &json!({"operations": [timer]}));
    eventually(|| !problems(&server, &billing, "timers_late").is_empty());
    assert_eq!(problems(&server, &billing, "timers_late")[0]["queue"], "billing.a");
    assert_eq!(json!(problems(&server, &mail, "timers_late")), json!([]));
}
