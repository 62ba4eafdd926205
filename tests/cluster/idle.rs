//! Idle consumers and reads write nothing on any node.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::json;
use tokio::task::{JoinSet, LocalSet};

use super::*;

/// Each line is a method, a path below `/api/v1/` and perhaps a body.
const SETUP: &str = r#"POST configure {"queue":"empty","namespace":"shop","task":"mail"}
POST configure {"queue":"delayed","options":{"delayedProcessing":3600}}
PUT contracts/paid/g {"requiredEffect":"one charge"}
POST push {"items":[{"queue":"delayed","payload":1},{"queue":"paused","transactionId":"a","payload":1}]}
POST push {"items":[{"queue":"limited","partition":"a","payload":1},{"queue":"limited","partition":"b","payload":1}]}
PUT consumer-groups/g/queues/limited/limits {"ratePerSecond":1,"concurrency":1}
POST consumer-groups/g/queues/paused/pause
GET pop/queue/limited?consumerGroup=g&subscriptionMode=all&leaseSeconds=3600
POST kv {"operations":[{"op":"put","ns":"carts","key":"a","value":1,"ttlSeconds":3600}]}
POST locks {"operations":[{"op":"acquire","name":"job","ttlSeconds":3600,"owner":"first"}]}
POST timers {"operations":[{"op":"schedule","queue":"empty","timerKey":"a","delayMs":3600000,"txn":"c","payload":"Mw=="}]}"#;

/// Each is sent as a short and as a long poll.
const POLLS: &str = r#"GET pop/queue/empty?batch=10
GET pop/queue/empty?consumerGroup=g&autoAck=true
GET pop/queue/empty?consumerGroup=new&subscriptionMode=new&partitions=8&frames=true
GET pop/queue/empty/partition/absent?consumerGroup=g
GET pop/queue/absent/partition/absent?consumerGroup=g
GET pop?namespace=shop&consumerGroup=g
GET pop?task=absent&consumerGroup=g
GET pop/queue/delayed?consumerGroup=g&subscriptionMode=all
GET pop/queue/paused?consumerGroup=g&subscriptionMode=all
GET pop/queue/limited?consumerGroup=g
GET pop/queue/paid?consumerGroup=g&reserve=true
POST ack-and-pop/queue/empty?consumerGroup=g {"acknowledgments":[]}
POST ack-and-pop/queue/paid?consumerGroup=g&reserve=true {}"#;

const READS: &str = r#"GET operations?queue=paid&settled=false
GET contracts/paid/g
GET resources/queues
GET resources/queues/limited/depth
GET consumer-groups
GET group-controls
GET messages?queue=paused
GET dlq?queue=paused
GET kv/carts/a
GET locks
GET timers/empty
GET streams
GET console/summary
GET ../../metrics/prometheus
GET ../../health
POST fetch {"entries":[{"queue":"paused","partition":"Default","offset":1}],"maxWaitMs":300}
POST partitions/changed {"entries":[{"queue":"paused"}]}
POST locks {"operations":[{"op":"acquire","name":"job","ttlSeconds":3600,"owner":"second"}]}
POST push {"items":[{"queue":"paused","transactionId":"a","payload":1}]}"#;

async fn send(api: Api, line: &str, query: &str) {
    let mut words = line.splitn(3, ' ');
    let (method, path) = (words.next().unwrap(), format!("/api/v1/{}{query}", words.next().unwrap()));
    let path = path.replace("/api/v1/../..", "");
    let body = words.next().map_or(json!({}), |body| serde_json::from_str(body).unwrap());
    let request = async || match method {
        "GET" => api.get(&path).await,
        "PUT" => api.put(&path, &body).await,
        _ => api.post(&path, &body).await,
    };
    // An overloaded machine can cause an election.
    let response = eventually(async || Some(request().await).filter(|response| response.status != 503)).await;
    assert!(response.status.is_success(), "{line}: {response:?}");
}

async fn read_through_every_node(cluster: &Cluster) {
    let (apis, polls) = (Vec::from_iter(cluster.nodes.iter().map(Node::api)), LocalSet::new());
    let mut waiting = JoinSet::new();
    for (line, api) in POLLS.lines().zip(apis.iter().cycle()) {
        waiting.spawn_local_on(send(api.clone(), line, "&wait=true&timeout=1200"), &polls);
    }
    let short = async {
        for (line, api) in POLLS.lines().chain(READS.lines()).zip(apis.iter().cycle()) {
            send(api.clone(), line, "").await;
        }
    };
    tokio::join!(polls.run_until(waiting.join_all()), short);
}

fn modified(path: &Path) -> Option<(SystemTime, PathBuf)> {
    match path.read_dir() {
        Ok(entries) => entries.filter_map(|entry| modified(&entry.ok()?.path())).max(),
        Err(_) => Some((path.metadata().ok()?.modified().ok()?, path.to_owned())),
    }
}

/// The bytes that the process has sent to a disk, and the last change of a file, which also works on tmpfs.
fn written(node: &Node) -> (u64, Option<(SystemTime, PathBuf)>) {
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.daemon.pid())).unwrap();
    let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap();
    (bytes.parse().unwrap(), modified(&node.daemon.data()))
}

#[tokio::test]
async fn idle_consumers_and_reads_write_no_byte_on_any_node() {
    let cluster = start(3, &[]).await;
    let api = cluster.leader().await.api();
    for line in SETUP.lines() {
        send(api.clone(), line, "").await;
    }
    let all = || Vec::from_iter(cluster.nodes.iter().map(written));
    // The first pass registers the groups, and the writes of the setup can end late. A request that writes fails every pass.
    let mut passes = vec![all()];
    while passes.last_chunk().is_none_or(|[before, after]| before != after) {
        assert!(passes.len() < 10, "{passes:#?}");
        read_through_every_node(&cluster).await;
        passes.push(all());
    }
    assert!(
        passes[0].iter().zip(all()).all(|(first, last)| *first != last),
        "the registrations were not counted"
    );
}
