//! `Comb-Revision`, and the other ways in which a change applies only to what was seen.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use testkit::lane::Lane;

/// Sends `METHOD PATH [BODY]`, in which Q, G and P are the lane's names. Returns the status, the body and the revision.
async fn call(lane: &Lane, request: &str, revision: Option<&str>) -> (u16, Value, Option<String>) {
    let request =
        request.replace("$Q", &lane.queue).replace("$G", &lane.group).replace("$P", &lane.partition);
    let mut parts = request.splitn(3, ' ');
    let (method, path) = (parts.next().unwrap().parse().unwrap(), parts.next().unwrap());
    let prefix = if path.starts_with('/') { "" } else { "/api/v1/" };
    let url = format!("{}{prefix}{path}", lane.api.daemon.url());
    let mut builder = reqwest::Client::new().request(method, url).body(parts.next().unwrap_or("").to_owned());
    if let Some(revision) = revision {
        builder = builder.header("comb-revision", revision);
    }
    let response = builder.send().await.unwrap();
    let revision = response.headers().get("comb-revision").map(|value| value.to_str().unwrap().to_owned());
    (response.status().as_u16(), response.json().await.unwrap_or_default(), revision)
}

async fn ok(lane: &Lane, request: &str) -> Value {
    let (status, body, _) = call(lane, request, None).await;
    assert!(status < 300, "{request}: {status} {body}");
    body
}

async fn revision(lane: &Lane, read: &str) -> String {
    let (status, body, revision) = call(lane, read, Some("?")).await;
    revision.unwrap_or_else(|| panic!("{read}: {status} {body}"))
}

const PUSH: &str = r#"POST push {"items":[{"queue":"$Q","partition":"$P","payload":1}]}"#;
const QUEUE: &str = "GET resources/queues/$Q";
const PARTITION: &str = "GET resources/queues/$Q/partitions/$P";
const DELETE_PARTITION: &str = "DELETE resources/queues/$Q/partitions/$P";
const OPTIONS: &str = r#"POST configure/preview {"queue":"$Q"}"#;
const CONFIGURE: &str = r#"POST configure {"queue":"$Q","options":{"leaseTime":9}}"#;
const POLICY: &str = r#"PUT policies/$Q {"queues":["$Q"],"priority":1}"#;
const OTHER_POLICY: &str = r#"PUT policies/$Q {"queues":["$Q"],"priority":2}"#;
const GROUP: &str = "GET consumer-groups/$G/queues/$Q/limits";
const PAUSE: &str = r#"POST consumer-groups/$G/queues/$Q/pause {"reason":"another operator"}"#;
const LIMIT: &str = r#"PUT consumer-groups/$G/queues/$Q/limits {"concurrency":2}"#;
const HEAD: &str = "GET consumer-groups/$G/queues/$Q/partitions/$P";
const ADVANCE: &str = r#"POST consumer-groups/$G/queues/$Q/partitions/$P/seek {"offset":2}"#;
const REWIND: &str = r#"POST consumer-groups/$G/queues/$Q/partitions/$P/seek {"offset":0}"#;
const TIMER: &str = r#"POST timers [{"op":"schedule","queue":"$Q","timerKey":"k","txn":"t1","delayMs":900000,"payload":"MQ=="}]"#;
const OTHER_TIMER: &str = r#"POST timers [{"op":"schedule","queue":"$Q","timerKey":"k","txn":"t2","delayMs":900000,"payload":"Mg=="}]"#;
const SCHEDULE: &str = r#"PUT schedules/$Q/s {"everySeconds":9000,"payload":1}"#;
const OTHER_SCHEDULE: &str = r#"PUT schedules/$Q/s {"everySeconds":9000,"payload":2}"#;
const STREAM: &str = r#"POST /streams/v1/queries {"name":"$Q","source_queue":"$Q","config_hash":"1"}"#;
const OTHER_STREAM: &str =
    r#"POST /streams/v1/queries {"name":"$Q","source_queue":"$Q","config_hash":"2","reset":true}"#;
const EPHEMERAL: &str = r#"POST ephemeral/push {"queue":"$Q","messages":[{"payload":1}]}"#;
const DEPTH: &str = "GET ephemeral/queues/$Q/depth";

/// The operation's id, a request that prepares the case, the read, what happens after it, and the change.
#[rustfmt::skip]
const CASES: &[[&str; 5]] = &[
    ["deleteQueue", PUSH, QUEUE, PUSH, "DELETE resources/queues/$Q"],
    ["deleteQueue", PUSH, QUEUE, TIMER, "DELETE resources/queues/$Q"],
    ["deleteQueue", PUSH, QUEUE, SCHEDULE, "DELETE resources/queues/$Q"],
    ["deleteQueue", PUSH, QUEUE, "GET pop/queue/$Q?consumerGroup=new", "DELETE resources/queues/$Q"],
    ["deletePartition", PUSH, PARTITION, PUSH, DELETE_PARTITION],
    ["deletePartition", PUSH, PARTITION, "POST consumer-groups/$G/queues/$Q/partitions/$P/dead-letter", DELETE_PARTITION],
    ["configureQueue", PUSH, OPTIONS, r#"POST configure {"queue":"$Q","options":{"retryLimit":7}}"#, CONFIGURE],
    ["putPolicy", POLICY, "GET policies/$Q", OTHER_POLICY, POLICY],
    ["putPolicy", PUSH, r#"PUT policies/$Q?dryRun=true {"queues":["$Q"]}"#, OTHER_POLICY, POLICY],
    ["deletePolicy", POLICY, "GET policies/$Q", OTHER_POLICY, "DELETE policies/$Q"],
    ["pauseConsumerGroup", PUSH, GROUP, PAUSE, "POST consumer-groups/$G/queues/$Q/pause"],
    ["resumeConsumerGroup", "POST consumer-groups/$G/queues/$Q/pause", GROUP, PAUSE, "POST consumer-groups/$G/queues/$Q/resume"],
    ["setGroupLimits", PUSH, GROUP, LIMIT, r#"PUT consumer-groups/$G/queues/$Q/limits {"ratePerSecond":5}"#],
    ["deleteConsumerGroupFromQueue", PUSH, GROUP, "DELETE consumer-groups/$G/queues/$Q?deleteMetadata=false", "DELETE consumer-groups/$G/queues/$Q"],
    ["seekQueue", PUSH, r#"POST consumer-groups/$G/queues/$Q/seek?dryRun=true {"toEnd":true}"#, PUSH, r#"POST consumer-groups/$G/queues/$Q/seek {"toEnd":true}"#],
    ["seekPartition", PUSH, r#"POST consumer-groups/$G/queues/$Q/partitions/$P/seek?dryRun=true {"offset":2}"#, REWIND, ADVANCE],
    ["retryPartition", PUSH, HEAD, ADVANCE, "POST consumer-groups/$G/queues/$Q/partitions/$P/retry"],
    ["releasePartition", PUSH, HEAD, ADVANCE, "POST consumer-groups/$G/queues/$Q/partitions/$P/release"],
    ["deadLetterFirstMessage", PUSH, HEAD, ADVANCE, "POST consumer-groups/$G/queues/$Q/partitions/$P/dead-letter"],
    ["cancelTimer", TIMER, "GET timers/$Q/k", OTHER_TIMER, "DELETE timers/$Q/k"],
    ["setSchedule", SCHEDULE, "GET schedules/$Q/s", OTHER_SCHEDULE, SCHEDULE],
    ["deleteSchedule", SCHEDULE, "GET schedules/$Q/s", OTHER_SCHEDULE, "DELETE schedules/$Q/s"],
    ["pauseSchedule", SCHEDULE, "GET schedules/$Q/s", OTHER_SCHEDULE, "POST schedules/$Q/s/pause"],
    ["resumeSchedule", SCHEDULE, "GET schedules/$Q/s", "POST schedules/$Q/s/pause", "POST schedules/$Q/s/resume"],
    ["runSchedule", SCHEDULE, "GET schedules/$Q/s", OTHER_SCHEDULE, "POST schedules/$Q/s/run"],
    ["deleteStream", STREAM, "GET streams/$Q", OTHER_STREAM, "DELETE streams/$Q"],
    ["resetEphemeralQueue", EPHEMERAL, DEPTH, EPHEMERAL, r#"POST ephemeral/reset {"queue":"$Q"}"#],
    ["deleteEphemeralQueue", EPHEMERAL, DEPTH, EPHEMERAL, "DELETE ephemeral/queue/$Q"],
];

/// A partition with two messages, of which the group has completed the first.
async fn started() -> Lane {
    let lane = Lane::with("revision", &["a", "b"]).await;
    lane.complete(&lane.pop(1).await).await;
    lane
}

#[tokio::test]
async fn a_change_fails_if_its_object_has_changed_and_succeeds_after_another_read() {
    for [id, prepare, read, interference, change] in CASES {
        let lane = started().await;
        ok(&lane, prepare).await;
        let seen = revision(&lane, read).await;
        ok(&lane, interference).await;
        let current = revision(&lane, read).await;
        let (status, body, _) = call(&lane, change, Some(&seen)).await;
        assert_eq!(
            (status, &body["code"]),
            (412, &json!("precondition_failed")),
            "{id} after {interference}: {body}"
        );
        assert_eq!(revision(&lane, read).await, current, "{id}");
        let (status, body, _) = call(&lane, change, Some(&current)).await;
        assert_eq!(status, 200, "{id}: {body}");
        call(&lane, "DELETE policies/$Q", None).await;
    }
}

#[tokio::test]
async fn every_change_that_takes_a_revision_has_a_case() {
    let document = ok(&Lane::new("revision"), "GET /openapi.json").await;
    let operations =
        document["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap());
    let conditional = operations.filter(|(_, it)| {
        it["parameters"].to_string().contains("Comb-Revision") && it["x-comb-level"] != "read-only"
    });
    let declared: BTreeSet<_> = conditional.map(|(_, it)| it["operationId"].as_str().unwrap()).collect();
    assert_eq!(declared, CASES.iter().map(|case| case[0]).collect());
}

#[tokio::test]
async fn of_simultaneous_changes_at_one_revision_only_one_is_made() {
    let lane = started().await;
    for round in 0..10 {
        let seen = revision(&lane, OPTIONS).await;
        let requests: Vec<_> = (1..=8)
            .map(|writer| CONFIGURE.replace(":9", &format!(":{}", 100 + 10 * round + writer)))
            .collect();
        let results =
            futures_util::future::join_all(requests.iter().map(|it| call(&lane, it, Some(&seen)))).await;
        let mut statuses: Vec<_> = results.iter().map(|(status, ..)| *status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 412, 412, 412, 412, 412, 412, 412]);
    }
}

#[tokio::test]
async fn the_progress_of_workers_and_schedules_fails_no_change() {
    let lane = started().await;
    ok(&lane, SCHEDULE).await;
    let preview = r#"POST consumer-groups/$G/queues/$Q/seek?dryRun=true {"toEnd":true}"#;
    let seek =
        format!(r#"consumer-groups/$G/queues/$Q/seek {{"timestamp":{}}}"#, ok(&lane, preview).await["now"]);
    let (dry_run, seek) =
        (format!("POST {}", seek.replace("seek ", "seek?dryRun=true ")), format!("POST {seek}"));
    let cases = [
        (&*dry_run, &*seek),
        (OPTIONS, CONFIGURE),
        ("GET schedules/$Q/s", "DELETE schedules/$Q/s"),
        (GROUP, LIMIT),
    ];
    let mut seen = Vec::new();
    for (read, _) in cases {
        seen.push(revision(&lane, read).await);
    }
    lane.push(&["later"]).await;
    lane.complete(&lane.pop(1).await).await;
    ok(&lane, "POST schedules/$Q/s/run").await;
    for ((_, change), seen) in cases.iter().zip(&seen) {
        let (status, body, _) = call(&lane, change, Some(seen)).await;
        assert_eq!(status, 200, "{change}: {body}");
    }
    assert_eq!(lane.pop(1).await.ids(), ["later"]);
}

#[tokio::test]
async fn a_revision_is_never_ignored() {
    let lane = started().await;
    let seen = revision(&lane, PARTITION).await;
    for (request, revision, expected) in [
        (DELETE_PARTITION, "", 412),
        (DELETE_PARTITION, "\"7\"", 412),
        ("DELETE resources/queues/$Q", &seen, 412),
        (DELETE_PARTITION, "?", 400),
        ("DELETE dlq?queue=$Q", &seen, 400),
        ("DELETE consumer-groups/$G", &seen, 400),
        (r#"POST configure/batch {"queues":[{"queue":"$Q"}]}"#, &seen, 400),
        (PUSH, &seen, 400),
    ] {
        let (status, body, _) = call(&lane, request, Some(revision)).await;
        assert!(
            status == expected && body.to_string().to_lowercase().contains("comb-revision"),
            "{request}: {body}"
        );
    }
    assert_eq!(lane.ids().await, ["b"]);
}

#[tokio::test]
async fn a_dry_run_counts_what_a_seek_skips_and_repeats_in_every_partition() {
    let lane = started().await;
    let items: Vec<_> =
        (0..700).map(|n| json!({"queue": lane.queue, "partition": format!("p{n}"), "payload": n})).collect();
    lane.api.push_items(items.into()).await;
    let dry_run = async |body: &str| {
        let preview = ok(&lane, &format!("POST consumer-groups/$G/queues/$Q/seek?dryRun=true {body}")).await;
        ["partitions", "skipped", "redelivered"].map(|key| preview[key].as_u64().unwrap())
    };
    assert_eq!(dry_run(r#"{"timestamp":"2999-01-01T00:00:00Z"}"#).await, [701, 701, 0]);
    assert_eq!(dry_run(r#"{"timestamp":"2020-01-01T00:00:00Z"}"#).await, [1, 0, 1]);
    assert_eq!(lane.ids().await, ["b"]);
}

#[tokio::test]
async fn a_preview_counts_the_unread_messages_that_a_retention_expires() {
    let lane = started().await;
    let preview =
        r#"POST configure/preview {"queue":"$Q","options":{"retentionEnabled":true,"retentionSeconds":1}}"#;
    let old = async || Some(ok(&lane, preview).await["expiring"].clone()).filter(|it| it["messages"] == 2);
    assert_eq!(testkit::wait::eventually(old).await["unread"], 1);
}

#[tokio::test]
async fn a_purge_selects_an_exact_error_or_one_dead_letter() {
    let lane = Lane::with("revision", &["a", "b", "c", "d"]).await;
    for (id, error) in [("a", "timeout"), ("b", "timeout while reading"), ("c", "timeout"), ("d", "other")] {
        let popped = lane.pop(1).await;
        let message = &popped.messages[0];
        let ack = json!({"transactionId": id, "partitionId": message.partition_id, "leaseId": message.lease_id, "status": "dlq", "error": error});
        lane.ack_raw(json!([ack])).await;
    }
    let errors = ok(&lane, "GET console/dead-letters?queue=$Q").await;
    assert_eq!((&errors["rows"][0]["error"], &errors["rows"][0]["count"]), (&json!("timeout"), &json!(2)));
    let exact = format!("dlq?queue=$Q&errorHash={}", errors["rows"][0]["errorHash"].as_str().unwrap());
    assert_eq!(ok(&lane, &format!("GET {exact}")).await["total"], 2);
    assert_eq!(ok(&lane, &format!("DELETE {exact}")).await["deleted"], 2);
    let newest = ok(&lane, "GET dlq?queue=$Q").await["messages"][0]["id"].as_str().unwrap().to_owned();
    assert_eq!(ok(&lane, &format!("DELETE dlq?queue=$Q&id={newest}")).await["deleted"], 1);
    let left: Vec<_> = lane.dead_letters().await.into_iter().map(|it| it.transaction_id).collect();
    assert_eq!(left, ["b"]);
}

#[tokio::test]
async fn a_write_can_keep_the_expiry_of_the_version_that_it_replaces() {
    let lane = Lane::new("revision");
    ok(&lane, r#"PUT kv/revisions/$Q {"value":1,"ttlSeconds":900}"#).await;
    let before = ok(&lane, "GET kv/revisions/$Q").await;
    let edit =
        format!(r#"PUT kv/revisions/$Q {{"value":2,"keepExpiry":true,"expect":{}}}"#, before["version"]);
    assert_eq!(ok(&lane, &edit).await["applied"], true);
    let after = ok(&lane, "GET kv/revisions/$Q").await;
    assert_eq!((&after["value"], &after["expiresAt"]), (&json!(2), &before["expiresAt"]));
    assert_eq!(ok(&lane, &edit).await["applied"], false);
    for fields in ["", r#","expect":0"#, r#","expect":5,"forever":true"#] {
        let request = format!(r#"PUT kv/revisions/$Q {{"value":2,"keepExpiry":true{fields}}}"#);
        assert_eq!(call(&lane, &request, None).await.0, 400, "{request}");
    }
}
