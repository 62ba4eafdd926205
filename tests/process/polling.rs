//! Polling for a single client changes no result, and ends when the client stops.

use std::sync::Arc;

use testkit::lane::Lane;
use testkit::{Daemon, wait};

fn storage_thread_sleeps(daemon: &Daemon) -> bool {
    let mut threads = std::fs::read_dir(format!("/proc/{}/task", daemon.pid())).unwrap().flatten();
    threads.any(|thread| {
        std::fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains("(storage) S"))
    })
}

#[tokio::test]
async fn pushes_of_a_single_client_are_durable_and_the_daemon_sleeps_afterwards() {
    let daemon = Arc::new(Daemon::start(&["--io-spin-us=10ms"]));
    let lane = Lane::on(Arc::clone(&daemon), "polling");
    let ids: Vec<String> = (0..300).map(|id| id.to_string()).collect();
    for id in &ids {
        lane.push(&[id]).await;
    }
    wait::until(async || storage_thread_sleeps(&daemon)).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(lane.pop(1000).await.ids(), ids);
}
