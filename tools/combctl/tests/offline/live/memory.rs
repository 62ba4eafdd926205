//! The memory budget in `combctl status`.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;
use super::problems::expect;

#[tokio::test]
async fn status_shows_the_memory_parts_and_says_when_growth_is_rejected() {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &["--memory-limit=64MiB"]].concat()));
    let lane = Lane::on(daemon, "memory");
    let cli = Cli::of(&lane);
    let idle = cli.feed("status", "", 0);
    assert!(idle.out.contains("MiB (setting)") && idle.out.contains("MEMORY PART"), "{idle:?}");
    assert!(!idle.error.contains("memory"), "{idle:?}");
    assert_eq!(cli.json("status")["memory"]["limitBytes"], 64 << 20);

    let is_low =
        async || lane.api.get("/api/v1/status/memory").await.json()["fullness"].as_f64() > Some(0.88);
    let mut was_low = false;
    for round in 0.. {
        if !was_low && is_low().await {
            // Buffers and index builds raise the fullness only for a moment.
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
            was_low = is_low().await && expect(&lane, "memory_low").await.is_object();
        }
        // The partitions of small queues are not moved to disk.
        let item = |n| json!({"queue": format!("{round}-{}", n / 40), "partition": format!("{n:0200}"), "payload": 1});
        let response =
            lane.api.post("/api/v1/push", &json!({"items": (0..500).map(item).collect::<Value>()})).await;
        if response.status != 201 {
            assert!(response.text.contains("memory.limit"), "{response:?}");
            if was_low {
                break;
            }
        }
    }

    expect(&lane, "memory_full").await;
    let full = cli.feed("status", "", 1);
    assert!(full.error.contains("being rejected") && full.error.contains("memory.limit"), "{full:?}");
    assert!(full.out.split("MEMORY PART").nth(1).unwrap().contains("partitions"), "{full:?}");
}
