//! Every route of `/openapi.json` with every role and scope. The examples there address the queue `orders`.

use super::fixture::{Fixture, OWNER, text};
use super::*;

/// Role claims and the levels that they reach.
const ROLES: [(&str, &[&str]); 5] = [
    ("unknown", &[]),
    ("write-only", &["any-role", "write-only"]),
    ("read-only", &["any-role", "read-only"]),
    ("read-write", &["any-role", "write-only", "read-only", "read-write"]),
    ("admin", &["any-role", "write-only", "read-only", "read-write", "admin"]),
];

/// Listed here so that no route becomes public unnoticed.
const PUBLIC: [&str; 5] = ["/health", "/metrics", "/auth/", "/openapi.json", "/api/v1/shards/peer"];

struct Case {
    request: String,
    body: Value,
    level: String,
    rule: String,
}

/// Each route with the query of its example, and without a query.
fn cases(server: &Server, orders: &Fixture) -> Vec<Case> {
    let mut cases = Vec::new();
    for (pattern, methods) in server.get("", "/openapi.json")["paths"].as_object().unwrap() {
        let path = pattern
            .replace("{queue}", "orders")
            .replace("{namespace}/{key}", "orders/order-4711")
            .replace("{group}", "billing")
            .replace("{partition}/{transaction}", &format!("{}/order-4711", orders.partition))
            .replace("{partition}", "eu")
            .replace("{name}", "shared")
            .replace("lease/{id}", &format!("lease/{}", orders.lease))
            .replace("dlq/{id}", &format!("dlq/{}", orders.letter))
            .replace("{id}", &text(&orders.operation["id"]));
        for (method, route) in methods.as_object().unwrap() {
            assert_eq!(
                route["x-comb-level"] == "public",
                PUBLIC.iter().any(|prefix| path.starts_with(prefix)),
                "{path}"
            );
            let mut url = reqwest::Url::parse(&server.daemon.url()).unwrap();
            let mut query = url.query_pairs_mut();
            for parameter in route["parameters"].as_array().into_iter().flatten() {
                if parameter["in"] == "query"
                    && parameter["name"] != "wait"
                    && !parameter["example"].is_null()
                {
                    query.append_pair(
                        &text(&parameter["name"]),
                        parameter["example"].to_string().trim_matches('"'),
                    );
                }
            }
            let query = query.finish().query().unwrap_or_default().to_owned();
            cases.extend([query.as_str()].into_iter().chain((!query.is_empty()).then_some("")).map(
                |query| Case {
                    request: format!("{} {path}?{query}", method.to_uppercase()),
                    body: route["requestBody"]["content"]["application/json"]["example"].clone(),
                    level: text(&route["x-comb-level"]),
                    rule: text(&route["x-comb-scope"]),
                },
            ));
        }
    }
    cases
}

#[test]
fn every_route_checks_role_and_scope() {
    let server = Server::with_secret(&[]);
    let orders = Fixture::new(&server, "orders");
    let (cases, before) = (cases(&server, &orders), orders.snapshot(&server));
    assert!(cases.len() > 70);
    for Case { request, body, level, .. } in &cases {
        let (status, response) = server.call("", request, body);
        assert_eq!(status == 401, level != "public" || request.contains("/auth/me"), "{request}");
        assert!(
            request.contains("openapi") || !response.to_string().contains("orders"),
            "{request}: {response}"
        );
    }
    for scope in ["other.*", "ord*", "*"] {
        let is_outside = scope == "other.*";
        for (role, levels) in ROLES {
            let token = token(json!({"sub": OWNER, "role": role, "queues": [scope], "reconcile": true}));
            for Case { request, body, level, rule } in cases.iter().filter(|case| case.level != "public") {
                let (status, response) = server.call(&token, request, body);
                let context = format!("{role} in {scope}: {request}: {status} {response}");
                let denial = (status == 403).then(|| text(&response["reason"]));
                let names_queue = request.contains("/orders")
                    || request.contains("queue=orders")
                    || body["source_queue"].is_string()
                    || (request.starts_with("POST") && request.contains("/kv"))
                    || body.to_string().contains("\"queue\":");
                if !levels.contains(&level.as_str()) {
                    assert_eq!(denial.as_deref(), Some("role"), "{context}");
                } else if (rule == "denied" && scope != "*") || (is_outside && names_queue) {
                    assert_eq!(denial.as_deref(), Some("scope"), "{context}");
                } else if is_outside {
                    assert!(denial.is_none() && !response.to_string().contains("orders"), "{context}");
                } else {
                    // Some examples name a second queue or replace the contract's owner.
                    let is_about_other = denial.as_deref() == Some("owner")
                        || (names_queue
                            && scope != "*"
                            && !response["detail"].to_string().contains("orders"));
                    assert!(
                        status != 401 && status < 500 && (denial.is_none() || is_about_other),
                        "{context}"
                    );
                }
            }
        }
        assert!(!is_outside || orders.snapshot(&server) == before, "{before}\n{}", orders.snapshot(&server));
    }
}
