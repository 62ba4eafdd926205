//! Key-value entries in `inspect`, `dump`, `backup`, `restore` and `salvage`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use comb_storage::format::DecodeError;
use comb_storage::format::checkpoint::Decoder;
use comb_storage::format::file_header::FileHeader;
use comb_storage::types::Seq;
use serde_json::{Value, json};
use testkit::api::Api;
use testkit::fixtures::children;
use testkit::{Daemon, SMALL_FILES};

use crate::ctl::{copy, ctl};
use crate::setups::{small, target, write};

async fn put(api: &Api, key: &str, value: u32) -> u64 {
    let response = api.put(&format!("/api/v1/kv/{key}"), &json!({"value": value, "ttlSeconds": 3600})).await;
    response.json()["version"].as_u64().unwrap()
}

fn rows(data: &Path) -> Vec<Value> {
    ctl(data, &["--json", "dump"])
        .lines()
        .into_iter()
        .filter(|line| line["fields"]["table"].is_string())
        .collect()
}

/// The number that every new version in a copy exceeds, whatever the clock says.
fn version_floor(copy: &Path) -> u64 {
    let file = fs::read(&children(&copy.join("checkpoints"))[0]).unwrap();
    let header = FileHeader::decode_any(&file[..4096]).unwrap();
    let read = |at: u64, bytes: usize| Ok::<_, DecodeError>(&file[at as usize..][..bytes]);
    Decoder::new(read, header.file_bytes, header.log, Seq(header.number.0)).unwrap().info().last_stamp.0
}

#[tokio::test]
async fn dump_shows_a_timer_with_its_payload() {
    let (daemon, lane) = small("timer");
    let timer = json!({"op": "schedule", "queue": "q", "timerKey": "k", "delayMs": 3_600_000, "txn": "t", "payload": "NDI="});
    lane.api.ask("/api/v1/timers", &json!({"operations": [timer]})).await;
    daemon.kill();
    let dumped = rows(&daemon.data());
    assert_eq!(
        json!(["queue", "key", "transactionId", "payload"].map(|name| &dumped[0]["fields"][name])),
        json!(["q", "k", "t", 42])
    );
}

#[tokio::test]
async fn copies_keep_keys_and_never_reuse_a_version() {
    let (daemon, lane) = small("rows");
    put(&lane.api, "queen-locks/job%230", 0).await;
    let first = put(&lane.api, "orders/a", 1).await;
    let second = put(&lane.api, "orders/a", 2).await;
    let last = put(&lane.api, "orders/deleted", 3).await;
    lane.api.delete("/api/v1/kv/orders/deleted").await;
    daemon.kill();
    let data = daemon.data();
    assert_eq!(ctl(&data, &["--json", "inspect"]).json()["tables"][0]["rows"], 2);
    let dumped = rows(&data);
    assert_eq!(
        json!(["namespace", "key", "value", "version"].map(|name| &dumped[1]["fields"][name])),
        json!(["orders", "a", 1, first])
    );
    assert_eq!(dumped[4]["kind"], "rowRemoved");

    let (_home, backup) = target();
    assert_eq!(ctl(&data, &["backup", backup.to_str().unwrap()]).status, 0);
    let (corrupt, without_copy) = (copy(&data), copy(&data));
    let (file, position) = (dumped[2]["file"].as_str().unwrap(), dumped[2]["position"].as_u64().unwrap());
    write(corrupt.path(), file, position, b"corrupt");
    crate::repeated_commits::damage_with_copy(without_copy.path(), file, position);
    let rewind = format!("--to-seq={}", dumped[1]["seq"]);
    for (source, command, version) in [
        (&*backup, &["restore"][..], second),
        (&data, &["restore", &rewind], first),
        (corrupt.path(), &["salvage"], second),
        (without_copy.path(), &["salvage"], first),
    ] {
        let (_home, path) = target();
        let made = ctl(source, &[command, &[path.to_str().unwrap()]].concat());
        assert!(made.status < 2, "{made:?}");
        assert!(version_floor(&path) >= last, "{command:?}");
        let api = Api::of(Arc::new(Daemon::start_on(&path, SMALL_FILES)));
        assert_eq!(api.get("/api/v1/kv/orders/a").await.json()["version"], version, "{command:?}");
        assert_eq!(api.get("/api/v1/kv/queen-locks/job%230").await.json()["found"], false);
        assert!(put(&api, "orders/a", 4).await > last);
    }
}
