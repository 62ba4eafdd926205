//! The old name of a renamed consumer group is reserved.

use testkit::api::Answer;

use super::*;

async fn push(api: &Api, queue: &str) {
    let response = api.post("/api/v1/push", &json!({"items": [{"queue": queue, "payload": 1}]})).await;
    assert_eq!(response.status, 201);
}

/// `target` ends with `?` or `&`.
async fn pop(api: &Api, target: &str) -> Answer {
    api.get(&format!("/api/v1/pop{target}consumerGroup=old&subscriptionMode=all&autoAck=true")).await
}

async fn rename(api: &Api, path: &str, name: &str) -> Answer {
    api.post(&format!("/api/v1/consumer-groups/{path}/rename"), &json!({"name": name})).await
}

#[track_caller]
fn assert_points_to(name: &str, response: &Answer) {
    let names_it = response.text.contains(&format!(r#"renamed to \"{name}\""#));
    assert!(names_it && response.text.contains("group_renamed"), "{response:?}");
}

#[tokio::test]
async fn no_request_registers_the_old_name_until_it_is_freed() {
    let api = Api::of(fresh());
    push(&api, "a.1").await;
    assert_eq!(pop(&api, "?namespace=a&").await.status, 200);
    let (waiting, renamed) = tokio::join!(pop(&api, "/queue/a.1?wait=true&timeout=500&"), async {
        api.get("/api/v1/pop/queue/a.1?consumerGroup=other").await;
        rename(&api, "old", "interim").await
    });
    assert!(renamed.status == 200 && waiting.status != 200, "{renamed:?} {waiting:?}");
    assert_eq!(rename(&api, "interim", "new").await.status, 200);
    api.daemon.kill();
    api.daemon.restart();

    for target in [
        "/queue/a.1?",
        "/queue/a.1/partition/Default?",
        "/queue/b?",
        "/queue/b/partition/p?",
        "?namespace=a&",
    ] {
        assert_points_to("new", &pop(&api, target).await);
    }
    let position = json!({"queue": "a.1", "partition": "Default", "consumerGroup": "old", "offset": 0});
    for (path, body) in [
        ("consumer-groups/old/queues/a.1/seek", json!({"toEnd": true})),
        ("consumer-groups/old/queues/a.1/partitions/Default/seek", json!({"offset": 0})),
        ("consumer-groups/old/queues/a.1/pause", json!({})),
        ("consumer-groups/other/rename", json!({"name": "old"})),
        ("transaction", json!({"operations": [], "positions": [position]})),
    ] {
        assert_points_to("new", &api.post(&format!("/api/v1/{path}"), &body).await);
    }
    assert_points_to("new", &api.put("/api/v1/contracts/a.1/old", &json!({})).await);

    assert_eq!(rename(&api, "new", "old").await.status, 200, "a rename can be undone");
    assert_eq!(pop(&api, "?namespace=a&").await.status, 204);
    assert_eq!(rename(&api, "old", "new").await.status, 200);
    assert_eq!(api.delete("/api/v1/consumer-groups/old/queues/a.1/former-name").await.status, 409);
    assert_eq!(api.delete("/api/v1/consumer-groups/old/former-name").await.json()["freed"], 1);
    assert_eq!(pop(&api, "/queue/a.1?").await.status, 200);
}

#[tokio::test]
async fn a_rename_in_one_queue_leaves_the_name_working_in_the_others() {
    // The second count is large enough for the pop to use a view.
    for others in [1, 40] {
        let api = Api::of(fresh());
        assert_eq!(pop(&api, "?namespace=a&").await.status, 204);
        for number in 0..others {
            api.get(&format!("/api/v1/pop/queue/a.{number}?consumerGroup=old")).await;
        }
        push(&api, "a.moved").await;
        assert_eq!(pop(&api, "?namespace=a&").await.status, 200);
        assert_eq!(rename(&api, "old/queues/a.moved", "new").await.status, 200);
        assert_points_to("new", &pop(&api, "?task=moved&").await);
        assert_eq!(pop(&api, "?namespace=a&").await.status, 204);
        push(&api, "a.0").await;
        assert_eq!(pop(&api, "?namespace=a&").await.status, 200);
        let groups = api.get("/api/v1/consumer-groups").await.json();
        let readers = groups.as_array().unwrap().iter().filter(|row| row["queueName"] == "a.moved");
        assert_eq!(readers.count(), 1, "the old name holds no messages");

        api.delete("/api/v1/resources/queues/a.moved").await;
        push(&api, "a.moved").await;
        assert_points_to("new", &pop(&api, "/queue/a.moved?").await);
        assert_eq!(pop(&api, "?namespace=a&").await.status, 204);
        api.delete("/api/v1/consumer-groups/old/queues/a.moved/former-name").await;
        assert_eq!(pop(&api, "?namespace=a&").await.status, 200);
    }
}
