//! The main job in a small cgroup: `combload orders` outgrows the memory while the daemon is restarted. See
//! `docs/development/TESTING.md` for the checks and the environment variables.

use std::env;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use testkit::api::Api;
use testkit::{Daemon, combload_path};

use crate::machine::SmallMemory;

const MIB: u64 = 1 << 20;
const POLL: Duration = Duration::from_millis(200);

/// How far memory may stay above idle after the backlog has drained.
const RETAINED_MAX: u64 = 20 * MIB;

/// And how much further for each order. Deduplication keeps filters of 9 bytes for its id and its removed partition, and
/// a fast machine sends five times as many orders as a slow one.
const RETAINED_PER_ORDER: u64 = 16;

/// Maximum time for that. It covers two retention sweeps and the shrinking of tables.
const REST_MAX: Duration = Duration::from_secs(180);

fn setting(name: &str, default: u64) -> u64 {
    env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a whole number")))
}

fn anonymous_bytes(daemon: &Daemon) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("the daemon has exited");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// Stops the load if the test fails.
struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root to make a control group"]
fn a_partition_per_order_survives_in_a_small_container() {
    let (seconds, limit) = (setting("COMB_ORDERS_SECONDS", 20), setting("COMB_ORDERS_MIB", 96) * MIB);
    let memory = SmallMemory::new(limit);
    let mut enter = memory.enter();
    if env::var_os("COMBD").is_some() {
        enter = enter.replace("$0", "$COMBD");
    }
    // The short form does not wait a minute for each regular sweep.
    let flags: &[&str] = if seconds < 300 { &["--log-retention-sweep-ms=2000"] } else { &[] };
    let program = env::var_os("COMBLOAD").unwrap_or_else(|| combload_path().into());
    let daemon = Daemon::start_through(&["sh", "-c", &enter], None, flags);
    sleep(Duration::from_secs(2));
    let idle = anonymous_bytes(&daemon);

    // In memory, these would take about the whole limit.
    let stored = limit / 700;
    let mut load = Command::new(program);
    load.args([
        "orders",
        "--threads=2",
        // On a slow machine, this takes longer than the short form.
        &format!("--stored-partitions={stored}"),
        &format!("--address={}", daemon.address()),
        &format!("--seconds={seconds}"),
    ]);
    load.arg(format!(
        "--consume-rate={}",
        setting("COMB_ORDERS_RATE", if seconds < 300 { 200 } else { 1000 })
    ));
    load.arg(format!("--hostile-bytes={}", limit / 32));
    let (mut load, started) = (Load(load.stdout(Stdio::piped()).spawn().unwrap()), Instant::now());
    // The last restart is well before the end, so that it does not return the memory.
    let restarts = (seconds / 150).max(2);
    let mut done = 0;
    while load.0.try_wait().unwrap().is_none() {
        assert_eq!(memory.oom_kills(), 0, "the kernel killed the daemon after {:?}", started.elapsed());
        if done < restarts && started.elapsed().as_secs() >= seconds * (done + 2) / (restarts + 3) {
            let (before, stopped) = (anonymous_bytes(&daemon), Instant::now());
            let signal = if done % 2 == 0 { "SIGTERM" } else { "SIGKILL" };
            if done % 2 == 0 {
                assert!(daemon.terminate(Duration::from_secs(60)).0.success());
            } else {
                daemon.kill();
            }
            daemon.restart_in_place();
            let (at, after) = (started.elapsed().as_secs(), anonymous_bytes(&daemon));
            println!(
                "{at} s: {signal} at {} MiB, ready after {:.1?} at {} MiB",
                before / MIB,
                stopped.elapsed(),
                after / MIB
            );
            done += 1;
        }
        sleep(POLL);
    }
    let report: Value = serde_json::from_reader(load.0.stdout.take().unwrap()).unwrap();
    println!("{report:#}");

    let allowed = idle + RETAINED_MAX + RETAINED_PER_ORDER * report["results"]["confirmed"].as_u64().unwrap();
    let resting = Instant::now();
    while anonymous_bytes(&daemon) > allowed && resting.elapsed() < REST_MAX {
        sleep(POLL);
    }
    let (after, results) = (anonymous_bytes(&daemon), &report["results"]);
    let peak = |field: &str| results["peak"][field].as_u64().unwrap_or(0);
    let (accounted, anonymous) = (peak("accountedBytes"), peak("anonymousBytes"));
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / MIB as f64);
    println!("cgroup {}, OOM kills {}, restarts {done}", mib(limit), memory.oom_kills());
    println!("at the peak: accounted {}, anonymous {}", mib(accounted), mib(anonymous));
    println!("idle {}, and {} after {:.0?} of rest", mib(idle), mib(after), resting.elapsed());
    let api = Api::of(Arc::new(daemon));
    let status = tokio::runtime::Runtime::new().unwrap().block_on(api.get("/api/v1/status/memory"));
    println!("accounted after the rest: {}", status.json()["parts"]);
    // Paging keeps the state small, so the difference is compared with the limit. Most of it does not grow with the limit.
    let tolerance = (limit / MIB / 5).max(32);
    let unaccounted = results["unaccountedMibUnderPressure"]["median"].as_u64();
    let checks = [
        (memory.oom_kills() == 0, "the kernel killed the daemon"),
        (load.0.wait().unwrap().success(), "combload failed"),
        (results["storedPartitionsMax"].as_u64() >= Some(stored), "the backlog did not outgrow the memory"),
        (results["counts"]["deadLetters"].as_u64() > Some(0), "nothing was dead-lettered"),
        (after <= allowed, "memory did not return to near its idle size"),
        (unaccounted.is_some_and(|mib| mib <= tolerance), "accounted memory is too far off"),
    ];
    let failed: Vec<&str> = checks.into_iter().filter(|(holds, _)| !holds).map(|(_, text)| text).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}
