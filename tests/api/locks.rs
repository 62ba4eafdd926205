//! Locks and semaphores.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::{Daemon, SMALL_FILES, unique, wait};

const PATH: &str = "/api/v1/locks";

#[derive(Clone)]
struct Lock {
    api: Api,
    name: String,
}

impl Lock {
    fn new() -> Lock {
        Lock { api: Api::shared(), name: unique("lock") }
    }

    async fn send(&self, op: &str, mut fields: Value) -> Value {
        (fields["op"], fields["name"]) = (op.into(), self.name.as_str().into());
        let response = self.api.post(PATH, &json!({"operations": [fields]})).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json()["results"][0].take()
    }

    async fn acquire(&self, owner: &str) -> Value {
        self.send("acquire", json!({"ttlSeconds": 600, "owner": owner})).await
    }

    async fn renew(&self, owner: &str, grant: &Value) -> Value {
        self.send("renew", json!({"ttlSeconds": 600, "owner": owner, "token": grant["token"]})).await
    }

    async fn guard_passes(&self, grant: &Value) -> bool {
        let response = self.api.post("/api/v1/kv", &json!({"operations": [grant["guard"]]})).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json()["results"][0]["applied"] == true
    }
}

fn token(grant: &Value) -> u64 {
    grant["token"].as_u64().unwrap()
}

#[tokio::test]
async fn only_the_owner_can_repeat_a_request() {
    let (lock, owner) = (Lock::new(), "a\"é");
    let first = lock.acquire(owner).await;
    let again = lock.acquire(owner).await;
    assert_eq!((token(&again), &again["already"]), (token(&first), &json!(true)));
    let before = lock.send("get", json!({})).await["holders"][0].take();
    let renewed = lock.renew("", &first).await;
    let resent = lock.renew(owner, &first).await;
    assert!(token(&first) < token(&renewed) && token(&renewed) < token(&resent));
    for stranger in ["a", "a\"", ""] {
        assert_eq!(lock.acquire(stranger).await["holders"], json!([{"slot": 0, "owner": owner}]));
        assert_eq!(lock.renew(stranger, &first).await["reason"], "lost");
    }
    let after = lock.send("get", json!({})).await["holders"][0].take();
    assert_eq!((&after["since"], token(&after)), (&before["since"], token(&resent)));
    assert!(after["expiresAt"].as_str() > before["expiresAt"].as_str());
    assert!(!lock.guard_passes(&renewed).await && lock.guard_passes(&resent).await);
    for (grant, is_released) in [(&renewed, false), (&resent, true), (&resent, false)] {
        assert_eq!(lock.send("release", json!({"token": grant["token"]})).await["released"], is_released);
    }
    assert_eq!(lock.renew(owner, &resent).await["renewed"], false);
}

#[tokio::test]
async fn an_expired_permit_passes_on_with_a_higher_token() {
    let lock = Lock::new();
    let old = lock.send("acquire", json!({"ttlSeconds": 1, "owner": "old"})).await;
    wait::until(async || lock.send("get", json!({})).await["held"] == false).await;
    assert_eq!(lock.renew("old", &old).await["reason"], "lost");
    assert!(token(&lock.acquire("new").await) > token(&old));
    assert!(!lock.guard_passes(&old).await);
}

#[tokio::test]
async fn concurrent_callers_fill_a_semaphore_exactly() {
    let (lock, mut calls) = (Lock::new(), tokio::task::JoinSet::new());
    for lock in std::iter::repeat_n(lock.clone(), 30) {
        calls.spawn(async move { lock.send("acquire", json!({"ttlSeconds": 600, "limit": 12})).await });
    }
    assert_eq!(calls.join_all().await.iter().filter(|result| result["acquired"] == true).count(), 12);
    let held = lock.send("get", json!({})).await;
    assert!(
        held["holders"].as_array().unwrap().iter().map(|holder| holder["slot"].as_u64().unwrap()).eq(0..12)
    );

    let path = format!("{PATH}?prefix={}%23&limit=7", lock.name);
    let first = lock.api.get(&path).await.json();
    let after = first["nextAfter"].as_str().unwrap().replace('#', "%23");
    let second = lock.api.get(&format!("{path}&after={after}")).await.json();
    assert_eq!([&first, &second].map(|page| page["permits"].as_array().unwrap().len()), [7, 5]);
    assert!(second["nextAfter"].is_null());
}

#[tokio::test]
async fn an_invalid_operation_rejects_the_whole_request() {
    let lock = Lock::new();
    for (reason, operation) in [
        ("locks_bad_name", json!({"op": "get", "name": "a#0"})),
        ("locks_bad_ttl", json!({"op": "acquire", "name": "a"})),
        ("locks_bad_limit", json!({"op": "acquire", "name": "a", "ttlSeconds": 1, "limit": 1025})),
        ("locks_bad_token", json!({"op": "release", "name": "a"})),
        ("locks_unknown_op", json!({"op": "steal", "name": "a"})),
        ("locks_duplicate_name", json!({"op": "get", "name": lock.name})),
        ("bad_body", json!({"op": "acquire", "name": "a", "forever": true})),
    ] {
        let valid = json!({"op": "acquire", "name": lock.name, "ttlSeconds": 600});
        let response = lock.api.post(PATH, &json!([valid, operation])).await;
        assert!(response.status == 400 && response.json()["reason"] == reason, "{response:?}");
    }
    assert_eq!(lock.send("get", json!({})).await["held"], false);
}

#[tokio::test]
async fn a_full_table_rejects_new_permits_but_not_renewals() {
    let daemon = Daemon::start(&[SMALL_FILES, &["--kv-memory-bytes=1048576"]].concat());
    let lock = Lock { api: Api::of(Arc::new(daemon)), name: "first".into() };
    let grant = lock.acquire("me").await;
    for round in 0.. {
        let acquire = |n| json!({"op": "acquire", "name": format!("{round}-{n:240}"), "ttlSeconds": 600});
        let response = lock.api.post(PATH, &(0..64).map(acquire).collect()).await;
        if response.status != 200 {
            assert_eq!(response.json()["error"], "kv_quota_exceeded");
            assert_eq!(lock.api.get(&format!("{PATH}?prefix={round}-")).await.json()["permits"], json!([]));
            break;
        }
        assert!(round < 100);
    }
    assert_eq!(lock.renew("me", &grant).await["renewed"], true);
}
