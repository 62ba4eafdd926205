//! Where the operating system, tokio and `unsafe` may be used.

use crate::workspace::{daemon, report, rust};

/// Who may touch what the operating system offers: text to look for, and where it may stand.
const SYSTEM: &[(&str, &[&str])] = &[
    ("std::fs", &["src/storage/io", "src/broker/config", "src/broker/auth/files.rs"]),
    ("std::thread", &["src/storage/io"]),
    ("SystemTime", &["src/storage/io", "src/server/telemetry.rs"]),
    ("rand::", &["src/storage/io"]),
    ("io_uring::", &["src/storage/io"]),
    ("libc::", &["src/storage/io"]),
];

/// Names of `std::thread` that start no thread.
const HARMLESS: &[&str] = &["std::thread::JoinHandle", "std::thread::available_parallelism"];

/// Where tokio may be used: HTTP, what starts it, and the channel between it and the storage thread.
const TOKIO: &[&str] = &[
    "src/cluster/archive/store.rs",
    "src/cluster/archive/transport.rs",
    "src/broker/auth/authenticator.rs",
    "src/server/http",
    "src/server/service",
    "src/cluster/scrub",
    "src/cluster/replication/api.rs",
    "src/server/embedded",
    "src/broker/ephemeral/subscriptions.rs",
    "src/broker/runtime",
    "src/broker/staging/task.rs",
    "src/server/daemon.rs",
    "src/server/daemon",
    "src/cluster/peers",
    "src/broker/tasks.rs",
    "src/server/wiring.rs",
];

#[test]
fn the_operating_system_is_reached_through_io_only() {
    let mut faults = Vec::new();
    for source in daemon() {
        for (number, line) in source.code() {
            for (text, places) in SYSTEM {
                let harmless = HARMLESS.iter().any(|harmless| line.contains(harmless));
                if line.contains(text) && !source.is_below(places) && !harmless {
                    faults.push(format!("{}:{number}: {text}", source.path));
                }
            }
            // HTTP has timeouts by tokio's clock; what is decided or stored uses the clock that io hands down.
            if line.contains("std::time") && line.contains("Instant") && !source.is_below(&["src/storage/io"])
            {
                faults.push(format!("{}:{number}: std::time::Instant", source.path));
            }
            if (line.contains("tokio::") || line.contains("tasks::spawn")) && !source.is_below(TOKIO) {
                faults.push(format!("{}:{number}: tokio", source.path));
            }
        }
    }
    report(
        "only io touches files, clocks, randomness and threads; only http and what starts it touch tokio",
        &faults,
    );
}

#[test]
fn unsafe_is_in_io_only_and_says_why() {
    let mut faults = Vec::new();
    for source in rust() {
        let lines: Vec<&str> = source.text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let code = line.split("//").next().unwrap_or_default();
            let unsafe_code = ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern"];
            if !unsafe_code.iter().any(|text| code.contains(text)) || source.path == file!() {
                continue;
            }
            if !source.path.starts_with("src/storage/io/") {
                faults.push(format!("{}:{}: unsafe outside src/storage/io", source.path, number + 1));
            }
            let above = lines.iter().take(number).rev().take(6).chain([line]);
            if !above.into_iter().any(|l| l.contains("SAFETY") || l.contains("# Safety")) {
                faults.push(format!("{}:{}: unsafe without a SAFETY comment", source.path, number + 1));
            }
        }
    }
    report("unsafe code", &faults);
}
