//! Little memory, few open files, no io_uring, and clocks that begin anew.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, apply_filter};
use serde_json::{Value, json};
use testkit::api::Api;
use testkit::lane::{Lane, all_succeed};
use testkit::{Daemon, SMALL_FILES, run, wait};

use crate::disks::WRITES;
use crate::machine::{Injected, SmallMemory};

/// The number of `io_uring_setup`, the same on every architecture.
const IO_URING_SETUP: i64 = 425;
const EPERM: u32 = 1;

/// A shell that runs a script, in which `exec "$0" "$@"` becomes the daemon.
fn through(script: &str) -> [&str; 3] {
    ["sh", "-c", script]
}

/// Runs this on a thread that may not set up io_uring, nor may the processes that it starts: as containers have it.
fn without_io_uring<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (others, denied) = (SeccompAction::Allow, SeccompAction::Errno(EPERM));
    let rules = BTreeMap::from([(IO_URING_SETUP, Vec::new())]);
    let filter =
        SeccompFilter::new(rules, others, denied, std::env::consts::ARCH.try_into().unwrap()).unwrap();
    let filter: BpfProgram = filter.try_into().unwrap();
    let confined = std::thread::spawn(move || {
        apply_filter(&filter).unwrap();
        work()
    });
    confined.join().unwrap()
}

#[tokio::test]
async fn without_io_uring_it_works_on_threads_and_says_so_once() {
    let daemon = Arc::new(without_io_uring(|| Daemon::start(&[])));
    let lane = Lane::on(Arc::clone(&daemon), "confined");
    assert_eq!(lane.api.health().await["backend"], "threads");
    let log = daemon.log_tail();
    let warnings: Vec<&str> = log.lines().filter(|line| line.contains("WARN")).collect();
    assert_eq!(warnings.len(), 1, "{log}");
    assert!(warnings[0].contains("io_uring") && warnings[0].contains("Operation not permitted"), "{log}");
    lane.push(&["m1"]).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(lane.ids().await, ["m1"]);
}

#[test]
fn where_io_uring_is_a_must_and_denied_the_start_says_what_to_do() {
    let home = tempfile::tempdir().unwrap();
    let data = format!("--data={}", home.path().join("data").display());
    let output =
        without_io_uring(move || run(&[&data, "--port=0", "--io-backend=uring"], &std::env::temp_dir()));
    assert_eq!(output.status.code(), Some(1));
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let last = said.lines().last().unwrap();
    assert!(last.contains("io_uring") && last.contains("io.backend = auto or threads"), "{said}");
}

#[tokio::test]
async fn few_open_files_make_clients_wait_and_stop_no_work() {
    const CLIENTS: usize = 500;
    let few = through("ulimit -n 256; exec \"$0\" \"$@\"");
    let daemon = Arc::new(Daemon::start_through(&few, None, SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    daemon.expect_log("raise the limit of open files");
    let crowd: Vec<TcpStream> = (0..CLIENTS).map(|_| TcpStream::connect(daemon.address()).unwrap()).collect();
    drop(crowd);
    // Files roll, are read and looked up all the time.
    for round in 0..30 {
        let item = |n: usize| json!({"queue": "few", "partition": format!("p{n}"), "payload": "x".repeat(2000), "transactionId": format!("m{round}")});
        api.push_items((0..100).map(item).collect::<Value>()).await;
    }
    let popped = api.pop("/queue/few/partition/p7", &[("batch", "100")]).await;
    assert_eq!(popped.ids(), (0..30).map(|n| format!("m{n}")).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace, and root to make a control group"]
async fn a_small_container_is_enough_for_many_large_bodies_and_a_slow_disk() {
    const CLIENTS: usize = 60;
    const BODY_BYTES: usize = 4 << 20;
    let memory = SmallMemory::new(256 << 20);
    let enter = memory.enter();
    let daemon = Arc::new(Daemon::start_through(&through(&enter), None, &["--io-backend=threads"]));
    let api = Api::of(Arc::clone(&daemon));
    let slow = Injected::delays(daemon.pid(), WRITES, Duration::from_millis(300));
    let body = format!("{{\"items\":[{{\"queue\":\"large\",\"payload\":\"{}\"}}]}}", "x".repeat(BODY_BYTES));
    let body = bytes::Bytes::from(body);
    let until = Instant::now() + Duration::from_secs(5);
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            let (api, body) = (api.clone(), body.clone());
            tokio::spawn(async move {
                let mut stored = 0_u64;
                while Instant::now() < until {
                    match api
                        .post_bytes("/api/v1/push", "application/json", body.clone())
                        .await
                        .status
                        .as_u16()
                    {
                        201 => stored += 1,
                        // There is no room for the body now.
                        429 => tokio::time::sleep(Duration::from_millis(100)).await,
                        other => panic!("{other}"),
                    }
                }
                stored
            })
        })
        .collect();
    let mut stored = 0;
    for client in clients {
        stored += client.await.unwrap();
    }
    drop(slow);
    assert!(stored > 0);
    let queue = api.get("/api/v1/resources/queues/large").await.json();
    assert_eq!(queue["totals"]["total"], stored);
    daemon.kill();
    daemon.restart();
    let queue = api.get("/api/v1/resources/queues/large").await.json();
    assert_eq!(queue["totals"]["total"], stored, "the start fits into the container, too");
}

#[tokio::test]
#[ignore = "needs root, to give the daemon a boot clock of its own"]
async fn a_boot_clock_that_begins_anew_or_leaps_ends_no_lease_and_keeps_none() {
    let home = tempfile::tempdir().unwrap();
    let offset = home.path().join("offset");
    let uptime: f64 =
        std::fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap();
    std::fs::write(&offset, "0").unwrap();
    let script = format!("exec unshare --time --boottime=$(cat {}) \"$0\" \"$@\"", offset.display());
    let daemon = Arc::new(Daemon::start_through(&through(&script), None, &[]));
    let clock = std::fs::read_link(format!("/proc/{}/ns/time", daemon.pid())).unwrap();
    assert_ne!(clock, std::fs::read_link("/proc/self/ns/time").unwrap(), "this test needs a time namespace");
    let long = Lane::on(Arc::clone(&daemon), "long");
    long.push(&["m1", "m2"]).await;
    let held = long.pop_for(1, 600).await;
    // As if the machine had been started again, and as if the disk were in another one that runs for months.
    for shift in [-uptime + 1.0, 1e7] {
        let before = std::fs::read(&offset).unwrap();
        let short = wait::in_time_then_expire(async |seconds| {
            let restart_with = |shift: &[u8]| {
                daemon.kill();
                std::fs::write(&offset, shift).unwrap();
                daemon.restart();
            };
            if seconds > 1 {
                // A repetition must see the clock leap too.
                restart_with(&before);
            }
            let short = Lane::on(Arc::clone(&daemon), "short");
            short.push(&["m1"]).await;
            assert_eq!(short.pop_for(1, seconds).await.ids(), ["m1"]);
            restart_with(format!("{shift:.0}").as_bytes());
            assert!(short.ids().await.is_empty(), "the short lease still holds");
            short
        })
        .await;
        assert_eq!(short.ids().await, ["m1"]);
        assert!(long.ids().await.is_empty(), "the long lease still holds");
    }
    assert!(all_succeed(&long.complete(&held).await));
    assert_eq!(long.ids().await, ["m2"]);
}

#[tokio::test]
#[ignore = "needs root to mount"]
async fn the_memory_limit_follows_a_cgroup_that_changes_in_place() {
    let files = tempfile::tempdir().unwrap();
    std::fs::create_dir(files.path().join("memory")).unwrap();
    let mount = format!("mount --bind {} /sys/fs/cgroup && exec \"$0\" \"$@\"", files.path().display());
    let daemon =
        Daemon::start_through(&["unshare", "--mount", "sh", "-c", &mount], None, &["--memory-limit=512MiB"]);
    let api = Api::of(Arc::new(daemon));
    // An idle daemon leaves nothing of 8 MiB to producers.
    for (cgroup_mib, limit_mib, status) in [(8_u64, 8_u64, 429), (256, 256, 201), (1024, 512, 201)] {
        let bytes = cgroup_mib << 20;
        std::fs::write(files.path().join("memory.max"), format!("{bytes}\n")).unwrap();
        std::fs::write(
            files.path().join("memory/memory.stat"),
            format!("hierarchical_memory_limit {bytes}\n"),
        )
        .unwrap();
        testkit::cluster::eventually(async || {
            let limit = api.get("/api/v1/status/memory").await.json()["limitBytes"].take();
            let items = json!({"items": [{"queue": testkit::unique("q"), "payload": 1}]});
            (limit == limit_mib << 20 && api.post("/api/v1/push", &items).await.status == status)
                .then_some(())
        })
        .await;
    }
}
