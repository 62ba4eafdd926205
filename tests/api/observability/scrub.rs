//! The background scrub, on files that the tests corrupt.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use testkit::api::Api;
use testkit::{Daemon, SMALL_FILES, wait};

use super::scrape;

fn start(rate: &str) -> Api {
    let rate = format!("--log-scrub-bytes-per-second={rate}");
    Api::of(Arc::new(Daemon::start(&[SMALL_FILES, &[&rate, "--log-scrub-interval-seconds=0"]].concat())))
}

/// About ten messages fill a segment.
async fn fill(api: &Api, queue: &str, messages: usize) {
    for _ in 0..messages {
        api.push_items(json!([{"queue": queue, "payload": "x".repeat(90_000)}])).await;
    }
}

async fn passes(api: &Api) -> f64 {
    scrape(api, "").await.get("queen_scrub_passes_total")
}

/// The corrupt files after a pass that starts from now on.
async fn next_findings(api: &Api) -> Vec<String> {
    let before = passes(api).await;
    wait::until(async || passes(api).await >= before + 2.0).await;
    let health = api.health().await;
    let findings = health["scrub"]["findings"].as_array().unwrap();
    assert!(findings.iter().all(|found| found["remedy"].as_str().unwrap().contains("combctl")), "{health}");
    let mut files: Vec<_> = findings.iter().map(|found| found["file"].as_str().unwrap().to_owned()).collect();
    files.sort();
    files
}

fn segment(number: u64) -> String {
    format!("segments/{number:016}.seg")
}

fn open(api: &Api, name: &str) -> File {
    File::options().read(true).write(true).open(api.daemon.data().join(name)).unwrap()
}

fn flip(api: &Api, name: &str, position: u64) {
    let (file, mut byte) = (open(api, name), [0]);
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&[byte[0] ^ 1], position).unwrap();
    file.sync_all().unwrap();
}

#[tokio::test]
async fn corruption_in_sealed_files_is_found_without_a_consumer() {
    let api = start("64MiB");
    fill(&api, "orders", 75).await;
    let (data, index) = (api.daemon.data(), segment(6).replace(".seg", ".idx"));
    wait::until(async || data.join(&index).exists()).await;
    assert_eq!(next_findings(&api).await, [""; 0]);

    flip(&api, &segment(1), 50_000);
    flip(&api, &segment(2), 20);
    open(&api, &segment(3)).write_all_at(&vec![0; (1 << 20) - 4096], 4096).unwrap();
    open(&api, &segment(4)).set_len(8192).unwrap();
    std::fs::remove_file(data.join(segment(5))).unwrap();
    flip(&api, &index, open(&api, &index).metadata().unwrap().len() - 100);
    assert_eq!(next_findings(&api).await, (1..=5).map(segment).chain([index]).collect::<Vec<_>>());
    let page = scrape(&api, "").await;
    assert_eq!((page.get("queen_scrub_corrupt_files"), page.get("queen_corrupt_reads_total")), (6.0, 0.0));
    assert_eq!(testkit::problems::expect(&api, "corrupt").await["count"], 6);
    assert_eq!(api.get("/health").await.status, 200);
    api.daemon.expect_log("the scrub found corruption file=\"segments/0000000000000001.seg\"");
}

#[tokio::test]
async fn corruption_in_active_files_and_checkpoints_is_reported_until_it_is_repaired() {
    let api = start("64MiB");
    fill(&api, "orders", 50).await;
    let data = api.daemon.data();
    let newest = |directory: &str, extension: &str| {
        let names = std::fs::read_dir(data.join(directory))
            .unwrap()
            .map(|entry| format!("{directory}/{}", entry.unwrap().file_name().display()));
        // Spare files have only a header.
        names
            .filter(|name| name.ends_with(extension) && std::fs::read(data.join(name)).unwrap()[4096] != 0)
            .max()
    };
    wait::until(async || newest("checkpoints", "ckpt").is_some()).await;
    assert_eq!(next_findings(&api).await, [""; 0]);
    let files = [
        "SUPERBLOCK".to_owned(),
        newest("checkpoints", "ckpt").unwrap(),
        newest("cursors", "wal").unwrap(),
        newest("segments", "seg").unwrap(),
    ];
    files[1..].iter().for_each(|file| flip(&api, file, 4096 + 50));
    assert_eq!(next_findings(&api).await, files[1..]);
    files.iter().for_each(|file| flip(&api, file, 4096 + 50));
    flip(&api, &files[0], 50);
    assert_eq!(next_findings(&api).await, files[..1]);
}

#[tokio::test]
async fn compacted_recycled_and_removed_segments_raise_no_alarm() {
    let api = start("8MiB");
    wait::until(async || {
        for _ in 0..4 {
            api.push_items(json!([{"queue": "kept", "payload": 1}])).await;
            fill(&api, "deleted", 6).await;
        }
        api.delete("/api/v1/resources/queues/deleted").await;
        assert!(!api.daemon.log_tail().contains("the scrub"));
        passes(&api).await >= 3.0 && !api.daemon.data().join(segment(5)).exists()
    })
    .await;
    api.daemon.kill_and_restart_in_place();
    assert_eq!(next_findings(&Api::of(api.daemon.clone())).await, [""; 0]);
}

#[tokio::test]
async fn the_scrub_keeps_its_rate_and_resumes_after_each_kill() {
    const RATE: f64 = 2_000_000.0;
    let api = start("2MB");
    fill(&api, "orders", 100).await;
    api.daemon.terminate(Duration::from_secs(120));
    flip(&api, &segment(5), 50_000);
    std::fs::write(api.daemon.data().join("SCRUB"), "torn").unwrap();
    // No process reads enough to get from the first segment to the corrupt one.
    wait::until(async || {
        let began = Instant::now();
        api.daemon.restart();
        let is_remembered = api.health().await["scrub"]["corruptFiles"] == 1;
        wait::until(async || {
            let read = scrape(&api, "").await.get("queen_scrub_read_bytes_total");
            assert!(read <= RATE * began.elapsed().as_secs_f64());
            is_remembered || read > 2_500_000.0
        })
        .await;
        api.daemon.kill();
        is_remembered
    })
    .await;
}
