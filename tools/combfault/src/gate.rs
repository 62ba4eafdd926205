//! Checks the promise of `combctl cluster status`: after exit status 0, the cluster survives the loss of any one node.

use testkit::chance::Chance;
use testkit::history::History;

use crate::clients::push_until_confirmed;
use crate::cluster::{Cluster, RECOVERY_TIMEOUT};
use crate::network::name;

/// Waits for exit status 0 from a random node, and at once kills a random node. Writes must continue without it.
pub(crate) async fn kill_when_healthy(cluster: &mut Cluster, history: &History, chance: &mut Chance) {
    let size = cluster.nodes.len();
    let status = cluster.status(chance.index(size), RECOVERY_TIMEOUT);
    assert!(status.status.success(), "the cluster did not recover: {status:?}");
    let victim = chance.index(size);
    cluster.mark(&format!("the status is healthy, and {} is killed", name(victim)));
    cluster.kill(victim);
    push_until_confirmed(&cluster.nodes[(victim + 1) % size], history).await;
    cluster.start(victim);
    cluster.wait_until_healthy().await;
}

/// With one of three nodes disabled, the loss of another would stop the cluster.
pub(crate) fn expect_degraded(cluster: &Cluster, through: usize) {
    if cluster.nodes.len() == 3 {
        let status = cluster.status(through, std::time::Duration::ZERO);
        assert_eq!(status.status.code(), Some(1), "the status hides a fault: {status:?}");
    }
}
