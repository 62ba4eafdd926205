//! Directories with compressed segments, and exports and replays that are selective or interrupted.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::lane::Lane;

use crate::ctl::{copy, ctl, ctl_still, message_lines};
use crate::setups::{FIRST_SEGMENT, SECOND_SEGMENT, small, target, write};

const MESSAGES: usize = 1200;

fn payload(number: usize) -> Value {
    json!({"order": number, "note": format!("item {} ", number * 7919).repeat(400)})
}

fn is_compressed(data: &Path, file: &str) -> bool {
    fs::read(data.join(file)).is_ok_and(|bytes| bytes.starts_with(b"CbZs"))
}

fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(90);
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A stopped daemon with six uncompressed segments and ten partitions, and its export. The last message of partition
/// `p9` has the transaction id of its first.
async fn written(name: &str) -> (Arc<Daemon>, Lane, String) {
    let (daemon, lane) = small(name);
    lane.api.configure(&lane.queue, json!({"dedupWindowSeconds": 0})).await;
    for first in (0..MESSAGES).step_by(20) {
        let item = |number| {
            let (partition, id) =
                (format!("p{}", number % 10), if number == MESSAGES - 1 { 9 } else { number });
            json!({"queue": lane.queue, "partition": partition, "transactionId": format!("t{id}"), "payload": payload(number)})
        };
        lane.api.push_items((first..first + 20).map(item).collect()).await;
    }
    daemon.terminate(Duration::from_secs(60));
    let exported = ctl(&daemon.data(), &["export", &lane.queue]);
    let expected = (0..10).flat_map(|partition| (partition..MESSAGES).step_by(10)).map(payload);
    assert!(
        exported.lines().into_iter().map(|mut line| line["payload"].take()).eq(expected),
        "{}",
        exported.error
    );
    (daemon, lane, exported.out)
}

fn compress(daemon: &Daemon, until: &str) {
    daemon.add_flag("--log-compression=eager");
    daemon.restart();
    wait_until("the files are compressed", || {
        [until, &until.replace(".seg", ".idx")].iter().all(|file| is_compressed(&daemon.data(), file))
    });
}

#[tokio::test]
async fn the_daemon_and_every_command_read_compressed_segments() {
    let (daemon, lane, exported) = written("compressed").await;
    compress(&daemon, FIRST_SEGMENT);
    let (data, route) = (daemon.data(), format!("/api/v1/pop/queue/{}/partition/p3?batch=1000", lane.queue));
    let popped = lane.api.get(&route).await.json();
    let delivered = popped["messages"].as_array().unwrap().iter().map(|message| message["data"].clone());
    assert!(delivered.eq((3..MESSAGES).step_by(10).map(payload)));
    wait_until("the replaced files are closed", || {
        let open = fs::read_dir(format!("/proc/{}/fd", daemon.pid())).unwrap().flatten();
        !open
            .filter_map(|fd| fs::read_link(fd.path()).ok())
            .any(|path| path.to_string_lossy().ends_with("(deleted)"))
    });
    daemon.kill();
    assert!(fs::metadata(data.join(FIRST_SEGMENT)).unwrap().len() < 128 << 10);
    for command in [&["verify"][..], &["inspect"], &["dump", "--file", FIRST_SEGMENT]] {
        let said = ctl_still(&data, command);
        assert_eq!(said.status, 0, "{command:?}: {}", said.error);
    }
    for command in ["backup", "restore"] {
        let (_home, copy) = target();
        assert_eq!(ctl(&data, &[command, copy.to_str().unwrap()]).status, 0);
        assert!(is_compressed(&copy, FIRST_SEGMENT));
        let copied = ctl(&copy, &["export", &lane.queue]).out;
        assert!(crate::ctl::message_lines(&copied) == crate::ctl::message_lines(&exported), "{command}");
    }
}

#[tokio::test]
async fn a_bad_sector_of_a_compressed_segment_is_reported_and_loses_only_its_own_messages() {
    let (daemon, lane, exported) = written("sector").await;
    compress(&daemon, FIRST_SEGMENT);
    daemon.terminate(Duration::from_secs(60));
    let stored = fs::read(daemon.data().join(FIRST_SEGMENT)).unwrap();
    let table = u64::from(u32::from_le_bytes(stored[24..28].try_into().unwrap()));
    for (position, loses) in [(0, false), (4096, false), (table, false), (table - 5000, true)] {
        let data = copy(&daemon.data());
        write(data.path(), FIRST_SEGMENT, position, b"corrupt!");
        let verified = ctl(data.path(), &["--json", "verify"]);
        assert_eq!(verified.status, 1, "{position}: {verified:?}");
        let lost = verified.json()["lostMessages"].as_u64().unwrap() as usize;
        // The segment has 200 messages, and a block about 50. The bytes may touch two blocks.
        assert!((lost > 0) == loses && lost < 130, "{position}: {verified:?}");
        let (_home, saved) = target();
        let repaired = if loses { saved.as_path() } else { data.path() };
        let said =
            ctl(data.path(), &if loses { vec!["salvage", saved.to_str().unwrap()] } else { vec!["reindex"] });
        assert!(said.status < 2, "{said:?}");
        let left = ctl(repaired, &["export", &lane.queue]).out;
        assert_eq!(left.lines().count(), MESSAGES - lost);
        assert!(loses || (left == exported && ctl(repaired, &["verify"]).status == 0), "{position}");
    }
    let data = copy(&daemon.data());
    write(data.path(), FIRST_SEGMENT, 0, b"corrupt!");
    fs::remove_file(data.path().join(FIRST_SEGMENT).with_extension("idx")).unwrap();
    assert_eq!(ctl(data.path(), &["verify"]).status, 1, "the header is checked without an index too");
}

#[tokio::test]
async fn a_corrupt_segment_is_not_compressed() {
    let (daemon, lane, _) = written("corrupt").await;
    write(&daemon.data(), FIRST_SEGMENT, 50_000, b"corrupt!");
    compress(&daemon, SECOND_SEGMENT);
    let problem = testkit::problems::expect(&lane.api, "compression_failing").await;
    assert_eq!(problem["runbook"], "docs/RUNBOOKS.md#corruption");
    assert!(!is_compressed(&daemon.data(), FIRST_SEGMENT));
}

#[tokio::test]
async fn a_selection_finds_a_repeated_id_without_reading_earlier_segments() {
    let (daemon, lane, exported) = written("skipped").await;
    write(&daemon.data(), FIRST_SEGMENT, 4096, &vec![1; 900_000]);
    let said = ctl(&daemon.data(), &["export", &lane.queue, "--partition", "p9", "--offsets", "118-"]);
    let repeats: Vec<bool> = said.lines().iter().map(|line| line["repeatsId"] == true).collect();
    assert_eq!((said.status, repeats), (0, vec![false, true]));
    assert!(message_lines(&exported).ends_with(&message_lines(&said.out)));
}

#[tokio::test]
async fn a_resumed_export_counts_the_messages_that_it_passes_over() {
    let ((daemon, lane), (home, _)) = (small("grown"), target());
    for partition in ["a", "b"] {
        lane.partition(partition).push(&["1"]).await;
    }
    let (data, file) =
        (daemon.data().display().to_string(), |name| home.path().join(name).display().to_string());
    let lines = [
        format!("--data {data} export Q --resume -o {}", file("offline")),
        format!("--url {} export Q --resume -o {}", daemon.url(), file("live")),
    ];
    let cli = crate::live::Cli::of(&lane);
    for line in lines.iter().chain(&lines) {
        cli.feed(line, "", 0);
    }
    for partition in ["a", "b", "c"] {
        lane.partition(partition).push(&["2"]).await;
    }
    for line in lines.iter().chain(&lines) {
        cli.fails(line, 1, "no run has copied: at least 1.");
    }
    fs::write(file("log"), cli.text(&format!("--data {data} export Q --order log"))).unwrap();
    cli.fails(&format!("--data {data} export Q --resume -o {}", file("log")), 2, "not in partition order");
}

#[tokio::test]
async fn a_copy_names_a_paused_schedule() {
    let (daemon, lane) = small("paused");
    lane.push(&["1"]).await;
    let cli = crate::live::Cli::of(&lane);
    cli.text("schedules set Q nightly --cron @daily");
    cli.text("schedules pause Q nightly");
    assert!(cli.feed("config export", "", 0).error.contains("schedules are paused (1)"));
    for source in [format!("--url {}", daemon.url()), format!("--data {}", daemon.data().display())] {
        let said = cli.feed(&format!("{source} export Q"), "", 0);
        assert!(said.error.contains("1 pause"), "{said:?}");
    }
}

#[tokio::test]
async fn an_interrupted_export_or_replay_resumes() {
    let (daemon, lane, exported) = written("resumed").await;
    let (data, (_home, path)) = (daemon.data(), target());
    let export = ["export", &lane.queue, "--output", path.to_str().unwrap(), "--resume"];
    for written in [5, exported.len() / 2, exported.len() - 1, exported.len()] {
        fs::write(&path, &exported[..written]).unwrap();
        assert!(ctl(&data, &export[..4]).error.contains("--resume"));
        assert_eq!(ctl(&data, &export).status, 0);
        assert!(fs::read_to_string(&path).unwrap() == exported, "after {written} bytes");
    }
    for other in ["notes", "notes\nmore"] {
        fs::write(&path, other).unwrap();
        assert!(ctl(&data, &export).error.contains("is not an export"));
        assert_eq!(fs::read_to_string(&path).unwrap(), other);
    }

    let (new, _) = small("target");
    let replay = ["--json", "replay", &lane.queue, "--to", &new.url()];
    let mut slow = Command::new(env!("CARGO_BIN_EXE_combctl"));
    let mut slow =
        slow.arg("--data").arg(&data).args(replay).args(["--rate=1", "--batch=80"]).spawn().unwrap();
    wait_until("a batch is stored", || ctl(&new.data(), &["export", &lane.queue]).out.lines().count() == 80);
    slow.kill().unwrap();
    slow.wait().unwrap();
    assert_eq!(ctl(&data, &replay).json(), json!({"stored": MESSAGES - 80, "duplicates": 80}));
    assert_eq!(ctl(&data, &replay).json(), json!({"stored": 0, "duplicates": MESSAGES}));
}

#[tokio::test]
async fn the_import_of_a_failed_or_killed_export_to_standard_output_fails() {
    let (daemon, lane) = small("piped");
    let item = |number| json!({"queue": lane.queue, "payload": payload(number)});
    for first in (0..200).step_by(20) {
        lane.api.push_items((first..first + 20).map(item).collect()).await;
    }
    let (home, file) = target();
    let import = |input: &[u8]| {
        fs::write(&file, input).unwrap();
        ctl(home.path(), &["import", file.to_str().unwrap(), "--to-data", target().1.to_str().unwrap()])
    };
    // Release 0.5.0 ends a failed export like this.
    let line = json!({"queue": lane.queue, "transactionId": "a", "payload": 1});
    let failed = format!("{line}\n \t \t");
    let said = import(failed.as_bytes());
    assert!(said.status == 2 && said.error.contains("has failed"), "{said:?}");
    let other = json!({"queue": "other", "transactionId": "a", "payload": 1});
    assert_eq!(import(format!("{failed}{other}\n").as_bytes()).status, 2);
    let resumed = failed + &ctl(&daemon.data(), &["export", &lane.queue, "--offsets=1-"]).out;
    assert_eq!(import(resumed.as_bytes()).status, 0);

    // Unlike a pipe, this socket keeps the writes apart. A kill can follow each of them.
    let (reader, writer) = UnixDatagram::pair().unwrap();
    let mut export = Command::new(env!("CARGO_BIN_EXE_combctl"));
    export.arg("--data").arg(daemon.data()).args(["export", &lane.queue]).stdout(OwnedFd::from(writer));
    let (mut export, mut output, mut chunk) = (export.spawn().unwrap(), Vec::new(), vec![0; 1 << 20]);
    for _ in 0..3 {
        let bytes = reader.recv(&mut chunk).unwrap();
        output.extend_from_slice(&chunk[..bytes]);
        let said = import(&output);
        assert!(said.status == 2 && said.error.contains("the line is incomplete"), "{said:?}");
    }
    export.kill().unwrap();
    export.wait().unwrap();
}

#[tokio::test]
async fn the_import_of_an_unfinished_export_fails() {
    let (daemon, lane) = small("unfinished");
    lane.push(&["a"]).await;
    let (home, path) = target();
    let (file, into) = (path.to_str().unwrap(), home.path().join("into"));
    let export = ["export", &lane.queue, "--output", file, "--resume"];
    let import = || ctl(&daemon.data(), &["import", file, "--to-data", into.to_str().unwrap()]);
    assert_eq!(ctl(&home.path().join("unmounted"), &export).status, 2);
    let said = import();
    assert!(said.status == 2 && said.error.contains("has not finished"), "{said:?}");
    assert_eq!((ctl(&daemon.data(), &export).status, import().status), (0, 0));
}
