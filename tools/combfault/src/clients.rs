//! Two clients in addition to the workloads of `testkit`: one times an outage, and one collects fencing tokens.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::fences::Fences;
use testkit::history::History;
use testkit::history::load::{PARTITIONS, note_push, push_body};
use tokio::time::sleep;

use crate::cluster::RECOVERY_TIMEOUT;

const LOCK: &str = "failover";

/// Sends a push once. Returns `None` if a fault prevented its confirmation.
pub(crate) async fn confirmed_push(api: &Api, body: &Value) -> Option<Answer> {
    let response = api.try_post("/api/v1/push", body).await?;
    assert!([201, 503, 507].contains(&response.status.as_u16()), "{response:?}");
    Some(response).filter(|response| response.status == 201)
}

/// Repeats one push, one request at a time, until it is confirmed. The history checker verifies it too.
pub(crate) async fn push_until_confirmed(api: &Api, history: &History) {
    let (partition, began) = (PARTITIONS[0], Instant::now());
    let ids = vec![format!("{partition}/{}/0", testkit::unique("probe"))];
    loop {
        let sent = history.now_us();
        let response = confirmed_push(api, &push_body(partition, &ids)).await;
        if note_push(history, sent, partition, ids.clone(), response) {
            return;
        }
        assert!(
            began.elapsed() < RECOVERY_TIMEOUT,
            "writes did not resume; the nodes' logs name the last fault"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

/// Acquires and releases a lock, with a new owner each time, until it is cancelled.
pub(crate) async fn contend_for_lock(api: Api, fences: Fences) {
    let call = async |operation| {
        let response = api.try_post("/api/v1/locks", &json!([operation])).await?;
        assert!([200, 503, 507].contains(&response.status.as_u16()), "{response:?}");
        Some(response.json()["results"][0].clone())
    };
    loop {
        sleep(Duration::from_millis(300)).await;
        let (owner, sent) = (testkit::unique("owner"), Instant::now());
        let result = call(json!({"op": "acquire", "name": LOCK, "owner": owner, "ttlSeconds": 1})).await;
        let Some(grant) = result.filter(|result| result["acquired"] == true) else { continue };
        fences.record(LOCK, &owner, grant["token"].as_u64().unwrap(), sent).unwrap();
        call(json!({"op": "release", "name": LOCK, "token": grant["token"]})).await;
    }
}
