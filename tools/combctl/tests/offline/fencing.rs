//! Fencing tokens across restarts, restores and salvage.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::ctl;
use crate::setups::target;

async fn send(daemon: &Arc<Daemon>, path: &str, operation: Value) -> Value {
    let response = Api::of(Arc::clone(daemon)).post(path, &json!({"operations": [operation]})).await;
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["results"][0].take()
}

async fn acquire(daemon: &Arc<Daemon>) -> u64 {
    let operation = json!({"op": "acquire", "name": "leader", "owner": "me", "ttlSeconds": 3600});
    send(daemon, "/api/v1/locks", operation).await["token"].as_u64().unwrap()
}

async fn release(daemon: &Arc<Daemon>, token: u64) {
    let operation = json!({"op": "release", "name": "leader", "token": token});
    assert_eq!(send(daemon, "/api/v1/locks", operation).await["released"], true);
}

#[tokio::test]
async fn a_restart_keeps_permits_and_later_tokens_are_higher() {
    let (daemon, mut highest) = (Arc::new(Daemon::start(SMALL_FILES)), 0);
    for is_killed in [true, false, true] {
        let restart = || {
            if is_killed {
                daemon.kill();
            } else {
                daemon.terminate(Duration::from_secs(60));
            }
            daemon.restart();
        };
        let token = acquire(&daemon).await;
        assert!(token > highest);
        highest = token;
        restart();
        assert_eq!(acquire(&daemon).await, token);
        release(&daemon, token).await;
        restart();
    }
}

#[tokio::test]
async fn a_restore_neither_revives_nor_reissues_an_old_token() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let old = acquire(&daemon).await;
    let seq = Api::of(Arc::clone(&daemon)).health().await["raft"]["commit"].to_string();
    let ((_home, backup), data) = (target(), daemon.data());
    assert_eq!(ctl(&data, &["backup", backup.to_str().unwrap()]).status, 0);
    let mut highest = old;
    for _ in 0..5 {
        release(&daemon, highest).await;
        highest = acquire(&daemon).await;
    }
    daemon.kill();
    for (source, command, flags) in
        [(&backup, "restore", &[][..]), (&data, "restore", &["--to-seq", &seq]), (&backup, "salvage", &[])]
    {
        let (_home, path) = target();
        let made = ctl(source, &[&[command, path.to_str().unwrap()], flags].concat());
        assert_eq!(made.status, 0, "{made:?}");
        let restored = Arc::new(Daemon::start_on(&path, SMALL_FILES));
        let guard = json!({"op": "check", "ns": "queen-locks", "key": "leader#0", "expect": old});
        assert_eq!(send(&restored, "/api/v1/kv", guard).await["applied"], false, "{command} {flags:?}");
        let token = acquire(&restored).await;
        assert!(token > highest, "{command} {flags:?}");
        highest = token;
    }
}
