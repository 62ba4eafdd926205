//! `bench --sustained`: one long `pipeline` at a fixed rate, with retention and a SIGKILL halfway.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Bench;
use super::host::{isolated, proc_field};
use super::loads::arguments;
use super::space::used_bytes;
use super::timeline::{PARTS, Point, Timeline};
use crate::LoadError;
use crate::args::Command;
use crate::client::Client;
use crate::pipeline::{self, Progress};
use crate::resend::{self, Resend};
use crate::scratch::{Daemon, Directory};
use crate::stats::Report;

const BATCH: usize = 100;
/// The errors that a restart causes. A redelivery is checked separately.
const RESTART_ERRORS: [&str; 4] = ["connection_lost", "status_503", "ack_refused", "duplicate"];
/// A push that fails this soon after the restart can have been sent during it.
const RESTART_MARGIN: Duration = Duration::from_secs(5);

pub(super) struct Run<'a> {
    pub(super) options: &'a Bench,
    pub(super) seconds: f64,
    pub(super) executable: &'a Path,
    pub(super) directory: &'a Directory,
}

impl Run<'_> {
    /// Writes the plot to `out`, prints a summary, and returns the failures.
    pub(super) async fn measure(&self, out: &Path) -> Result<Vec<String>, LoadError> {
        let (seconds, &Bench { rate, payload, ids, .. }) = (self.seconds, self.options);
        let daemon = self.start(0).await?;
        let address = daemon.address.clone();
        // The window is full before the last part begins, unless the run is too short for a reliable resend.
        let window = (seconds - seconds / f64::from(PARTS)).clamp(60.0, 3600.0) as u64;
        let settings = json!({
            "dedupWindowSeconds": window, "retentionEnabled": true,
            "completedRetentionSeconds": self.retention_seconds(), "leaseTime": self.retention_seconds().clamp(3, 15),
        });
        eprintln!("Queue options: {settings}");
        let body = json!({"queue": "load", "options": settings});
        Client::connect(&address).await?.call("configuring", "/api/v1/configure", Some(body)).await?;

        let flags =
            format!("--partitions=64 --batch={BATCH} --pop-batch=500 --payload={payload} --grace=120");
        let mut args = arguments(&address, "pipeline", &flags);
        let id_samples = self.directory.path.join("ids");
        if let Command::Pipeline(load) = &mut args.command {
            (load.seconds, load.rate) = (seconds, Some(rate as f64 / BATCH as f64));
            // Producers wait when the backlog is ten seconds long.
            load.ahead = (10 * rate).div_ceil(BATCH);
            (load.messages.ids, load.messages.id_samples) = (ids, Some(id_samples.clone()));
        }
        let Command::Pipeline(load) = &args.command else { unreachable!() };
        let progress = Arc::default();
        let timeline = Timeline::create(out, seconds)?;
        let (report, (_daemon, timeline, rejected)) = tokio::try_join!(
            pipeline::run(&args, load, Some(Arc::clone(&progress))),
            self.observe(daemon, &address, &progress, timeline),
        )?;
        println!("{}", timeline.summary());
        let (stored, errors) = (report.count("stored"), json!(report.sample().errors));
        println!("confirmed: {stored} messages, {:.0}/s of {rate}/s offered", stored as f64 / seconds);
        println!("errors, including those of the restart: {errors}");

        let max_age = (window - 10) as f64;
        let resent = resend::run(&address, &Resend { id_samples, max_age }).await?.sample();
        println!("resent ids of the last {max_age} s: {} duplicates", resent.messages);
        let mut failures = violations(&report);
        failures.extend(resent.errors);
        failures.push(("pushes failed while the daemon was up".to_owned(), rejected));
        failures.push(("run confirmed no push, so nothing was verified".to_owned(), u64::from(stored == 0)));
        failures.retain(|(_, count)| *count > 0);
        if failures.is_empty() {
            println!(
                "Verified: every confirmed message arrived in order, and every resent id was a duplicate"
            );
        }
        Ok(failures.iter().map(|(kind, count)| format!("{count} {kind}")).collect())
    }

    /// A minute in a run of 70 minutes or more, and proportionally less in a shorter one.
    fn retention_seconds(&self) -> u64 {
        (self.seconds / 70.0).clamp(1.0, 60.0) as u64
    }

    async fn start(&self, port: u16) -> Result<Daemon, LoadError> {
        let mut command = isolated(self.executable);
        command.env("COMB_LOG_RETENTION_SWEEP_MS", (self.retention_seconds() * 1000).to_string());
        command.arg("--log-json=true").args(&self.options.flags);
        Daemon::start(command, self.directory, port).await
    }

    /// Takes the samples and restarts the daemon. Also returns the failed pushes that the restart does not explain.
    async fn observe(
        &self,
        mut daemon: Daemon,
        address: &str,
        progress: &Mutex<Progress>,
        mut timeline: Timeline,
    ) -> Result<(Daemon, Timeline, u64), LoadError> {
        let (start, steps) = (Instant::now(), timeline.steps());
        let interval = Duration::from_secs_f64(self.seconds) / steps;
        let (mut previous, mut restarted, mut rejected, mut has_resumed) = (start, None, 0, false);
        for step in 1..=steps {
            // After a delay, the overdue samples are spread out, so that none covers only an instant.
            tokio::time::sleep_until((start + interval * step).max(previous + interval / 2).into()).await;
            let progress = std::mem::take(&mut *progress.lock().unwrap_or_else(PoisonError::into_inner));
            rejected += unexplained(&progress.failed_pushes, previous, restarted);
            has_resumed |= restarted.is_some_and(|at| at <= previous) && progress.confirmed_pushes > 0;
            previous = Instant::now();
            let mib = |field| {
                let text = proc_field(daemon.proc_file("status"), field)?;
                Some(text.strip_suffix(" kB")?.parse::<f64>().ok()? / 1024.0)
            };
            let metrics = get(address, "/metrics/prometheus").await;
            let compressed = metrics.lines().find_map(|line| line.strip_prefix("queen_compressed_segments "));
            let mut point = Point {
                seconds: (previous - start).as_secs_f64(),
                resident_mib: mib("VmRSS").unwrap_or(0.0),
                anonymous_mib: mib("RssAnon").unwrap_or(0.0),
                compressed_segments: compressed.unwrap_or_default().to_owned(),
                problems: problems(address).await,
                ..Point::default()
            };
            let data = self.directory.path.join("data");
            let recording = tokio::task::spawn_blocking(move || {
                point.disk_mib = (used_bytes(&data) >> 20) as f64;
                timeline.record(point, &progress).map(|()| timeline)
            });
            timeline = recording.await.map_err(|error| LoadError::Runtime { source: error.into() })??;
            if step == steps / 2 {
                eprintln!("Killing the daemon; connection errors are expected until it is ready again");
                let killed = Instant::now();
                drop(daemon);
                daemon = self.start(address.parse().map_or(0, |at: SocketAddr| at.port())).await?;
                println!("ready {:.1} s after SIGKILL", killed.elapsed().as_secs_f64());
                timeline.killed_at = Some((killed - start).as_secs_f64());
                restarted = Some(Instant::now());
            }
        }
        if !has_resumed {
            println!(
                "no push was confirmed after the restart; to measure those too, raise --rate or the duration"
            );
        }
        Ok((daemon, timeline, rejected))
    }
}

/// Counts the pushes that have failed since a sample, without those that a restart explains. A connection that the restart
/// has broken fails when it is next used, which at a low rate is much later.
fn unexplained(last_uses: &[Instant], sample: Instant, restarted: Option<Instant>) -> u64 {
    let is_explained =
        |last_use: Instant| restarted.is_some_and(|at| sample < at + RESTART_MARGIN || last_use < at);
    last_uses.iter().filter(|last_use| !is_explained(**last_use)).count() as u64
}

/// Counts what a restart does not explain. There may be one redelivery for each acknowledgement that was not confirmed.
fn violations(report: &Report) -> Vec<(String, u64)> {
    let mut errors = report.sample().errors;
    let repeated =
        errors.get("duplicate").map_or(0, |count| count.saturating_sub(report.count("unconfirmed_acks")));
    errors.retain(|kind, _| !RESTART_ERRORS.contains(&kind.as_str()));
    errors.insert("delivered again after an acknowledgement".to_owned(), repeated);
    errors.insert("foreign".to_owned(), report.count("foreign"));
    errors.into_iter().collect()
}

/// The body of a response, or nothing: a failed status request must not end a long run.
async fn get(address: &str, path: &str) -> String {
    let request = async { Client::connect(address).await?.call("a status request", path, None).await };
    let body = tokio::time::timeout(Duration::from_secs(5), request).await.ok().and_then(Result::ok);
    String::from_utf8_lossy(&body.unwrap_or_default()).into_owned()
}

async fn problems(address: &str) -> Vec<String> {
    let body: Value =
        serde_json::from_str(&get(address, "/api/v1/status/problems").await).unwrap_or_default();
    let Some(Value::Array(problems)) = body.get("problems") else { return vec!["unavailable".to_owned()] };
    problems.iter().filter_map(|problem| Some(problem.get("code")?.as_str()?.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::Tally;

    #[test]
    fn a_restart_explains_the_first_failure_of_each_connection_however_late() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let last_uses = [at(9), at(11)];
        assert_eq!(unexplained(&last_uses, at(12), Some(at(10))), 0);
        assert_eq!(unexplained(&last_uses, at(60), Some(at(10))), 1);
        assert_eq!(unexplained(&last_uses, at(60), None), 2);
    }

    #[test]
    fn a_restart_explains_neither_loss_nor_redelivery_after_an_acknowledgement() {
        let mut tally = Tally::new();
        tally.count("unconfirmed_acks", 100);
        for (kind, count) in [("connection_lost", 16), ("duplicate", 103), ("lost", 2)] {
            tally.errors.add(kind, count);
        }
        let found = violations(&tally.report(Duration::ZERO));
        assert_eq!(found.iter().map(|(_, count)| *count).collect::<Vec<_>>(), [3, 0, 2], "{found:?}");
    }
}
