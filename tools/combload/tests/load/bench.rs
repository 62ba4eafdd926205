//! `combload bench` with very short loads.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use testkit::{SMALL_FILES, combd_path, wait};

/// A name that needs quoting in a shell and in HTML.
const DISK: &str = "<i>a 'disk' $x*";

/// A directory with the directory to measure, and a script that starts the daemon with small files.
struct Host(TempDir);

impl Host {
    /// The script runs `before` at every start, with the data directory in `$3`.
    fn new(before: &str) -> Host {
        let host = Host(TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        fs::create_dir(host.path(DISK)).unwrap();
        fs::write(host.path(DISK).join("data"), "existing").unwrap();
        let daemon = format!("exec '{}' {} \"$@\"", combd_path().display(), SMALL_FILES.join(" "));
        let script =
            format!("#!/bin/sh\nif [ $1 != --version ]; then\necho $$ >pid\n{before}\nfi\n{daemon}\n");
        fs::write(host.path("script"), script).unwrap();
        // A file that this process wrote can still be open in another test's child, and would fail with ETXTBSY.
        assert!(
            Command::new("install")
                .args(["script", "daemon"])
                .current_dir(&host.0)
                .status()
                .unwrap()
                .success()
        );
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn bench(&self, flags: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_combload"));
        command.current_dir(&self.0).args(["bench", DISK, "--daemon=./daemon", "--out=report.html"]);
        command.args(flags.split_whitespace()).stderr(Stdio::piped());
        command
    }

    fn fails(&self, flags: &str, code: i32, text: &str) {
        let output = self.bench(flags).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn entries(&self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(self.path(DISK)).unwrap().map(|entry| entry.unwrap().path())
    }

    fn is_clean(&self) -> bool {
        assert_eq!(self.read(&format!("{DISK}/data")), "existing");
        self.entries().count() == 1
            && fs::read_link(format!("/proc/{}/exe", self.read("pid").trim())).is_err()
    }
}

#[test]
fn a_benchmark_ignores_the_environment_and_leaves_only_its_report() {
    let host = Host::new("env >environment");
    let production = [("COMB_CONFIG", "production.toml"), ("AWS_PROFILE", "production")];
    let output = host.bench("--seconds=0.05").envs(production).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let lines = Vec::from_iter(std::str::from_utf8(&output.stdout).unwrap().lines());
    assert!(
        lines[0].starts_with("This host sustains ") && lines[2].starts_with("Verified: all "),
        "{lines:?}"
    );
    assert!(host.is_clean() && !host.read("environment").contains("=production"));

    let report = host.read("report.html");
    assert!(report.contains("Verified:") && report.contains("&lt;i&gt;a 'disk'"));
    assert!(!["<i>", "<script", "src=", "href=", "url("].iter().any(|text| report.contains(text)));
    assert_eq!(report.matches("<svg").count(), 2);
    let data = report.split_once("<pre id=\"data\">").unwrap().1.split_once("</pre>").unwrap().0;
    assert!(data.trim_start_matches(['{', '\n', ' ']).starts_with("\"capacity\""));
    assert!(report.split_once("<h2>").unwrap().1.starts_with("This host sustains"));
    let data: Value = serde_json::from_str(data).unwrap();
    for (index, line) in lines[..2].iter().enumerate() {
        let (capacity, points) =
            (&data["capacity"][index], data["curves"][index]["points"].as_array().unwrap());
        let limit = capacity["p99_limit_ms"].as_u64().unwrap();
        assert!(line.contains(&format!("at most {limit} ms")), "{line}");
        let has_failed = |point: &Value| {
            point[1]["latency_us"]["p99"].as_u64().unwrap() > 1000 * limit
                || point[1]["messages_per_s"].as_f64().unwrap() < 0.95 * point[0].as_f64().unwrap()
        };
        assert!(
            points.iter().all(|point| {
                point[0].as_f64() > capacity["messages_per_s"].as_f64() || !has_failed(point)
            })
        );
        assert_eq!(capacity["messages_per_s"].is_null(), has_failed(&points[0]));
    }
    let loads = data["loads"].as_array().unwrap();
    assert_eq!(loads.len(), 8);
    assert!(loads[..4].iter().all(|load| load["verified"] == load["sample"]["messages"]));
    assert!(data["disk"]["fsyncs_per_s"].as_f64() > Some(0.0));
}

#[test]
fn a_sustained_run_survives_its_kill_and_plots_its_samples() {
    let host = Host::new("echo >>starts");
    let output = host.bench("--sustained=4s --rate=2000 --ids=time").output().unwrap();
    assert!(output.status.success() && host.is_clean(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("Verified:"), "{output:?}");
    assert_eq!(["starts", "report.csv"].map(|name| host.read(name).lines().count()), [2, 15]);
    assert_eq!(host.read("report.html").matches("SIGKILL").count(), 4);
}

#[test]
fn a_daemon_that_loses_its_data_fails_the_benchmark() {
    let host = Host::new(r#"rm -rf "$3""#);
    host.fails("--seconds=0.3 --loads=push-1x1", 1, " lost");
    let report = host.read("report.html");
    assert!(
        report.contains("Failed")
            && !report.contains("Verified")
            && !report.contains("plan for")
            && host.is_clean()
    );
}

#[test]
fn a_benchmark_that_pushes_nothing_verifies_nothing() {
    Host::new("").fails("--seconds=0.000000001 --loads=push-1x1", 1, "nothing was verified");
}

#[test]
fn no_signal_leaves_a_daemon_or_files_behind() {
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        // Without its log, the benchmark keeps waiting for the running daemon.
        let host = Host::new("exec >/dev/null 2>&1");
        let mut child = host.bench("--seconds=0.01").spawn().unwrap();
        wait::block_until(|| host.entries().any(|entry| entry.join("data/SUPERBLOCK").exists()));
        kill_process(Pid::from_child(&child), signal).unwrap();
        assert!(!child.wait().unwrap().success());
        if signal == Signal::KILL {
            wait::block_until(|| host.is_clean());
        }
        assert!(host.is_clean() && !host.path("report.html").exists());
    }
}

#[test]
fn a_failed_start_is_explained_and_cleaned_up() {
    let host = Host::new("echo no luck; exit 1");
    host.fails("--seconds=0.01", 2, "no luck");
    assert!(host.is_clean());
}

#[test]
fn existing_reports_data_directories_and_daemons_are_rejected() {
    let host = Host::new("");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    host.fails(&format!("--address={}", listener.local_addr().unwrap()), 2, "starts its own daemon");
    fs::write(host.path("report.html"), "earlier").unwrap();
    host.fails("", 2, "name a new file with --out");
    assert_eq!(host.read("report.html"), "earlier");
    fs::write(host.path("SUPERBLOCK"), "").unwrap();
    host.fails("", 2, "is a data directory");
    assert!(!host.path("pid").exists());
}
