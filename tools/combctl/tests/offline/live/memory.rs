//! The memory budget in `combctl status`.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::problems::{VIEWS, agreed};
use testkit::{Daemon, SMALL_FILES, unique, wait};

use super::Cli;

#[tokio::test]
async fn status_shows_the_memory_parts_and_says_when_growth_is_rejected() {
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &["--memory-limit=64MiB"]].concat()));
    let lane = Lane::on(daemon, "memory");
    let cli = Cli::of(&lane);
    let idle = cli.feed("status", "", 0);
    assert!(idle.out.contains("MiB (setting)") && idle.out.contains("MEMORY PART"), "{idle:?}");
    assert!(!idle.error.contains("memory"), "{idle:?}");
    assert_eq!(cli.json("status")["memory"]["limitBytes"], 64 << 20);

    // Buffers and index builds raise the fullness only for a moment, so each attempt fills the memory again.
    let expect = async |fullness: f64, code: &str, line: &str| {
        fill(&lane, fullness).await;
        let mut bodies: [String; 3] = Default::default();
        for (body, path) in bodies.iter_mut().zip(VIEWS) {
            *body = lane.api.get(path).await.text;
        }
        let problem = agreed(&bodies, code).filter(Value::is_object)?;
        let output = cli.command(line).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        out.contains(code).then(|| {
            assert_eq!(output.status.code(), Some(1), "{out}");
            assert!(error.contains(problem["runbook"].as_str().unwrap()), "{error}");
            (out, error)
        })
    };
    fill(&lane, 0.85).await;
    wait::eventually(async || expect(0.85, "memory_low", "status --fail-on warning").await).await;
    let (out, error) = wait::eventually(async || expect(f64::MAX, "memory_full", "status").await).await;
    assert!(error.contains("being rejected") && error.contains("memory.limit"), "{error}");
    assert!(out.split("MEMORY PART").nth(1).unwrap().contains("partitions"), "{out}");
}

/// Pushes until the memory has this fullness or a push is rejected.
async fn fill(lane: &Lane, fullness: f64) {
    while lane.api.get("/api/v1/status/memory").await.json()["fullness"].as_f64() < Some(fullness) {
        // The partitions of small queues are not moved to disk.
        let prefix = unique("q");
        let item = |n| json!({"queue": format!("{prefix}-{}", n / 40), "partition": format!("{n:0200}"), "payload": 1});
        let response =
            lane.api.post("/api/v1/push", &json!({"items": (0..500).map(item).collect::<Value>()})).await;
        if response.status != 201 {
            assert!(response.text.contains("memory.limit"), "{response:?}");
            break;
        }
    }
}
