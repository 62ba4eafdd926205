//! Headers, automatic partitions and `retryDelay` through the commands that copy them.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::keys::KeyFile;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::{Cli, finish};

fn start(flags: &[&str]) -> (Lane, Cli) {
    let lane = Lane::on(Arc::new(Daemon::start(&[SMALL_FILES, flags].concat())), "orders");
    let cli = Cli::of(&lane);
    (lane, cli)
}

#[tokio::test]
async fn headers_survive_live_and_offline_exports() {
    let keys = KeyFile::new(&[1]);
    let (lane, cli) = start(&[&keys.flag()]);
    cli.text("queues configure secret encryptionEnabled=true");
    for queue in ["plain", "secret"] {
        cli.text(&format!("push {queue} 7 --id {queue} --header tenant=a=b"));
    }
    for line in ["peek plain", "find plain"] {
        assert!(cli.text(line).contains(r#"{"tenant":"a=b"}"#), "{line}");
    }
    let url = lane.api.daemon.url();
    cli.feed(&format!("import - --into copy --url {url}"), cli.text("peek plain --json"), 0);
    lane.api.daemon.kill();
    let offline = |line: &str| {
        finish(cli.command(line).env_remove("COMB_URL").arg("--data").arg(lane.api.daemon.data()), 0).out
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, offline("export copy") + &offline(&format!("export secret {}", keys.flag())))
        .unwrap();
    let import = format!("import {} --into restored {} --to-data", file.path().display(), keys.flag());
    finish(cli.command(&import).arg(lane.api.daemon.data()), 0);
    lane.api.daemon.restart();
    let lines = Cli::of(&lane).text("peek restored --json");
    let headers = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["headers"].take());
    assert_eq!(headers.collect::<Vec<_>>(), vec![json!({"tenant": "a=b"}); 2]);
}

#[tokio::test]
async fn an_import_compares_duplicates_in_automatic_partitions() {
    let (lane, cli) = start(&[]);
    cli.text("push Q 0");
    cli.text("queues configure Q autoPartitions=8");
    for (payload, status) in [(1, 0), (1, 0), (2, 1)] {
        let line = json!({"queue": lane.queue, "transactionId": "a", "payload": payload});
        cli.feed(&format!("import - --url {}", lane.api.daemon.url()), line.to_string(), status);
    }
}

#[tokio::test]
async fn a_push_names_the_partition_that_the_daemon_chose() {
    let (_, cli) = start(&[]);
    cli.text("queues configure Q autoPartitions=each");
    let pushed = cli.text("push Q 1 --id a");
    let partition = &cli.json("queues show Q")["partitions"][0]["name"];
    assert!(partition != "Default" && pushed.contains(&format!("partition {partition}")), "{pushed}");
    let many = cli.feed("push Q", "1\n".repeat(1000), 0);
    assert!(many.out.contains("1000 partitions") && many.error.is_empty(), "{many:?}");
}

#[tokio::test]
async fn copied_options_keep_whether_the_retry_delay_is_enforced() {
    let ((_, source), (_, target)) = (start(&[]), start(&[]));
    let queues = [
        ("unset", "autoPartitions=8 windowBuffer=2 windowBufferMax=1m", false),
        ("each", "autoPartitions=each", false),
        ("explicit", "retryDelay=1s", true),
        ("stored", "retryDelay=5s retryDelayEnforced=false", false),
    ];
    for (queue, options, _) in queues {
        source.text(&format!("queues configure {queue} {options}"));
    }
    target.feed("config apply - --yes", source.text("config export"), 0);
    for (queue, _, is_enforced) in queues {
        let shown = source.json(&format!("queues show {queue}"));
        assert_eq!(shown["options"]["retryDelayEnforced"] == true, is_enforced);
        assert_eq!(target.json(&format!("queues show {queue}"))["options"], shown["options"]);
    }
    source.feed("queues configure explicit --file -", source.text("queues show unset --json"), 0);
    assert_eq!(source.json("queues show explicit")["options"], source.json("queues show unset")["options"]);
}
