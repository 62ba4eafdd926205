//! A cluster as a shard.

use serde_json::json;

use super::*;

#[tokio::test]
async fn a_follower_relays_a_rejection_and_the_map_survives_a_change_of_leader() {
    let cluster = start(3, &[NO_ELECTIONS]).await;
    let [_, follower, other] = cluster.roles().await;
    let api = follower.api();
    let id = api.get("/api/v1/shards").await.json()["id"].clone();
    let map = json!({"deployment": "test", "version": 1, "rules": [{"prefix": "one", "shards": [1]}],
        "shards": [{"id": "zero", "urls": ["http://127.0.0.1:1"]}, {"id": id, "urls": [follower.daemon.url()]}]});
    // A new cluster commits the newest format version after all members have reported theirs.
    let assign = async || {
        Some(api.put("/api/v1/shards", &json!({"shard": 1, "map": map})).await).filter(|it| it.status == 200)
    };
    eventually(assign).await;
    for _ in 0..2 {
        let push = async |queue: &str| {
            api.post("/api/v1/push", &json!({"items": [{"queue": queue, "payload": 1}]})).await
        };
        let rejected = push("plain").await;
        assert_eq!((rejected.status.as_u16(), &rejected.json()["owner"]["shard"]), (421, &json!(0)));
        assert_eq!(push("one").await.status, 201);
        assert_eq!(api.get("/api/v1/shards").await.json()["active"], true);
        if cluster.leader().await.address != other.address {
            transfer(follower, other).await;
        }
    }
    eventually(async || api.get("/metrics/prometheus").await.text.contains("shard=\"1\"").then_some(()))
        .await;
}
