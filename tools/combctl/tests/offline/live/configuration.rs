//! `config`, `policies`, previews of options, and pushes from CSV.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;

const FILE: &str = r#"
[policies.shop]
queues = ["shop.*"]
options.maxBacklog.bytes = "1MiB"
quotas.storedBytes = "1GiB"

[queues."shop.orders"]
leaseTime = "2m"
retryBackoff.maxMs = "5m"

[queues."注文 \"\u001b\u202e"]

[contracts."shop.orders".billing]
attemptMaxSeconds = "1m"
operationKey = "/id"

[limits."shop.orders".billing]
ratePerSecond = 100.0
concurrency = 20
"#;

fn fresh() -> Cli {
    Cli::of(&Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "config"))
}

#[test]
fn a_file_applies_once_and_its_export_reproduces_the_daemon() {
    let (cli, copy) = (fresh(), fresh());
    let empty = cli.text("config export");
    for (good, bad, hint) in [
        ("\"2m\"", "\"soon\"", "leaseTime"),
        ("[queues.\"shop.orders\"]", "[queues.shop.orders]", "quote names"),
        ("operationKey", "operationkey", "operationkey"),
        ("= 20", "= 0", "concurrency"),
        ("limits.\"shop.orders", "limits.\"shop.order", "neither exists"),
        ("[limits", "[limit", "line 17"),
    ] {
        let said = cli.feed("config apply -", FILE.replace(good, bad), 2);
        assert!(said.error.contains(hint), "{said:?}");
    }
    assert!(cli.feed("config diff -", FILE, 1).out.contains("5 changes"));
    cli.feed("config apply - --dry-run", FILE, 0);
    assert_eq!(cli.text("config export"), empty);
    cli.feed("config apply -", FILE, 0);
    let exported = cli.text("config export");
    for file in [FILE, &exported, &cli.text("config export --json")] {
        assert_eq!(cli.feed("config apply - --prune", file, 0).out, "No changes.\n");
    }
    copy.feed("config apply -", &exported, 0);
    assert_eq!(copy.text("config export"), exported);
    assert_eq!(copy.json("queues show shop.orders")["options"]["namespace"], "shop");

    let bare = "[queues.\"shop.orders\"]";
    assert!(cli.feed("config apply - --prune", bare, 2).error.contains("--yes"));
    cli.feed("config apply - --prune --yes", bare, 0);
    cli.feed("config diff - --prune", bare, 0);
    let left = cli.json("config export");
    assert_eq!(json!([left["policies"], left["contracts"], left["limits"]]), json!([{}, {}, {}]));
    assert_eq!(cli.rows("queues list").len(), 2);
}

const SHORT: &str = "[policies.default]\nqueues = ['*']\noptions.retentionSeconds = 1\n";

/// Pushes three messages to each queue, and waits until `SHORT` would expire them.
async fn age_messages(cli: &Cli, queues: &[&str]) {
    queues.iter().for_each(|queue| drop(cli.feed(&format!("push {queue}"), "1\n2\n3\n", 0)));
    let is_old = async || (expiring(cli, SHORT) == 3 * queues.len()).then_some(());
    testkit::cluster::eventually(is_old).await;
}

fn expiring(cli: &Cli, file: &str) -> Value {
    cli.feed("config diff - --prune --json", file, 1).json()["expiring"]["messages"].take()
}

#[tokio::test]
async fn a_file_never_expires_what_it_protects() {
    let lane = Lane::on(Arc::new(Daemon::start(&["--log-retention-sweep-ms=10"])), "config");
    let cli = Cli::of(&lane);
    age_messages(&cli, &["ledger", "held", "logs"]).await;
    let ledger = "[policies.ledger]\nqueues = ['ledger']\npriority = 1\noptions.retentionSeconds = '3650d'\n";
    assert_eq!(expiring(&cli, &format!("{SHORT}{ledger}")), 6);
    assert!(cli.text("queues configure logs maxWaitTimeSeconds=1 --dry-run").contains("expires 3 messages"));

    // Each file has a part that alone would leave a retention of one second.
    let files = [
        format!("{SHORT}{ledger}[queues.ledger]\nretentionEnabled = true\nretentionSeconds = 1"),
        "[policies.off]\nqueues = ['*']\noptions.maxWaitTimeSeconds = 0\n[queues.ledger]\nmaxWaitTimeSeconds = 1".into(),
        "[queues.ledger]".into(),
    ];
    let applying = tokio::task::spawn_blocking(move || {
        for file in files.map(|file| file + "\n[contracts.held.g]") {
            cli.feed("config apply - --prune --yes", &file, 0);
            cli.feed("config diff - --prune", &file, 0);
            cli.feed("config diff - --prune", cli.text("config export"), 0);
        }
        cli
    });
    // A read expires messages without waiting for a sweep.
    let entries =
        ["ledger", "held", "logs"].map(|queue| json!({"queue": queue, "partition": "Default", "offset": 0}));
    while !applying.is_finished() {
        assert_eq!(lane.api.post("/api/v1/fetch", &json!({"entries": entries})).await.status, 200);
    }
    let cli = applying.await.unwrap();
    for queue in ["ledger", "held"] {
        assert_eq!(cli.json(&format!("queues show {queue}"))["totals"]["total"], 3, "{queue}");
    }
}

#[test]
fn a_preview_has_the_warnings_of_the_change_and_each_is_printed_once() {
    let cli = fresh();
    let file = "[queues.q]\npriority = 5\n[schedules.q.s]\ncron = \"*/45 * * * *\"\npayload = 1\n";
    for (command, status) in [("diff -", 1), ("apply - --dry-run", 0), ("apply - --yes", 0)] {
        let error = cli.feed(&format!("config {command}"), file, status).error;
        let counts = ["every 45 minutes", "has no effect"].map(|text| error.matches(text).count());
        assert_eq!(counts, [1, 1], "{command}: {error}");
    }
}

#[test]
fn a_policy_that_defeats_an_option_of_an_unchanged_queue_is_rejected() {
    let cli = fresh();
    let queue = "[queues.q]\ndelayedProcessing = 4\n";
    cli.feed("config apply -", queue, 0);
    let file = format!("{queue}[policies.p]\nqueues = [\"q\", \"a,b\"]\noptions.maxWaitTimeSeconds = 2\n");
    let error = cli.feed("config apply - --yes", &file, 2).error;
    assert!(error.contains("delayedProcessing holds them back"), "{error}");
    assert!(cli.rows("policies list").is_empty());
    let error = cli.feed("config apply - --yes", file.replace("= 2", "= 5"), 0).error;
    assert!(error.contains("stands for itself"), "{error}");
}

#[test]
fn a_deleted_policy_gives_queues_their_own_options_back() {
    let cli = fresh();
    let options = |queue| cli.json(&format!("queues show {queue}.q"))["options"].take();
    cli.text(
        "queues configure old.q retentionEnabled=false retentionSeconds=1 maxBacklog.messages=7 retryDelay=5",
    );
    cli.text("push model.q 1");
    let (old, mut new) = (options("old"), options("model"));
    new["namespace"] = "new".into();
    cli.text("policies set p -q * options.completedRetentionSeconds=1d options.maxBacklog.messages=2 options.retryDelay=0 -y");
    cli.text("push new.q 1");
    cli.feed("config diff -", cli.text("config export"), 0);
    assert_eq!(options("old")["retentionSeconds"], 0);
    cli.text("queues configure model.q retentionSeconds=9d -y");
    assert_eq!(options("model")["retentionSeconds"], 9 * 86_400);

    let preview = cli.destroy("policies delete p", "policies list");
    let restored = json!({"key": "maxBacklog.messages", "from": 2, "to": 7});
    assert!(preview["examples"]["old.q"].as_array().unwrap().contains(&restored), "{preview}");
    assert_eq!((options("old"), options("new")), (old, new));
}

#[test]
fn previews_are_exact_and_misplaced_options_are_caught() {
    let cli = fresh();
    cli.text("push shop.orders 1");
    for (line, key) in [
        ("queues configure shop.orders --replace", "leaseTime"),
        ("contracts set shop.orders g", "attemptMaxSeconds"),
        ("ephemeral configure e", "ttlSeconds"),
    ] {
        let file = json!({key: "1m"}).to_string();
        cli.feed(&format!("{line} -f - --yes"), &file, 0);
        let again = cli.feed(&format!("{line} -f - --dry-run --json"), &file, 0).json();
        assert_eq!(again["affected"]["changes"], json!([]), "{line}");
        cli.fails(&format!("{line} retryLimit=five --dry-run"), 2, "retryLimit");
    }
    assert_eq!(cli.json("queues show shop.orders")["options"]["task"], "orders");
    for line in [
        "queues configure leaseTime=30s",
        "queues configure lese_time=30s retryLimit=1",
        "queues configure maxBacklog.bytes=1",
        "contracts set shop.orders evidence.source=bank",
        "ephemeral configure ttlSeconds=1m",
    ] {
        cli.fails(line, 2, "looks like an option");
    }
    cli.text("queues configure tenant=7");
    cli.text("queues configure task=7 --literal-name");

    cli.destroy(
        "policies set shop -q shop.* options.retentionSeconds=1d quotas.partitions=1",
        "policies list",
    );
    cli.text("policies set shop options.maxBacklog.messages=5");
    assert!(
        cli.feed("policies set shop -f -", cli.text("policies show shop --json"), 0)
            .out
            .contains("unchanged")
    );
    assert!(cli.text("policies list").contains("partitions 100%"));
    cli.fails("push shop.orders 1 -p new", 5, "quotas.partitions");
    cli.fails("queues configure shop.orders maxBacklog=false", 2, "forced by policy \"shop\"");
    cli.destroy("policies delete shop", "policies list");
}

#[test]
fn csv_is_read_as_spreadsheets_save_it() {
    let cli = Cli::of(&Lane::new("csv"));
    let push = "push Q --csv --partition-field name --id-field id --number total";
    let plain = "id,name,total\n007,Müller,1234.5\n8,\"Li, \"\"A\"\"\",\n";
    let excel =
        "Orders;;\r\n;;\r\nid;name;total;\r\n007;Müller ;1.234,5;\r\n\r\n8;\"Li, \"\"A\"\"\";;\r\n;;;\r\n";
    let unicode = format!("\u{feff}sep=\t\r{}", excel.replace(';', "\t"));
    let files: [Vec<u8>; 3] = [
        plain.into(),
        excel.chars().map(|c| c as u8).collect(),
        unicode.encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ];
    assert!(cli.feed(push, &files[1], 2).error.contains("--encoding"));
    for (file, encoding) in files.into_iter().zip(["", " --encoding windows-1252", ""]) {
        let out = cli.feed(&format!("{push} --dry-run{encoding}"), file, 0).out;
        let payloads: Value =
            out.lines().map(|line| line.parse::<Value>().unwrap()["payload"].take()).collect();
        assert_eq!(
            payloads,
            json!([{"id": "007", "name": "Müller", "total": 1234.5}, {"id": "8", "name": "Li, \"A\"", "total": null}])
        );
    }
    for (row, hint) in [
        ("9,a,1.234", "--decimal"),
        ("9,a,1,5", "has no name"),
        ("9,a", "2 of 3"),
        ("9,,1", "no string"),
        ("9,a,\"1\n10,b,2", "never closed"),
        ("1.23E+11,a,1", "rounded"),
        ("Total,,1234.5", "a total"),
    ] {
        let said = cli.feed(push, format!("{plain}\n{row}"), 2);
        assert!(said.error.contains(hint) && said.error.contains("line 5"), "{said:?}");
    }
    assert!(cli.feed(push, b"id,name,total\n1,\xc8\xe2\xe0\xed,1", 2).error.contains("--encoding"));
    assert!(cli.feed("push Q --csv", "id,total\n-,(EUR)\n1,2", 2).error.contains("units"));
    assert_eq!(cli.feed("push Q --number n --dry-run", "id;n\n1;1,5E+03", 0).json()["payload"]["n"], 1500.0);
    assert!(cli.feed(push, plain, 0).out.contains("2 messages to 2 partitions"));
    cli.feed("push Q --partition-field /to/id", r#"{"to":{"id":42}}"#, 0);
    assert_eq!(cli.json("peek Q -p 42")["payload"]["to"]["id"], 42);
}

#[tokio::test]
async fn a_stray_csv_quote_joins_no_rows_and_quoted_line_breaks_stay() {
    let (cli, push) = (Cli::of(&Lane::new("quotes")), "push Q --csv --dry-run");
    for end in ["\n", "\r\n", "\r"] {
        for rows in ["1,\"urgent\n2,plain\n3,\"call first\"\n4,last", "1,\"Big\" Joe", "1,\"a\n2,\"\"\n"] {
            let said = cli.feed(push, format!("id,note\n{rows}").replace('\n', end), 2);
            assert!(said.out.is_empty() && said.error.contains("line 2 "), "{said:?}");
        }
        let said = cli.feed(push, format!("id,note{end}1,\"a\r\nb\rc\n\"\"\"{end}2,5\" pipe{end}3,"), 0);
        let notes: Value = said.lines().iter().map(|line| line["payload"]["note"].clone()).collect();
        assert_eq!(notes, json!(["a\r\nb\rc\n\"", "5\" pipe", ""]));
    }
    let joined = "id,note\n1,\"urgent\n2,pipe 5\"\n";
    assert!(cli.feed(push, joined, 2).error.contains("line 2 starts a quoted value"));
    assert_eq!(cli.feed(&format!("{push} --header-line 1"), joined, 0).lines().len(), 1);
}

#[tokio::test]
async fn an_export_and_its_diff_need_no_request_for_each_queue() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "config");
    for number in 0..60 {
        let body = json!({"queue": format!("q{number}"), "task": format!("t{number}"), "options": {"leaseTime": 1 + number / 2}});
        assert_eq!(lane.api.post("/api/v1/configure", &body).await.status, 200);
    }
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    let url = super::releases::proxy(&lane, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        None
    });
    let cli = Cli::of(&lane);
    let exported = cli.text(&format!("config export --url {url}"));
    let queues = &toml::from_str::<Value>(&exported).unwrap()["queues"];
    for number in 0..60 {
        let queue = &queues[format!("q{number}")];
        assert_eq!(json!([queue["leaseTime"], queue["task"]]), json!([1 + number / 2, format!("t{number}")]));
    }
    let changed = exported.replacen("leaseTime = 30\n", "leaseTime = 31\n", 1);
    assert!(cli.feed(&format!("config diff - --url {url}"), changed, 1).out.contains("1 change"));
    assert!(requests.load(Ordering::Relaxed) < 40, "{requests:?}");
}
