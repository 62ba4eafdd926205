//! Clusters of real daemons on loopback.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod certificates;
mod failover;
mod forwarding;
mod idle;
mod limits;
mod members;
mod power_cut;
mod problems;
mod repair;
mod settings;
mod setup;
mod shards;
mod upgrade;

use std::time::Duration;

use comb_broker::config::Startup;
use comb_broker::runtime::broker_settings;
use serde_json::Value;
use testkit::SMALL_FILES;
use testkit::api::Api;
use testkit::cluster::{Cluster, Node, eventually, metric};
use testkit::lane::Lane;

const STOP_MAX: Duration = Duration::from_secs(40);

/// For tests in which leaders only hand over, so that no stall of the machine may count as a failure.
const NO_ELECTIONS: &str = "--cluster-election-ms=10000";

fn init(data: &std::path::Path, address: &str) {
    let arguments = ["combd"].iter().chain(SMALL_FILES).map(Into::into);
    let config = Startup::load(arguments, std::iter::empty()).unwrap().settings;
    comb_cluster::replication::init(data, address, &broker_settings(&config).engine).unwrap();
}

async fn start(size: usize, flags: &[&str]) -> Cluster {
    Cluster::start(size, flags, init).await
}

fn lane(node: &Node) -> Lane {
    Lane::on(node.daemon.clone(), "cluster")
}

/// The same queue through another node.
fn through(node: &Node, lane: &Lane) -> Lane {
    Lane { api: node.api(), ..lane.clone() }
}

async fn wait_for_polls(leader: &Node, count: f64) {
    let api = leader.api();
    eventually(async || (metric(&api, "queen_long_polls").await == count).then_some(())).await;
}

/// Starts a pop that waits for longer than a client of these tests does. Returns the ids.
fn long_poll(lane: &Lane) -> tokio::task::JoinHandle<Vec<String>> {
    let lane = lane.clone();
    tokio::spawn(async move {
        let popped = lane.pop_with(&[("wait", "true"), ("timeout", "120000")]).await;
        popped.messages.into_iter().map(|message| message.transaction_id).collect()
    })
}

async fn transfer(via: &Node, to: &Node) -> Value {
    let (api, body) = (via.api(), serde_json::json!({"to": to.address}));
    // The leader rejects this until it has heard that the node is ready.
    let request = async || Some(api.post("/api/v1/raft/transfer", &body).await).filter(|it| it.status != 409);
    let response = eventually(request).await;
    assert_eq!(response.status, 200, "{response:?}");
    to.wait_for(|status| status["role"] == "leader").await
}

/// SIGTERM, without blocking the test's other tasks.
async fn terminate(node: &Node) {
    let daemon = node.daemon.clone();
    let (status, _) = tokio::task::spawn_blocking(move || daemon.terminate(STOP_MAX)).await.unwrap();
    assert!(status.success(), "{status}");
}
