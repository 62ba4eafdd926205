//! The start-up of a worker library, and what its pops learn about deletions and restores.

use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::lane::{Lane, all_succeed};
use testkit::{Daemon, SMALL_FILES, wait};

fn consumer() -> Value {
    json!({"worker": {}})
}

fn effect(options: Value) -> Value {
    let mut effect = json!({"name": "charge", "timeoutMs": 10_000, "leaseSeconds": 30});
    effect.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    json!({"worker": {"effect": effect}})
}

fn with(mut body: Value, key: &str, value: impl Into<Value>) -> Value {
    body[key] = value.into();
    body
}

fn group_path(lane: &Lane) -> String {
    format!("/api/v1/consumer-groups/{}/queues/{}", lane.group, lane.queue)
}

fn contract_path(lane: &Lane) -> String {
    format!("/api/v1/contracts/{}/{}", lane.queue, lane.group)
}

async fn ask(lane: &Lane, body: &Value) -> Answer {
    lane.api.post(&format!("{}/register", group_path(lane)), body).await
}

#[track_caller]
fn ok(response: Answer) -> Value {
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

/// Returns the text of a 409 with this code.
#[track_caller]
fn conflict(response: &Answer, code: &str) -> String {
    assert_eq!((response.status.as_u16(), &response.json()["code"]), (409, &json!(code)), "{response:?}");
    response.json()["error"].as_str().unwrap().to_owned()
}

async fn is_registered(lane: &Lane) -> bool {
    !ok(ask(lane, &json!({})).await)["start"].is_null()
}

async fn finish(lane: &Lane) {
    lane.push(&["done"]).await;
    assert!(all_succeed(&lane.complete(&lane.pop(1).await).await));
}

#[derive(Clone)]
struct Worker {
    lane: Lane,
    started: Value,
}

impl Worker {
    async fn start(lane: &Lane, body: &Value) -> Worker {
        Worker { lane: lane.clone(), started: ok(ask(lane, body).await) }
    }

    fn on(&self, api: &Api) -> Worker {
        Worker { lane: Lane { api: api.clone(), ..self.lane.clone() }, ..self.clone() }
    }

    async fn send(&self, query: &str, body: &Value) -> Answer {
        let (Lane { api, queue, group, .. }, registration) = (&self.lane, &self.started["registration"]);
        let query = format!("consumerGroup={group}&registration={}&{query}", registration.as_str().unwrap());
        api.post(&format!("/api/v1/ack-and-pop/queue/{queue}?{query}"), body).await
    }

    /// The code with which a pop is rejected, or `ok`.
    async fn verdict(&self) -> String {
        let response = self.send("", &json!({})).await;
        assert!([200, 409].contains(&response.status.as_u16()), "{response:?}");
        response.json()["code"].as_str().unwrap_or("ok").to_owned()
    }

    /// Starts a poll that outlasts the client's timeout unless it is woken.
    async fn park(&self) -> tokio::task::JoinHandle<Answer> {
        let worker = self.clone();
        let poll = tokio::spawn(async move { worker.send("wait=true&timeout=60000", &json!({})).await });
        let limits = format!("{}/limits", group_path(&self.lane));
        wait::until(async || self.lane.api.get(&limits).await.json()["waitingWorkers"] == 1).await;
        poll
    }
}

#[tokio::test]
async fn a_new_group_must_state_its_start_once_another_has_finished_messages() {
    let old = Lane::with("start", &["waiting"]).await.group("old");
    Worker::start(&old, &consumer()).await;
    assert_eq!(Worker::start(&old.group("early"), &consumer()).await.started["start"], "all");
    finish(&old).await;

    let new = old.group("new");
    for (lane, body) in
        [(&new, consumer()), (&new, effect(json!({}))), (&old.group("__QUEUE_MODE__"), consumer())]
    {
        let text = conflict(&ask(lane, &body).await, "start_required");
        assert!(["\"old\"", "start", "combctl groups rename"].iter().all(|it| text.contains(it)), "{text}");
        let dry = ok(ask(lane, &with(body, "dryRun", true)).await);
        assert_eq!(dry, json!({"start": null, "startRequired": text}));
        assert!(!is_registered(lane).await);
    }
    assert_eq!(new.api.get(&contract_path(&new)).await.status, 404);
    assert_eq!(ask(&old.group("__QUEUE_MODE__"), &with(consumer(), "start", "new")).await.status, 400);

    let stated = with(consumer(), "start", "new");
    let dry = ok(ask(&new, &with(stated.clone(), "dryRun", true)).await);
    assert_eq!(dry, json!({"start": null, "startRequired": null}));
    let start = ok(ask(&new, &stated).await)["start"].take();
    assert_eq!(ok(ask(&new, &consumer()).await)["start"], start);
    assert_eq!(ok(ask(&old.group("copy"), &with(consumer(), "start", start.clone())).await)["start"], start);
    let together = json!({"worker": {"otherGroups": ["zebra", "old"]}});
    assert_eq!(ok(ask(&old.group("sibling"), &together).await)["start"], "all");
}

#[tokio::test]
async fn an_effect_must_state_its_start_after_a_group_with_a_contract_was_deleted() {
    let lane = Lane::new("start");
    let body = effect(json!({"repeatable": true}));
    let worker = Worker::start(&lane, &body).await;
    lane.push(&["charged"]).await;
    let message = ok(worker.send("reserve=true", &json!({})).await)["pop"]["messages"][0].take();
    let operation = &message["operation"];
    let confirm = json!({"step": "confirm", "operationId": operation["id"], "ownerToken": operation["ownerToken"],
        "fence": operation["fence"], "resultId": "ch_4711"});
    let ack = json!({"transactionId": "charged", "partitionId": message["partitionId"], "leaseId": message["leaseId"]});
    let reported = ok(worker.send("", &json!({"steps": [confirm], "acknowledgments": [ack]})).await);
    assert_eq!(reported["acks"][0]["success"], true, "{reported}");
    ok(lane.api.delete(&group_path(&lane)).await);

    for lane in [&lane, &lane.group("other")] {
        assert!(conflict(&ask(lane, &body).await, "start_required").contains("was deleted"));
    }
    ok(ask(&lane.group("reader"), &consumer()).await);
    ok(ask(&lane, &with(body, "start", "new")).await);
}

#[tokio::test]
async fn a_new_contract_follows_from_the_options() {
    let started = ok(ask(&Lane::new("start"), &effect(json!({}))).await)["effect"].take();
    let contract = &started["contract"];
    assert_eq!([&started["version"], &started["graceMs"], &started["attemptSeconds"]], [1, 120_000, 131]);
    assert_eq!([&contract["attemptMaxSeconds"], &contract["terminal"]["afterAttempts"]], [131, 10]);
    assert_eq!([&contract["requiredEffect"], &contract["localCommit"]], ["charge", "none"]);
    assert_eq!([&contract["evidence"]["requireResultId"], &started["mayReconcile"]], [true; 2]);
    for (options, pointer, value) in [
        (json!({}), "/indeterminate/order", "park"),
        (json!({"lookup": true}), "/indeterminate/order", "block_named"),
        (json!({"lookup": true, "ordered": false}), "/indeterminate/order", "park"),
        (json!({"lookup": true, "ordered": true}), "/indeterminate/order", "block"),
        (json!({"repeatable": true}), "/attempt", "optional"),
        (json!({"handoff": true}), "/commitBoundary", "pending_effect"),
        (json!({"confirmed": true}), "/localCommit", "required"),
        (json!({"failed": true}), "/failureStep", "required"),
        (json!({"source": "bank"}), "/evidence/source", "bank"),
        (json!({"contract": {"operationKey": "/id"}}), "/operationKey", "/id"),
    ] {
        let (lane, body) = (Lane::new("start"), effect(options));
        let first = ok(ask(&lane, &body).await);
        assert_eq!(first["effect"]["contract"].pointer(pointer).unwrap(), value, "{body}");
        assert_eq!(ok(ask(&lane, &body).await), first);
        assert_eq!(ok(lane.api.put(&contract_path(&lane), &first["effect"]["contract"]).await)["version"], 1);
    }
}

#[tokio::test]
async fn invalid_options_store_nothing() {
    let lane = Lane::new("start");
    for (options, words) in [
        (json!({"handoff": true, "confirmed": true}), "would never run"),
        (json!({"handoff": true, "failed": true}), "cannot have a failed step"),
        (json!({"ordered": true, "contract": {"indeterminate": {"order": "park"}}}), "contradicts"),
        (json!({"contract": {"start": "new"}}), "start option"),
        (json!({"contract": {"lease": {"max": 1}}}), "max is not supported"),
        (json!({"contract": {"operationKey": "id"}}), "JSON pointer"),
        (json!({"confirmed": true, "contract": {"localCommit": "none"}}), "remove localCommit"),
        (json!({"contract": {"failureStep": "required"}}), "register a failed step"),
        (json!({"contract": {"attemptMaxSeconds": 10}}), "less than timeout plus grace"),
        (json!({"graceMs": 51_000, "contract": {"attemptMaxSeconds": "1m"}}), "less than timeout plus grace"),
        (json!({"lookup": true, "contract": {"attemptMaxSeconds": 60}}), "less than timeout plus grace"),
    ] {
        let text = conflict(&ask(&lane, &effect(options)).await, "contract_mismatch");
        assert!(text.contains(words), "{text}");
    }
    for options in
        [json!({"timeoutMs": 0}), json!({"graceMs": -1}), json!({"name": null}), json!({"contract": 1})]
    {
        assert_eq!(ask(&lane, &effect(options)).await.status, 400);
    }
    assert_eq!(lane.api.get(&format!("/api/v1/resources/queues/{}", lane.queue)).await.status, 404);

    lane.configure(json!({"retentionEnabled": true, "retentionSeconds": 7200})).await;
    let short = effect(json!({"contract": {"retentionHorizonSeconds": "1h"}}));
    conflict(&ask(&lane, &short).await, "contract_mismatch");
    assert!(!is_registered(&lane).await);
}

#[tokio::test]
async fn an_existing_contract_is_compared_and_only_an_update_changes_it() {
    let lane = Lane::new("start");
    let stored = json!({"evidence": {"source": "bank"}, "attemptMaxSeconds": 20, "providerDedupSeconds": 5400,
        "privacy": {"forbid": ["a", "b"]}, "terminal": {"afterAttempts": 3, "route": "park"}});
    ok(lane.api.put(&contract_path(&lane), &stored).await);
    let same = json!({"providerDedupSeconds": "1h 30m", "privacy": {"forbid": ["b", "a", "b"]}, "localCommit": "none"});
    let terms = ok(ask(&lane, &effect(json!({"contract": same}))).await)["effect"].take();
    assert_eq!([&terms["version"], &terms["graceMs"], &terms["attemptSeconds"]], [1, 120_000, 131]);
    let terms =
        ok(ask(&lane, &effect(json!({"contract": {"attemptMaxSeconds": 20}}))).await)["effect"].take();
    assert_eq!([&terms["graceMs"], &terms["attemptSeconds"]], [10_000, 20]);

    assert!(conflict(&ask(&lane, &consumer()).await, "contract_mismatch").contains("has a contract"));
    for (options, words) in [
        (json!({"contract": {"terminal": {"afterAttempts": 5}}}), "terminal.afterAttempts is 3, not 5"),
        (json!({"ordered": false}), "indeterminate.order is \"block\", not \"park\""),
        (json!({"source": "shop"}), "evidence.source"),
        (json!({"confirmed": true}), "skip the confirmed step"),
        (json!({"failed": true}), "skip the failed step"),
    ] {
        let text = conflict(&ask(&lane, &effect(options)).await, "contract_mismatch");
        assert!(text.contains(words) && text.contains("update_contract"), "{text}");
    }

    let fields = json!({"terminal": {"afterAttempts": 5}, "retryWithinProviderWindow": true});
    let update = effect(json!({"update": true, "confirmed": true, "contract": fields}));
    for _ in 0..2 {
        let terms = ok(ask(&lane, &update).await)["effect"].take();
        assert_eq!([&terms["version"], &terms["contract"]["attemptMaxSeconds"]], [2, 131]);
        assert_eq!(terms["contract"]["terminal"], json!({"afterAttempts": 5, "route": "park"}));
    }
    for (options, words) in [
        (json!({"update": true, "contract": {"retryWithinProviderWindow": true}}), "requires a local commit"),
        (json!({"update": true, "confirmed": true, "failed": true}), "has retryWithinProviderWindow"),
    ] {
        assert!(conflict(&ask(&lane, &effect(options)).await, "contract_mismatch").contains(words));
    }
    assert_eq!(ok(lane.api.get(&contract_path(&lane)).await)["version"], 2);
}

#[tokio::test]
async fn of_concurrent_starts_with_different_contracts_one_kind_wins() {
    for _ in 0..5 {
        let lane = Lane::new("start");
        let start = |index: usize| {
            let (lane, scope) = (lane.clone(), ["a", "b"][index % 2]);
            let body = with(effect(json!({"contract": {"operationScope": scope}})), "start", "new");
            tokio::spawn(async move { (scope, ask(&lane, &body).await) })
        };
        let mut responses = Vec::new();
        for task in (0..8).map(start).collect::<Vec<_>>() {
            responses.push(task.await.unwrap());
        }
        let settled = ok(ask(&lane, &effect(json!({}))).await);
        assert_eq!(settled["effect"]["version"], 1);
        for (scope, response) in responses {
            match settled["effect"]["contract"]["operationScope"] == scope {
                true => assert_eq!(ok(response), settled),
                false => drop(conflict(&response, "contract_mismatch")),
            }
        }
    }
}

#[tokio::test]
async fn a_pop_never_creates_a_deleted_group() {
    let lane = Lane::new("start");
    let worker = Worker::start(&lane, &consumer()).await;
    ok(lane.api.delete(&format!("{}?deleteMetadata=false", group_path(&lane))).await);
    assert_eq!(worker.verdict().await, "ok", "a reset keeps the group");

    let poll = worker.park().await;
    ok(lane.api.delete(&group_path(&lane)).await);
    conflict(&poll.await.unwrap(), "group_deleted");
    lane.push(&["a"]).await;
    let acks = json!({"acknowledgments": [{"transactionId": "a", "partitionId": "0"}]});
    let failure = ok(worker.send("", &acks).await)["popError"].take();
    assert_eq!((&failure["status"], &failure["code"]), (&json!(409), &json!("group_deleted")));
    assert!(!is_registered(&lane).await);

    Worker::start(&lane, &consumer()).await;
    assert_eq!(ok(worker.send("", &json!({})).await)["pop"]["messages"][0]["transactionId"], "a");
    let invalid = Worker { started: json!({"registration": "AAAA"}), ..worker };
    assert_eq!(invalid.send("", &json!({})).await.status, 400);
}

#[tokio::test]
async fn a_pop_tells_a_rename_and_the_deletion_of_its_queue_or_contract() {
    let lane = Lane::new("start").group(&testkit::unique("billing"));
    let worker = Worker::start(&lane, &effect(json!({}))).await;
    ok(lane.api.put(&contract_path(&lane), &json!({"operationScope": "changed on purpose"})).await);
    assert_eq!(worker.verdict().await, "ok");
    ok(lane.api.delete(&contract_path(&lane)).await);
    assert_eq!(worker.verdict().await, "no_contract");
    let second = Worker::start(&lane, &effect(json!({}))).await;
    assert_eq!(worker.verdict().await, "registration_lost");

    let poll = second.park().await;
    ok(lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await);
    assert_eq!(second.verdict().await, "registration_lost");
    lane.push(&["a"]).await;
    conflict(&poll.await.unwrap(), "registration_lost");
    assert!(!is_registered(&lane).await);

    let third = Worker::start(&lane, &effect(json!({}))).await;
    ok(lane.api.post(&format!("{}/rename", group_path(&lane)), &json!({"name": "payments"})).await);
    assert_eq!(third.verdict().await, "group_renamed");
    conflict(&ask(&lane, &effect(json!({}))).await, "group_renamed");
    ok(lane.api.delete(&format!("{}/former-name", group_path(&lane))).await);
    assert_eq!(third.verdict().await, "group_deleted");
}

#[tokio::test]
async fn a_restore_is_told_from_a_deletion_and_from_a_restart() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let lane = Lane::on(Arc::clone(&daemon), "start");
    let start = async |group: &str, body: Value| Worker::start(&lane.group(group), &body).await;
    let (kept, deleted) = (start("kept", effect(json!({}))).await, start("deleted", consumer()).await);
    start("rekeyed", effect(json!({}))).await;
    start("contracted", consumer()).await;
    start("former", consumer()).await;
    ok(lane.api.delete(&group_path(&deleted.lane)).await);

    let backup = tempfile::tempdir().unwrap();
    let copy = backup.path().join("data");
    daemon.kill();
    assert!(Command::new("cp").arg("-a").arg(daemon.data()).arg(&copy).status().unwrap().success());
    daemon.restart();
    assert_eq!([kept.verdict().await, deleted.verdict().await], ["ok", "group_deleted"]);

    let rekeyed =
        start("rekeyed", effect(json!({"update": true, "contract": {"operationKey": "/id"}}))).await;
    let rename = format!("{}/rename", group_path(&lane.group("former")));
    ok(lane.api.post(&rename, &json!({"name": "renamed"})).await);
    let lost = [
        start("new", consumer()).await,
        start("contracted", effect(json!({}))).await,
        start("renamed", consumer()).await,
    ];

    let api = Api::of(Arc::new(Daemon::start_on(&copy, SMALL_FILES)));
    // This group takes the id of one that was lost.
    Worker::start(&kept.on(&api).lane.group("unrelated"), &consumer()).await;
    for (worker, verdict) in [(&kept, "ok"), (&deleted, "group_deleted"), (&rekeyed, "contract_mismatch")] {
        assert_eq!(worker.on(&api).verdict().await, verdict);
    }
    for (worker, body) in lost.iter().zip([consumer(), effect(json!({})), consumer()]) {
        let worker = worker.on(&api);
        assert_eq!(worker.verdict().await, "registration_lost", "{}", worker.lane.group);
        let again = Worker::start(&worker.lane, &body).await;
        assert_eq!([worker.verdict().await, again.verdict().await], ["registration_lost", "ok"]);
        ok(api.delete(&group_path(&again.lane)).await);
        assert_eq!(again.verdict().await, "group_deleted");
    }
    ok(api.delete(&group_path(&kept.lane)).await);
    assert_eq!(kept.on(&api).verdict().await, "group_deleted");
}

#[tokio::test]
async fn a_name_in_a_path_can_be_written_in_base64() {
    let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
    // The names are "a/b", ".." and "~base64~".
    let (queue, partition, group) = ("~base64~YS9i", "%7Ebase64%7ELi4", "~base64~fmJhc2U2NH4");
    api.push_items(json!([{"queue": "a/b", "partition": "..", "transactionId": "1", "payload": 1}])).await;
    ok(api.put(&format!("/api/v1/contracts/{queue}/{group}"), &json!({})).await);
    let contract = ok(api.get("/api/v1/contracts?queue=a/b").await)["contracts"][0].take();
    assert_eq!(contract["group"], "~base64~");
    let popped =
        api.pop(&format!("/queue/{queue}/partition/{partition}"), &[("consumerGroup", "~base64~")]).await;
    assert_eq!(popped.ids(), ["1"]);
    for invalid in ["", "YS9i=", "Y", "_w", "a+b"] {
        assert_eq!(api.get(&format!("/api/v1/pop/queue/~base64~{invalid}")).await.status, 400, "{invalid}");
    }
}

#[tokio::test]
async fn work_that_is_leased_during_a_rename_is_acknowledged_under_the_old_name() {
    let lane = Lane::new("start").group(&testkit::unique("billing"));
    lane.push(&["a", "b"]).await;
    let (popped, name) = (lane.pop(1).await, testkit::unique("payments"));
    ok(lane.api.post(&format!("{}/rename", group_path(&lane)), &json!({"name": name})).await);
    assert!(testkit::lane::all_succeed(&lane.complete(&popped).await));
    assert_eq!(lane.group(&name).ids().await, ["b"]);
}
