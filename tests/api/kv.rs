//! Key-value state over HTTP, and through the embedded API on the same data.

use std::sync::Arc;
use std::time::Duration;

use comb::{Comb, Put};
use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::fixtures::children;
use testkit::{Daemon, SMALL_FILES, unique, wait};

/// A namespace that no other test uses.
struct Store {
    api: Api,
    namespace: String,
}

impl Store {
    fn shared() -> Store {
        Store { api: Api::shared(), namespace: unique("kv") }
    }

    fn with_flags(flags: &[&str]) -> Store {
        Store {
            api: Api::of(Arc::new(Daemon::start(&[SMALL_FILES, flags].concat()))),
            namespace: "own".into(),
        }
    }

    async fn send(&self, operations: impl IntoIterator<Item = Value>) -> Answer {
        let operations =
            operations.into_iter().map(|operation| with(json!({"ns": self.namespace}), operation));
        self.api.post("/api/v1/kv", &json!({"operations": Value::from_iter(operations)})).await
    }

    async fn run(&self, operations: impl IntoIterator<Item = Value>) -> Vec<Value> {
        let response = self.send(operations).await;
        response.json()["results"].as_array().unwrap_or_else(|| panic!("{response:?}")).clone()
    }

    async fn one(&self, operation: Value) -> Value {
        self.run([operation]).await.remove(0)
    }

    async fn list(&self) -> Value {
        self.api.ask("/api/v1/resources/kv/list", &json!({"namespace": self.namespace, "limit": 1000})).await
    }
}

fn with(mut object: Value, mut fields: Value) -> Value {
    object.as_object_mut().unwrap().append(fields.as_object_mut().unwrap());
    object
}

fn put(key: &str, value: impl Into<Value>) -> Value {
    json!({"op": "put", "key": key, "value": value.into(), "ttlSeconds": 3600})
}

fn on(op: &str, key: &str) -> Value {
    json!({"op": op, "key": key})
}

fn keys(page: &Value) -> Vec<&str> {
    page["rows"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_failed_condition_returns_the_current_entry_and_changes_nothing() {
    let store = Store::shared();
    let version = store.one(put("a", "first")).await["version"].clone();
    let before = store.list().await;
    for op in ["put", "delete", "check"] {
        for (key, expect, wanted) in [
            ("a", 0, json!([false, "exists", "first", version])),
            ("a", 42, json!([false, "version", "first", version])),
            ("b", 42, json!([false, "absent", null, 0])),
        ] {
            let operation = with(put(key, 2), json!({"op": op, "expect": expect}));
            let result = store.one(operation.clone()).await;
            assert_eq!(json!(["applied", "reason", "value", "version"].map(|name| &result[name])), wanted);
            let failed = store.send([put("c", 3), with(operation, json!({"required": true}))]).await.json();
            assert_eq!(json!(["ok", "kvReason", "value", "version"].map(|name| &failed[name])), wanted);
            assert_eq!(failed["failedIndex"], 1);
        }
    }
    assert_eq!(store.list().await, before);
    let results = store
        .run(
            [on("check", "a"), put("a", ()), on("check", "a")].map(|op| with(op, json!({"expect": version}))),
        )
        .await;
    assert_eq!(
        results[0],
        json!({"index": 0, "op": "check", "key": "a", "applied": true, "version": version})
    );
    assert!(results[1]["version"].as_u64() > version.as_u64());
    assert_eq!(results[2]["reason"], "version");
    assert_eq!(store.one(on("get", "a")).await.get("value"), Some(&Value::Null));
}

#[tokio::test]
async fn absence_can_be_required_and_is_reported_in_request_order() {
    let store = Store::shared();
    let absent = |op| with(put(op, 1), json!({"op": op, "expect": 0, "required": true}));
    for result in store.run(["check", "delete", "putIfAbsent"].map(absent)).await {
        assert_eq!((&result["op"], &result["applied"]), (&result["key"], &json!(true)));
    }
    assert_eq!(store.one(on("delete", "a")).await["reason"], "absent");
    assert_eq!(
        store.one(json!({"op": "getMany", "keys": ["b", "putIfAbsent", "a"]})).await["missing"],
        json!(["b", "a"])
    );
}

#[tokio::test]
async fn counters_are_exact_and_keep_their_bounds_and_expiry() {
    let store = Store::shared();
    store.run([put("text", "1"), put("huge", 1e30), put("n", 0.1)]).await;
    let expiry = store.one(on("get", "n")).await["expiresAt"].clone();
    for (key, fields, wanted) in [
        ("n", json!({"delta": 0.2, "max": 0.3}), json!([0.3, null])),
        ("n", json!({"delta": -1, "min": 0}), json!([0.3, "limit"])),
        ("n", json!({"delta": 0.7}), json!([1, null])),
        ("n", json!({"delta": i64::MAX - 1}), json!([i64::MAX, null])),
        ("n", json!({"delta": 1.7e20}), json!([i64::MAX, "limit"])),
        ("new", json!({"delta": 10, "max": 5}), json!([0, "limit"])),
        ("huge", json!({"delta": 1}), json!([1e30, "limit"])),
        ("text", json!({"delta": 1}), json!(["1", "type"])),
    ] {
        let result = store.one(with(json!({"op": "incr", "key": key, "forever": true}), fields)).await;
        assert_eq!(json!([result["value"], result["reason"]]), wanted);
    }
    assert_eq!(store.one(on("get", "n")).await["expiresAt"], expiry);
    assert_eq!(keys(&store.list().await), ["huge", "n", "text"]);
}

#[tokio::test]
async fn reads_see_the_earlier_writes_of_their_call_in_byte_order() {
    let store = Store::shared();
    store.run(["o", "p%a", "p%c", "p%é", "pxa"].map(|key| put(key, 1))).await;
    let page =
        |after| json!({"op": "getPrefix", "prefix": "p%", "after": after, "limit": 2, "keysOnly": true});
    let many = json!({"op": "getMany", "keys": ["p%c", "p%b", "o", "o"]});
    let results = store
        .run([page("a"), put("p%b", 2), on("delete", "p%c"), put("p%z", 2), page(""), page("p%b"), many])
        .await;
    assert_eq!(
        [0, 4, 5, 6].map(|at| keys(&results[at])),
        [["p%a", "p%c"], ["p%a", "p%b"], ["p%z", "p%é"], ["o", "p%b"]]
    );
    assert_eq!(
        json!([results[4]["nextAfter"], results[5]["truncated"], results[6]["missing"]]),
        json!(["p%b", false, ["p%c"]])
    );
    assert_eq!(results[0]["rows"][0].get("value"), None);
}

#[tokio::test]
async fn a_page_ends_at_the_byte_limit() {
    let store = Store::shared();
    for batch in 0..7 {
        store.run((0..10).map(|n| put(&format!("{batch}{n}"), "x".repeat(65_534)))).await;
    }
    let page = store.list().await;
    assert_eq!((keys(&page).len(), &page["nextAfter"]), (64, &json!("63")));
}

#[tokio::test]
async fn path_routes_decode_keys_and_preserve_values() {
    let Store { api, namespace } = Store::shared();
    let value = r#"{"z":1.10,"a":["\" \\",1e999]}"#;
    let padded = value.replace(',', &format!(",{}", " ".repeat(40_000)));
    let body =
        format!(r#"[{{"op":"put","ns":"{namespace}","key":"a/b:é?","value":{padded},"ttlSeconds":1e19}}]"#);
    assert_eq!(api.post_text("/api/v1/kv", body).await.status, 200);
    let [path, encoded] =
        ["a/b:é%3F", "a%2Fb%3A%C3%A9%3F"].map(|key| format!("/api/v1/kv/{namespace}/{key}"));
    assert!(api.get(&path).await.text.contains(value));
    let body = json!({"value": 2, "forever": true});
    let version = api.put(&encoded, &body).await.json()["version"].clone();
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let response = client.get(api.daemon.url() + &path).send().await.unwrap();
    assert_eq!(response.headers()["etag"], format!("\"{version}\""));
    assert_eq!(api.put(&path, &with(body, json!({"key": "other"}))).await.status, 400);
    assert_eq!(api.delete(&format!("{path}?expect=1")).await.status, 400);
    assert_eq!(api.delete(&encoded).await.json()["version"], version);
    assert_eq!(api.get(&encoded).await.json()["found"], false);
}

#[tokio::test]
async fn an_invalid_operation_rejects_the_whole_call_with_a_reason() {
    let store = Store::shared();
    for (fields, reason) in [
        (json!({"op": "set"}), "kv_unknown_op"),
        (json!({"ns": "-a"}), "kv_bad_namespace"),
        (json!({"key": "a\0"}), "kv_bad_key"),
        (json!({"key": "valid"}), "kv_duplicate_key_in_call"),
        (json!({"key": "é".repeat(257)}), "kv_key_too_large"),
        (json!({"value": " ".repeat(65_535)}), "kv_value_too_large"),
        (json!({"ttlSeconds": null}), "kv_expiry_not_specified"),
        (json!({"forever": true}), "kv_expiry_not_specified"),
        (json!({"ttlSeconds": 0}), "kv_bad_ttl"),
        (json!({"ttlSeconds": 1.5}), "kv_bad_ttl"),
        (json!({"expect": null}), "kv_bad_expect"),
        (json!({"expected": 1}), "bad_body"),
        (json!({"expect": -1}), "kv_bad_expect"),
        (json!({"op": "putIfAbsent", "expect": 1}), "kv_bad_expect"),
        (json!({"op": "incr", "delta": 1, "expect": 0}), "kv_bad_expect"),
        (json!({"op": "check"}), "kv_bad_expect"),
        (json!({"op": "getPrefix", "prefix": ""}), "kv_prefix_required"),
        (json!({"op": "getMany", "keys": vec!["k"; 1024]}), "kv_too_many_keys"),
        (json!({"tenant": "t"}), "kv_tenant_not_an_input"),
    ] {
        let response = store.send([put("valid", 1), with(put("a", 1), fields)]).await;
        let (status, error) =
            if reason.ends_with("large") { (413, "payload_too_large") } else { (400, "kv_bad_request") };
        assert_eq!(response.status, status, "{reason}");
        assert_eq!(
            response.json(),
            json!({"error": error, "reason": reason, "detail": response.json()["detail"]})
        );
    }
    assert_eq!(store.send(vec![on("get", "a"); 257]).await.json()["reason"], "kv_too_many_ops");
    assert_eq!(store.list().await["rows"], json!([]));
}

#[tokio::test]
async fn the_memory_limit_rejects_only_growth_and_expiry_frees_memory() {
    let store = Store::with_flags(&["--kv-memory-bytes=2500"]);
    let large = |key| put(key, "x".repeat(1000));
    store.run([large("a")]).await;
    let rejected = store.send([large("b"), large("c")]).await;
    assert_eq!((rejected.status.as_u16(), &rejected.json()["error"]), (403, &json!("kv_quota_exceeded")));
    assert!(rejected.text.contains("kv.memory_bytes"));
    assert_eq!(keys(&store.list().await), ["a"]);
    store.run([large("b"), large("c"), on("delete", "a")]).await;
    store.run(["b", "c"].map(|key| with(large(key), json!({"ttlSeconds": 1})))).await;
    let freed = "queen_table_memory_bytes{table=\"kv\"} 0";
    wait::until(async || store.api.get("/metrics/prometheus").await.text.contains(freed)).await;
}

#[tokio::test]
async fn keys_survive_checkpoints_kills_and_a_lower_memory_limit() {
    let store = Store::with_flags(&[]);
    let daemon = &store.api.daemon;
    store.run([put("old", 1), put("deleted", 1)]).await;
    for round in (0..).take_while(|_| children(&daemon.data().join("checkpoints")).len() < 2) {
        store.run((0..5).map(|n| put(&format!("{}-{n}", round % 3), "x".repeat(10_000)))).await;
    }
    store.run([put("new", 2), on("delete", "deleted")]).await;
    let before = store.list().await;
    daemon.add_flag("--kv-memory-bytes=1");
    daemon.kill();
    daemon.restart();
    assert!(store.list().await == before);
    assert_eq!(store.send([put("more", 1)]).await.status, 403);
    let listed = store.api.get("/api/v1/resources/kv/namespaces").await.json();
    assert_eq!(listed["namespaces"][0]["keys"], keys(&before).len());
}

#[tokio::test]
async fn the_embedded_api_and_the_daemon_share_keys() {
    let store = Store::with_flags(&[]);
    let first = store.run([put("a", 1), put("b", 1)]).await[0]["version"].as_u64().unwrap();
    store.api.daemon.kill();
    let builder = Comb::builder(store.api.daemon.data())
        .set("log.segment_bytes", "1MiB")
        .set("log.group_bytes", "128KiB");
    let second = tokio::task::spawn_blocking(move || {
        let (comb, write) = (builder.open().unwrap(), Put::new("own", "a", json!([2])));
        assert_eq!(comb.put_key(write.clone().if_absent()).unwrap_err().code(), "kv_precondition");
        assert_eq!(comb.put_key(write.clone().ttl(Duration::ZERO)).unwrap_err().code(), "kv_bad_ttl");
        let second = comb.put_key(write.if_version(first)).unwrap();
        let entry = comb.get_key("own", "a").unwrap().unwrap();
        assert_eq!((entry.json.as_str(), entry.version, entry.expires_at), ("[2]", second, None));
        assert_eq!(comb.delete_key("own", "a", Some(first)).unwrap_err().code(), "kv_precondition");
        assert_eq!([(); 2].map(|()| comb.delete_key("own", "b", None).unwrap()), [true, false]);
        second
    });
    let second = second.await.unwrap();
    store.api.daemon.restart();
    let page = store.list().await;
    assert_eq!((keys(&page), &page["rows"][0]["version"]), (vec!["a"], &json!(second)));
}
