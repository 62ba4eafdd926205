//! A renamed consumer group keeps everything that it had.

use serde_json::json;
use testkit::api::Answer;
use testkit::desk::{Desk, contract, text};

use crate::identity::{delete_queue, deliver, named};
use crate::lookup::{complete, fail, ids, own_daemon};
use crate::matrix::rewind;
use crate::repeats::{get, lose_response};

async fn rename(desk: &Desk, name: &str) -> Answer {
    let path = format!("/api/v1/consumer-groups/{}/rename", desk.lane.group);
    desk.lane.api.post(&path, &json!({"name": name})).await
}

#[tokio::test]
async fn cursors_contract_evidence_and_parked_work_follow_the_name() {
    let terms =
        json!({"attempt": "optional", "indeterminate": {"order": "park"}, "postponement": {"maxSeconds": 5}});
    let old = own_daemon(terms).await;
    let (api, queue) = (&old.lane.api, &old.lane.queue);
    let paid = complete(&old, "paid", json!(1)).await;
    let dead = fail(&old, "dead", json!(2)).await;
    old.push("unknown", json!(3)).await;
    let parked = lose_response(&old, "1").await;
    let replayed = fail(&old, "replayed", json!(4)).await;
    let letter = old.operation(&replayed).await["deadLetters"][0].clone();
    let response =
        api.post(&format!("/api/v1/dlq/{}/replay", text(&letter, "id")), &json!({"scope": "group"})).await;
    assert_eq!(response.status, 200, "{response:?}");
    let before = old.contract().await;

    let expected = json!({"success": true, "consumerGroup": "payments", "queues": 1, "contracts": 1, "subscriptions": 0});
    assert_eq!(rename(&old, "payments").await.json(), expected);
    api.daemon.kill();
    api.daemon.restart();
    let new = named(&old, queue, "payments");
    let after = new.contract().await;
    assert_eq!((&after["contract"], &after["version"]), (&before["contract"], &before["version"]));
    assert_eq!(get(&new, "consumer-groups").await.as_array().unwrap().len(), 1);
    assert_eq!(ids(&new, "key=paid&group=payments").await, [&*paid]);
    assert_eq!(get(&new, "dlq?consumerGroup=payments").await["messages"][0]["operationId"], dead);
    let job = new.reserve().await;
    assert_eq!(job.id(), replayed, "the message that was replayed to this group alone");
    assert!(new.ack(&job, "failed").await.success);
    assert_eq!(new.operation(parked.id()).await["inLane"], true);
    let decision =
        json!({"outcome": "happened", "reconciler": "on-call", "resultId": "charge", "source": "provider"});
    assert_eq!(new.taken(parked.id(), "reconcile", &decision).await["state"], "acknowledged");
    assert!(new.is_drained().await);

    // A worker that still has the old name must not start over.
    let restarted = old.put_contract(&contract(json!({}))).await;
    assert_eq!((restarted.status.as_u16(), text(&restarted.json(), "code")), (409, "group_renamed"));
    rewind(&new).await;
    let job = new.reserve().await;
    assert_eq!((job.id(), job.state()), (&*paid, "acknowledged"));
    delete_queue(&new).await;
    assert_eq!(new.put_contract(&contract(json!({}))).await.status, 200);
    assert_eq!(deliver(&new, "paid", json!(1)).await.id(), paid);
}

#[tokio::test]
async fn a_rename_needs_a_group_and_a_free_name_in_every_queue() {
    let desk = own_daemon(json!({})).await;
    let [second, taken] = [&*desk.lane.group, "taken"].map(|group| named(&desk, "second", group));
    for other in [&second, &taken] {
        assert_eq!(other.put_contract(&json!({})).await.status, 200);
    }
    for (name, status) in [("taken", 409), ("", 400), ("__QUEUE_MODE__", 400), (&*desk.lane.group, 400)] {
        assert_eq!(rename(&desk, name).await.status, status, "{name}");
    }
    assert_eq!(rename(&named(&desk, "second", "absent"), "free").await.status, 404);
    let path = format!("/api/v1/consumer-groups/{}/queues/{}/rename", desk.lane.group, desk.lane.queue);
    assert_eq!(desk.lane.api.post(&path, &json!({"name": "taken"})).await.json()["queues"], 1);
    assert_eq!(second.contract().await["group"], desk.lane.group);
}
