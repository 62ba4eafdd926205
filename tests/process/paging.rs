//! A daemon with room for two partitions gives the same responses as one that has all of them in memory.

use std::ops::Range;
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::cluster::{eventually, metric};
use testkit::lane::all_succeed;
use testkit::{Daemon, SMALL_FILES};

const PARTITIONS: usize = 24;
const ALL: Range<usize> = 0..PARTITIONS;

/// One daemon, and what it has responded.
struct Script {
    api: Api,
    is_paged: bool,
    results: Vec<(String, Value)>,
    loads: f64,
}

/// Removes generated ids, times, and the count of segments, which are sealed earlier when partitions must leave memory.
fn comparable(value: Value) -> Value {
    let varies = |key: &str| {
        let key = key.to_lowercase().replace('_', "");
        [
            "id",
            "messageid",
            "partitionid",
            "queueid",
            "oldestmessage",
            "newestmessage",
            "lastactivity",
            "txnhash",
            "deadletterid",
            "segments",
        ]
        .contains(&&*key)
            || ["at", "seconds", "timelag", "timestamp", "since"].iter().any(|end| key.ends_with(end))
    };
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(key, _)| !varies(key))
            .map(|(key, it)| (key, comparable(it)))
            .collect(),
        Value::Array(mut items) => {
            // Unregistered groups are listed by a hash that differs between logs.
            items.sort_by_key(|item| (item["registered"] == false).then(|| item["name"].to_string()));
            items.into_iter().map(comparable).collect()
        }
        other => other,
    }
}

impl Script {
    fn record(&mut self, request: &str, answer: &Answer, status: u16) -> Value {
        assert_eq!(answer.status, status, "{request}, paged: {}: {answer:?}", self.is_paged);
        self.results.push((request.to_owned(), comparable(answer.json())));
        answer.json()
    }

    async fn get(&mut self, path: &str) -> Value {
        self.record(path, &self.api.get(&format!("/api/v1/{path}")).await, 200)
    }

    async fn post(&mut self, path: &str, body: Value) -> Value {
        self.record(path, &self.api.post(&format!("/api/v1/{path}"), &body).await, 200)
    }

    async fn delete(&mut self, path: &str) {
        self.record(path, &self.api.delete(&format!("/api/v1/{path}")).await, 200);
    }

    /// Pushes the message `{id}{n}` to each partition `p{n}`.
    async fn push(&mut self, partitions: Range<usize>, id: &str, status: u16) -> Value {
        let item = |n| json!({"queue": "q", "partition": format!("p{n}"), "transactionId": format!("{id}{n}"), "payload": {"n": n}});
        let body = json!({"items": partitions.map(item).collect::<Value>()});
        self.record("push", &self.api.post("/api/v1/push", &body).await, status)
    }

    /// Completes all that a group can receive, and returns how much. Only the order within a partition is compared.
    async fn drain(&mut self, group: &str) -> usize {
        let query =
            [("consumerGroup", group), ("subscriptionMode", "all"), ("batch", "20"), ("partitions", "5")];
        let mut received = Vec::new();
        loop {
            let messages = self.api.pop("/queue/q", &query).await.messages;
            if messages.is_empty() {
                break;
            }
            let acks = messages.iter().map(|it| {
                json!({"transactionId": it.transaction_id, "partitionId": it.partition_id, "leaseId": it.lease_id, "status": "completed"})
            });
            let body = json!({"consumerGroup": group, "acknowledgments": acks.collect::<Value>()});
            assert!(all_succeed(&self.api.ack("/api/v1/ack/batch", &body).await));
            received
                .extend(messages.into_iter().map(|it| (it.partition, it.offset, it.transaction_id, it.data)));
        }
        received.sort_by(|a, b| a.0.cmp(&b.0));
        self.results.push((format!("drain {group}"), json!(received)));
        received.len()
    }

    /// Waits until nearly all partitions are on disk, and records the counts and the lag.
    async fn count(&mut self) {
        if self.is_paged {
            let least = (PARTITIONS - 4) as f64;
            eventually(async || (metric(&self.api, "queen_stored_partitions").await >= least).then_some(()))
                .await;
        }
        for path in ["resources/queues/q/depth", "resources/queues/q", "consumer-groups"] {
            self.get(path).await;
        }
    }

    async fn kill(&mut self) {
        self.loads += metric(&self.api, "queen_partition_loads_total").await;
        assert!(metric(&self.api, "queen_partition_blocking_loads_total").await < 1.0, "a load blocked");
        self.api.daemon.kill();
    }

    async fn restart(&mut self) {
        self.count().await;
        self.kill().await;
        self.api.daemon.restart();
        self.count().await;
    }
}

/// Runs the steps on both daemons, after pushing the messages `a{n}` to a queue with these options.
async fn compare(options: Value, steps: impl AsyncFn(&mut Script)) {
    let run = async |flags: &[&str]| {
        let daemon = Daemon::start(&[SMALL_FILES, &["--log-retention-sweep-ms=200"], flags].concat());
        let api = Api::of(Arc::new(daemon));
        api.configure("q", options.clone()).await;
        let mut script = Script { api, is_paged: !flags.is_empty(), results: Vec::new(), loads: 0.0 };
        script.push(ALL, "a", 201).await;
        script.count().await;
        steps(&mut script).await;
        script.kill().await;
        assert_eq!(script.loads > 0.0, script.is_paged);
        script.results
    };
    let (resident, paged) = (run(&[]).await, run(&["--memory-partitions=2"]).await);
    assert_eq!(resident.len(), paged.len());
    for (step, ((request, expected), (_, actual))) in resident.iter().zip(&paged).enumerate() {
        assert_eq!(actual.to_string(), expected.to_string(), "step {step}: {request}");
    }
}

#[tokio::test]
async fn duplicates_seeks_new_groups_and_deletions() {
    compare(json!({}), async |script| {
        assert_eq!(script.drain("g").await, PARTITIONS);
        script.push(0..10, "b", 201).await;
        script.restart().await;
        assert_eq!(script.push(ALL, "a", 201).await[7]["status"], "duplicate");
        assert_eq!(script.drain("new").await, PARTITIONS + 10);
        script.post("consumer-groups/g/queues/q/seek", json!({"toEnd": true})).await;
        script.post("consumer-groups/g/queues/q/partitions/p3/seek", json!({"offset": 0})).await;
        script.post("consumer-groups/new/queues/q/seek", json!({"timestamp": "2020-01-01T00:00:00Z"})).await;
        script.restart().await;
        assert_eq!((script.drain("g").await, script.drain("new").await), (2, PARTITIONS + 10));
        script.delete("consumer-groups/g").await;
        script.count().await;
        assert_eq!(script.drain("g").await, PARTITIONS + 10);
        script.delete("resources/queues/q").await;
        assert_eq!(script.push(ALL, "a", 201).await[7]["status"], "queued");
        script.restart().await;
        assert_eq!(script.drain("g").await, PARTITIONS);
    })
    .await;
}

#[tokio::test]
async fn searches_and_group_controls() {
    compare(json!({}), async |script| {
        script.drain("g").await;
        script.push(ALL, "b", 201).await;
        script.post("consumer-groups/g/queues/q/pause", json!({})).await;
        script.restart().await;
        assert_eq!(script.drain("g").await, 0);
        for (filter, found) in [("transactionId=b5", 1), ("queue=q&pointer=/n&value=9", 2)] {
            assert_eq!(
                script.get(&format!("messages?{filter}")).await["messages"].as_array().unwrap().len(),
                found
            );
        }
        script.get("consumer-groups/g/queues/q/partitions/p11").await;
        script.post("consumer-groups/g/queues/q/partitions/p13/dead-letter", json!({"offset": 1})).await;
        script.post("consumer-groups/g/queues/q/resume", json!({})).await;
        script.count().await;
        assert_eq!(script.drain("g").await, PARTITIONS - 1);
        assert_eq!(script.get("dlq?queue=q").await["total"], 1);
    })
    .await;
}

#[tokio::test]
async fn backlog_limits_and_quotas() {
    compare(json!({"maxBacklog": {"messages": PARTITIONS}}), async |script| {
        script.restart().await;
        assert_eq!(script.push(0..1, "b", 429).await["code"], "backlog_full");
        script.drain("g").await;
        let policy = json!({"queues": ["q"], "quotas": {"partitions": PARTITIONS}});
        assert!(script.api.put("/api/v1/policies/team", &policy).await.status.is_success());
        script.restart().await;
        script.get("policies/team").await;
        assert_eq!(script.push(PARTITIONS..PARTITIONS + 1, "b", 429).await["code"], "quota_exceeded");
        script.push(ALL, "b", 201).await;
        script.count().await;
        assert_eq!(script.push(0..1, "c", 429).await["code"], "backlog_full");
    })
    .await;
}

#[tokio::test]
async fn delays_and_retention() {
    compare(json!({"delayedProcessing": 3600}), async |script| {
        assert_eq!(script.drain("g").await, 0);
        script.restart().await;
        assert_eq!(script.drain("g").await, 0);
        script.api.configure("q", json!({"delayedProcessing": 1})).await;
        // The delay can end between two pops.
        let (recorded, mut received) = (script.results.len(), 0);
        eventually(async || {
            received += script.drain("g").await;
            (received == PARTITIONS).then_some(())
        })
        .await;
        script.results.truncate(recorded);
        script.push(0..10, "b", 201).await;
        script.count().await;

        let options =
            json!({"delayedProcessing": 0, "retentionEnabled": true, "completedRetentionSeconds": 1});
        script.api.configure("q", options).await;
        eventually(async || {
            let page = script.api.get("/api/v1/messages?queue=q").await.json();
            (page["messages"].as_array().unwrap().len() == 10).then_some(())
        })
        .await;
        script.restart().await;
        assert_eq!(script.drain("new").await, 10);
    })
    .await;
}

#[tokio::test]
async fn new_partitions_count_as_debt_and_a_small_debt_delays_no_push() {
    let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
    let item = |n| json!({"queue": "q", "partition": format!("p{n}"), "payload": n});
    let debt = r#"queen_background_debt{kind="tables"}"#;
    eventually(async || {
        api.push_items(ALL.map(item).collect()).await;
        (metric(&api, debt).await >= PARTITIONS as f64).then_some(())
    })
    .await;
    let limit = metric(&api, r#"queen_background_debt_limit{kind="index_files"}"#).await;
    assert_eq!((limit, metric(&api, "queen_push_delay_seconds_total").await), (6.0, 0.0));
}

#[tokio::test]
async fn stream_state_keeps_its_partition_in_memory() {
    compare(json!({}), async |script| {
        let post = async |path: &str, body: Value| {
            let response = script.api.post(&format!("/streams/v1/{path}"), &body).await;
            assert!(response.status.is_success(), "{path}: {response:?}");
            response.json()
        };
        let query = json!({"name": "s", "source_queue": "q", "config_hash": "1"});
        let query = post("queries", query).await["query_id"].take();
        let listed = script.api.get("/api/v1/resources/partitions?queue=q").await.json();
        for partition in listed["partitions"].as_array().unwrap() {
            let upsert = json!([{"type": "upsert", "key": "k", "value": 1}]);
            post("cycle", json!({"query_id": query, "partition_id": partition["id"], "state_ops": upsert}))
                .await;
        }
        // The gauge is updated periodically.
        eventually(async || (metric(&script.api, "queen_stored_partitions").await < 1.0).then_some(())).await;
        post("state/partitions", json!({"query_id": query})).await;
    })
    .await;
}

#[tokio::test]
async fn work_in_doubt_is_counted_in_partitions_that_the_summary_lacks() {
    compare(json!({}), async |script| {
        script.push(ALL, "b", 201).await;
        let contract = script.api.put("/api/v1/contracts/q/billing", &json!({})).await;
        assert!(contract.status.is_success(), "{contract:?}");
        let newest = script.api.get("/api/v1/messages?queue=q&transactionId=b0").await.json();
        script.restart().await;
        // The summary cannot tell where a group starts whose time lies among a partition's messages.
        let start = json!({"start": newest["messages"][0]["createdAt"]});
        script.api.ask("/api/v1/consumer-groups/audit/queues/q/register", &start).await;
        let report =
            script.api.ask("/api/v1/lost-interval", &json!({"by": "on-call", "reason": "rollback"})).await;
        assert_eq!(report["groups"][0]["undeliveredInDoubt"], 2 * PARTITIONS);
    })
    .await;
}
