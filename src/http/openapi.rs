//! `GET /openapi.json`: the table of routes as an OpenAPI document, with an example of what each route takes.
//!
//! An example is a request that works and names every field that the route knows. The tests make hostile requests out of
//! them, so a route that is added with its example is covered. Destructive routes accept only the names in their
//! example (`strict`).

use serde_json::{Map, Value, json};

use super::query::Query;
use super::router::Row;

/// What a route takes: method and path as in the table, query, body.
struct Example(&'static str, &'static str, &'static str, &'static str);

const POP: &str = "batch=10&partitions=2&wait=true&timeout=100&consumerGroup=billing&leaseSeconds=30&autoAck=false\
                   &commitOnDelivery=false&subscriptionMode=all&subscriptionFrom=now&frames=false&autopilot=true\
                   &conflation=false&reserve=false";

const DISCOVER: &str = "namespace=shop&task=billing&batch=10&partitions=2&wait=true&timeout=100&consumerGroup=billing\
                        &leaseSeconds=30&autoAck=false&commitOnDelivery=false&subscriptionMode=all&subscriptionFrom=now\
                        &frames=false&autopilot=true&conflation=false&reserve=false";

const ACK: &str = r#"{"consumerGroup":"billing","acknowledgments":[{"transactionId":"order-4711","partitionId":"17",
    "leaseId":"0193aaaa-0000-7000-8000-000000000001","retryAfterMs":null,"status":"failed","error":"no such customer"}]}"#;

const MOVE: &str = r#"{"queue":"orders","partition":"eu","scope":"group"}"#;

const SEEK: &str = r#"{"timestamp":"2026-11-30T12:00:00Z","toEnd":false}"#;

const WINDOW: &str =
    "from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&queue=orders&namespace=shop&task=billing";

const PROCESS: &str = "from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&hostname=comb&workerId=0";

const PAGE: &str = "queue=orders&namespace=shop&task=billing&limit=100&offset=0";

const CONTRACT: &str = r#"{"operationScope":"shop/billing","operationKey":"/order/id","fingerprint":{"version":1,
    "fields":["/order/id","/total"]},"requiredEffect":"the card is charged once","evidence":{"source":"payments",
    "requireResultId":true},"attempt":"required","attemptMaxSeconds":30,"commitBoundary":"effect_confirmed",
    "lease":{"maxExtensions":10,"maxTotalSeconds":900,"requireProgress":true},
    "negativeAck":{"retryableReasons":["timeout"]},"terminal":{"afterAttempts":4,"route":"dlq"},
    "indeterminate":{"owner":"billing-ops","lookup":"the payment by its idempotency key","order":"block",
    "maxAgeSeconds":3600},"providerDedupSeconds":86400,"retentionHorizonSeconds":1209600,
    "retentionOverridesEvidence":false,"privacy":{"forbid":["/card","email"],"maxValueBytes":128}}"#;

const EXAMPLES: &[Example] = &[
    Example(
        "POST",
        "/api/v1/push",
        "",
        r#"{"items":[{"queue":"orders","partition":"eu","payload":{"total":19.99},"transactionId":"order-4711",
            "traceId":"0193aaaa-0000-4000-8000-000000000001"}]}"#,
    ),
    Example(
        "POST",
        "/api/v1/import",
        "",
        r#"{"queue":"orders","partition":"eu","payload":{"total":19.99},"transactionId":"order-4711",
            "messageId":"0193aaaa-0000-7000-8000-000000000002"}"#,
    ),
    Example("GET", "/api/v1/pop", DISCOVER, ""),
    Example("GET", "/api/v1/pop/queue/{queue}", POP, ""),
    Example("GET", "/api/v1/pop/queue/{queue}/partition/{partition}", POP, ""),
    Example("POST", "/api/v1/ack", "", ACK),
    Example("POST", "/api/v1/ack/batch", "", ACK),
    Example("POST", "/api/v1/lease/{id}/extend", "", r#"{"seconds":60}"#),
    Example(
        "POST",
        "/api/v1/transaction",
        "",
        r#"{"operations":[{"type":"push","items":[{"queue":"invoices","partition":"eu","payload":{"order":4711},
            "transactionId":"invoice-4711","traceId":"0193aaaa-0000-4000-8000-000000000001"}]},{"type":"ack",
            "transactionId":"order-4711","partitionId":"17","leaseId":"0193aaaa-0000-7000-8000-000000000001",
            "consumerGroup":"billing","status":"completed","error":null}],
            "requiredLeases":["0193aaaa-0000-7000-8000-000000000001"]}"#,
    ),
    Example(
        "POST",
        "/api/v1/configure",
        "",
        r#"{"queue":"orders","namespace":"shop","task":"billing","mode":"merge","options":{"leaseTime":300,
            "retryLimit":3,"deadLetterQueue":true,"dlqAfterMaxRetries":true,"delayedProcessing":0,"windowBuffer":0,
            "dedupWindowSeconds":3600,"retentionEnabled":false,"retentionSeconds":0,"completedRetentionSeconds":0,
            "maxWaitTimeSeconds":0,"encryptionEnabled":false,"minPopWaitTime":0,"priority":0,"retryDelay":1000,
            "ttl":3600,"maxSize":0,"retentionSinkHold":"","retentionSinkHoldMaxSeconds":604800,"retryScope":"message",
            "retryBackoff":{"initialMs":1000,"maxMs":60000,"multiplier":2,"jitter":0.2},"maxDeliveries":10,
            "maxBacklog":{"messages":1000000,"bytes":"1GiB"}}}"#,
    ),
    Example("GET", "/api/v1/resources/queues", PAGE, ""),
    Example("GET", "/api/v1/resources/queues/{queue}/depth", "group=billing", ""),
    Example("GET", "/api/v1/resources/partitions", "queue=orders&limit=100", ""),
    Example("GET", "/api/v1/status/queues", PAGE, ""),
    Example("GET", "/api/v1/status", WINDOW, ""),
    Example(
        "GET",
        "/api/v1/status/analytics",
        "interval=hour&from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z",
        "",
    ),
    Example("GET", "/api/v1/analytics/system-metrics", PROCESS, ""),
    Example("GET", "/api/v1/analytics/worker-metrics", PROCESS, ""),
    Example("GET", "/api/v1/analytics/queue-lag", WINDOW, ""),
    Example("GET", "/api/v1/analytics/queue-ops", WINDOW, ""),
    Example("GET", "/api/v1/analytics/queue-parked-replicas", WINDOW, ""),
    Example(
        "GET",
        "/api/v1/analytics/retention",
        "groupBy=queue&from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z",
        "",
    ),
    Example("GET", "/api/v1/consumer-groups/lagging", "minLagSeconds=3600", ""),
    Example("DELETE", "/api/v1/resources/queues/{queue}", "force=false", ""),
    Example("DELETE", "/api/v1/consumer-groups/{group}", "deleteMetadata=true&force=false", ""),
    Example(
        "DELETE",
        "/api/v1/consumer-groups/{group}/queues/{queue}",
        "deleteMetadata=true&force=false",
        "",
    ),
    Example(
        "POST",
        "/api/v1/consumer-groups/{group}/subscription",
        "",
        r#"{"subscriptionTimestamp":"2026-11-30T12:00:00Z"}"#,
    ),
    Example("POST", "/api/v1/consumer-groups/{group}/queues/{queue}/seek", "", SEEK),
    Example(
        "POST",
        "/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/seek",
        "",
        r#"{"timestamp":"2026-11-30T12:00:00Z","toEnd":false,"offset":null,"skip":false}"#,
    ),
    Example(
        "GET",
        "/api/v1/messages",
        "queue=orders&partition=eu&namespace=shop&task=billing&status=pending&from=2026-11-30T12:00:00Z\
         &to=2026-11-30T13:00:00Z&limit=100&offset=0",
        "",
    ),
    Example("POST", "/api/v1/messages/{partition}/{transaction}/retry", "", MOVE),
    Example(
        "GET",
        "/api/v1/dlq",
        "queue=orders&partition=eu&consumerGroup=billing&transactionId=order-4711&error=customer\
         &from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&limit=100&offset=0",
        "",
    ),
    Example(
        "DELETE",
        "/api/v1/dlq",
        "queue=orders&partition=eu&consumerGroup=billing&transactionId=order-4711&error=customer\
         &from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z",
        "",
    ),
    Example(
        "POST",
        "/api/v1/dlq/replay",
        "queue=orders&partition=eu&consumerGroup=billing&transactionId=order-4711&error=customer\
         &from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&limit=10000&dryRun=false",
        MOVE,
    ),
    Example("POST", "/api/v1/dlq/{id}/replay", "", MOVE),
    Example(
        "POST",
        "/api/v1/traces",
        "",
        r#"{"transactionId":"order-4711","partitionId":"17","consumerGroup":"billing","eventType":"info",
            "traceNames":["customer-42"],"data":{"text":"invoice sent"}}"#,
    ),
    Example("GET", "/api/v1/traces/names", "limit=50&offset=0", ""),
    Example("GET", "/api/v1/traces/by-name/{name}", "limit=100&offset=0", ""),
    Example("GET", "/api/v1/traces/{partition}/{transaction}", "limit=100&offset=0", ""),
    Example(
        "POST",
        "/api/v1/fetch",
        "",
        r#"{"entries":[{"queue":"orders","partition":"eu","offset":0,"maxBytes":1048576}],"maxWaitMs":100,"minBytes":1,
            "maxBytes":8388608}"#,
    ),
    Example(
        "POST",
        "/api/v1/fetch/offsets",
        "",
        r#"{"entries":[{"queue":"orders","partition":"eu","timestamp":"2026-11-30T12:00:00Z"}]}"#,
    ),
    Example(
        "POST",
        "/api/v1/partitions/changed",
        "",
        r#"{"entries":[{"queue":"orders","since":"2026-11-30T12:00:00Z","after":null,"limit":1000}]}"#,
    ),
    Example("GET", "/api/v1/contracts", "queue=orders&group=billing", ""),
    Example("PUT", "/api/v1/contracts/{queue}/{group}", "", CONTRACT),
    Example(
        "POST",
        "/api/v1/contracts/{queue}/{group}/release",
        "",
        r#"{"by":"billing-ops","reason":"no charges since the backup"}"#,
    ),
    Example(
        "GET",
        "/api/v1/operations",
        "queue=orders&group=billing&state=effect_indeterminate&after=1-100&limit=100",
        "",
    ),
    Example(
        "POST",
        "/api/v1/operations/batch",
        "",
        r#"{"steps":[{"operationId":"0193aaaa-0000-4000-8000-000000000002","step":"attempt",
            "ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1"}]}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/reserve",
        "",
        r#"{"leaseId":"0193aaaa-0000-4000-8000-000000000003"}"#,
    ),
    Example("POST", "/api/v1/operations/{id}/claim", "", r#"{"seconds":60}"#),
    Example(
        "POST",
        "/api/v1/operations/{id}/handoff",
        "",
        r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"reference":"outbox/4711"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/attempt",
        "",
        r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/confirm",
        "",
        r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"resultId":"ch_4711",
            "source":"payments","observedAt":"2026-11-30T12:00:00Z"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/deny",
        "",
        r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1",
            "reason":"declined"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/unknown",
        "",
        r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1",
            "reason":"no response"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/reconcile",
        "",
        r#"{"attemptId":"1","fence":4294967296,
            "outcome":"happened","reconciler":"billing-ops","reason":"found by its key","resultId":"ch_4711",
            "source":"payments","observedAt":"2026-11-30T12:00:00Z"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/terminate",
        "",
        r#"{"attemptId":"1","fence":4294967296,"reason":"order cancelled","by":"billing-ops"}"#,
    ),
    Example(
        "POST",
        "/api/v1/operations/{id}/reopen",
        "",
        r#"{"reason":"order renewed","by":"billing-ops","attemptId":"1","fence":4294967296}"#,
    ),
];

/// The example query and body of a route; empty if it takes none.
pub(super) fn example(method: &str, path: &str) -> (&'static str, &'static str) {
    let example = EXAMPLES.iter().find(|known| known.0 == method && known.1 == path);
    example.map_or(("", ""), |known| (known.2, known.3))
}

const CONFLICT: &str = "conflicts with the current state; under a contract, the reported result or an anomaly may \
                        still have been recorded, so read the operation: {\"error\",\"code\"}";

/// An example as a value of its type, and the name of that.
fn typed(example: &str) -> (Value, &'static str) {
    match serde_json::from_str(example) {
        Ok(flag @ Value::Bool(_)) => (flag, "boolean"),
        Ok(number @ Value::Number(_)) => (number, "integer"),
        _ => (Value::from(example), "string"),
    }
}

/// The document.
pub(super) fn document(routes: &[Row]) -> Value {
    let mut paths = Map::new();
    for row in routes {
        let (method, path, level, about) = (row.0, row.1, row.2, row.4);
        let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let mut parameters: Vec<Value> = names
            .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}))
            .collect();
        let (query, body) = example(method, path);
        for (name, value) in Query::parse(Some(query)).unwrap_or_default().pairs() {
            let (example, kind) = typed(value);
            let schema = json!({"type": kind});
            parameters.push(json!({"name": name, "in": "query", "schema": schema, "example": example}));
        }
        let mut operation = json!({
            "summary": about,
            "parameters": parameters,
            "x-comb-level": level.name(),
            "responses": {
                "2XX": {"description": "done; see docs/PROTOCOL.md for the shape"},
                "409": {"description": CONFLICT},
                "4XX": {"description": "rejected; the requested change was not made: {\"error\",\"code\"}"},
                "5XX": {"description": "not done, or the outcome is unknown: {\"error\",\"code\"}"},
            },
        });
        if let (Ok(body), Some(operation)) = (serde_json::from_str::<Value>(body), operation.as_object_mut())
        {
            let body = json!({"content": {"application/json": {"example": body}}});
            operation.insert("requestBody".to_owned(), body);
        }
        let methods = paths.entry(path.to_owned()).or_insert_with(|| json!({}));
        if let Some(methods) = methods.as_object_mut() {
            methods.insert(method.to_ascii_lowercase(), operation);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Comb", "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_of_routes_that_are_there_and_can_be_read() {
        let document = document(super::super::router::TABLE);
        for Example(method, path, query, body) in EXAMPLES {
            let operation = document.pointer(&format!(
                "/paths/{}/{}",
                path.replace('/', "~1"),
                method.to_ascii_lowercase()
            ));
            let shown = operation.and_then(|operation| operation.get("requestBody"));
            assert_eq!(shown.is_some(), !body.is_empty(), "{method} {path}");
            assert!(Query::parse(Some(query)).is_ok() && !query.contains(char::is_whitespace), "{path}");
            for parameter in operation.and_then(|it| it["parameters"].as_array()).into_iter().flatten() {
                let is_one = match parameter.pointer("/schema/type").and_then(Value::as_str) {
                    Some("integer") => parameter["example"].is_i64(),
                    Some("boolean") => parameter["example"].is_boolean(),
                    _ => parameter["in"] == "path" || parameter["example"].is_string(),
                };
                assert!(is_one, "{method} {path}: {parameter}");
            }
        }
    }
}
