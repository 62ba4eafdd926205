//! Exports and replays that are resumed with another selection, or after a failure.

use std::fs;
use std::process::Command;

use serde_json::json;

use crate::ctl::ctl;
use crate::live::Cli;
use crate::setups::{hundred, small, target};

#[tokio::test]
async fn an_unfinished_export_is_not_finished_by_a_narrower_one() {
    let (daemon, lane) = small("narrower");
    for partition in ["a", "b"] {
        lane.partition(partition).push(&["1", "2"]).await;
    }
    let ((home, path), cli) = (target(), Cli::of(&lane));
    let export = |data: &std::path::Path, options| {
        format!("--data {} export Q --resume -o {} --since {options}", data.display(), path.display())
    };
    let whole = cli.text(&format!("--url {} export Q", daemon.url()));
    cli.feed(&export(&home.path().join("unmounted"), "1h"), "", 2);
    fs::write(&path, whole.split_inclusive('\n').next().unwrap()).unwrap();
    for options in ["1h --partition b", "1h --offsets 1-", "1h --seq 1-2", "1h --before 2100-01-01", "1m"] {
        cli.fails(&export(&daemon.data(), options), 2, "the unfinished run selected --since 20");
    }
    // The resumed run keeps the start time that `--since 1h` had in the first run.
    cli.feed(&export(&daemon.data(), "1h"), "", 0);
    assert_eq!(fs::read_to_string(&path).unwrap(), whole);
}

#[tokio::test]
async fn a_resumed_replay_keeps_the_time_of_its_age() {
    let ((daemon, lane), (new, copy)) = (small("aged"), small("target"));
    let (data, url) = (daemon.data(), new.url());
    let replay = ["--json", "replay", &lane.queue, "--to", &url, "--into", &copy.queue, "--since", "10s"];
    lane.api.push_items(hundred(&lane)).await;
    let mut slow = Command::new(env!("CARGO_BIN_EXE_combctl"));
    let mut slow =
        slow.arg("--data").arg(&data).args(replay).args(["--rate=1", "--batch=80"]).spawn().unwrap();
    testkit::wait::block_until(|| ctl(&new.data(), &["export", &copy.queue]).out.lines().count() == 80);
    slow.kill().unwrap();
    slow.wait().unwrap();
    testkit::wait::block_until(|| ctl(&data, &["export", &lane.queue, "--since", "10s"]).out.is_empty());
    assert_eq!(ctl(&data, &replay).json(), json!({"stored": 20, "duplicates": 80}));
    assert_eq!(ctl(&data, &replay).json(), json!({"stored": 0, "duplicates": 0}));
}

#[tokio::test]
async fn a_live_export_that_ends_before_a_time_counts_the_messages_that_it_passes_over() {
    let ((daemon, lane), (_home, path)) = (small("before"), target());
    for partition in ["a", "b"] {
        lane.partition(partition).push(&["1"]).await;
    }
    let (cli, now) = (Cli::of(&lane), crate::point_in_time::now().await);
    let export =
        |before| format!("--url {} export Q --resume -o {} --before {before}", daemon.url(), path.display());
    cli.feed(&export(now.as_str()), "", 0);
    lane.partition("a").push(&["2"]).await;
    cli.feed(&export(now.as_str()), "", 0);
    cli.fails(&export("2100-01-01"), 1, "no run has copied: at least 1.");
}

#[tokio::test]
async fn a_failed_export_names_a_place_that_tells_its_partition_from_a_later_one() {
    let (daemon, lane) = small("failed");
    let item =
        |partition| json!({"queue": lane.queue, "partition": partition, "payload": "x".repeat(10_000)});
    for partition in ["a", "b"] {
        for _ in 0..20 {
            lane.api.push_items(vec![item(partition); 10].into()).await;
        }
    }
    let mut export = Command::new(env!("CARGO_BIN_EXE_combctl"));
    let export = export.args(["--url", &daemon.url(), "export", &lane.queue]);
    let mut export =
        export.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).spawn().unwrap();
    // The full pipe holds the export within the first partition.
    std::io::Read::read_exact(export.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    let cli = Cli::of(&lane);
    cli.text("queues delete Q --yes");
    let error = String::from_utf8(export.wait_with_output().unwrap().stderr).unwrap();
    let place =
        error.split_once("resume with --after \"").and_then(|it| it.1.split('"').next()).expect(&error);
    for partition in ["b", "a"] {
        lane.api.push_items(vec![item(partition); 10].into()).await;
    }
    cli.fails(&format!("--url {} export Q --after {place}", daemon.url()), 2, "cannot resume after");
}
