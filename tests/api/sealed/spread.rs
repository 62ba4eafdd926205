//! A backlog over many partitions whose index files fail while they are being read.

use std::collections::HashMap;
use std::os::unix::fs::FileExt;

use super::*;

const PARTITIONS: usize = 1500;

fn spread(lane: &Lane, indexes: std::ops::Range<usize>) -> Value {
    indexes.map(|index| item(&lane.partition(&(index % PARTITIONS).to_string()), index)).collect()
}

/// Truncates, overwrites or deletes each index file.
fn corrupt_indexes(daemon: &Daemon) {
    for (number, path) in indexes(daemon).into_iter().enumerate() {
        let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
        match number % 4 {
            0 => file.set_len(0).unwrap(),
            1 => file.write_all_at(&[0x55; 60_000], 4096).unwrap(),
            2 => file.set_len(5000).unwrap(),
            _ => fs::remove_file(path).unwrap(),
        }
    }
}

#[tokio::test]
async fn index_files_that_fail_during_a_drain_are_rebuilt() {
    for mode in ["--io-index-reads=mapped", "--io-index-reads=positional"] {
        let daemon = Arc::new(Daemon::start(&[SEALED, &[mode]].concat()));
        let lane = Lane::on(Arc::clone(&daemon), "spread");
        for first in (0..MESSAGES).step_by(2000) {
            lane.api.push_items(spread(&lane, first..first + 2000)).await;
        }
        await_indexes(&daemon, 5).await;
        let mut next: HashMap<String, usize> = HashMap::new();
        let mut delivered = 0;
        while delivered < MESSAGES {
            let batch = if delivered == 0 { 4 } else { 250 };
            let path = format!("/api/v1/pop/queue/{}?partitions=64&autoAck=true&batch={batch}", lane.queue);
            let popped: Popped = serde_json::from_value(lane.api.get(&path).await.json()).unwrap();
            if delivered == 0 {
                let maps = fs::read_to_string(format!("/proc/{}/maps", daemon.pid())).unwrap();
                assert_eq!(maps.contains(".idx"), mode.ends_with("mapped"));
                corrupt_indexes(&daemon);
            }
            for message in popped.messages {
                let next =
                    next.entry(message.partition.clone()).or_insert(message.partition.parse().unwrap());
                assert_eq!(message.data["index"], *next, "{mode}");
                *next += PARTITIONS;
                delivered += 1;
            }
        }
        daemon.expect_log("building the index");
        let metrics = lane.api.get("/metrics/prometheus").await.text;
        for name in ["queen_index_pages_read_total ", "queen_storage_step_seconds_count "] {
            let value = metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            assert!(value.parse::<f64>().unwrap() > 0.0, "{name}");
        }
    }
}

#[tokio::test]
async fn a_push_over_many_partitions_finds_duplicates_in_memory_and_in_index_files() {
    let daemon = Arc::new(Daemon::start(SEALED));
    let lane = Lane::on(Arc::clone(&daemon), "duplicates");
    lane.api.push_items(spread(&lane, 0..3000)).await;
    await_indexes(&daemon, 2).await;
    for (index, pushed) in (2000..).zip(lane.api.push_items(spread(&lane, 2000..4000)).await) {
        let status = if index < 3000 { "duplicate" } else { "queued" };
        assert_eq!((pushed.status.as_str(), pushed.offset), (status, (index / PARTITIONS) as u64), "{index}");
    }
}
