//! A daemon with an archive, and the `--from` commands. `tools/archive/s3.sh` covers a real S3 server.

mod bucket;
mod cluster;
mod failures;
mod mock;
mod restores;
mod tables;
mod tiering;
mod writers;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use self::mock::Bucket;
use crate::ctl::{Said, ctl};
use crate::setups::target;

const PATIENCE: Duration = Duration::from_secs(120);

struct Archive {
    home: TempDir,
    flags: Vec<String>,
    /// The bucket, and the flags that reach it.
    bucket: Option<(Bucket, [String; 3])>,
}

impl Archive {
    fn new(flags: &[&str]) -> Archive {
        let mut archive =
            Archive { home: TempDir::with_prefix("combctl-test-").unwrap(), flags: Vec::new(), bucket: None };
        let own = [format!("--archive={}", archive.path().display()), "--archive-interval-ms=20".to_owned()];
        archive.flags = SMALL_FILES.iter().chain(flags).map(|&flag| flag.to_owned()).chain(own).collect();
        archive
    }

    fn in_bucket(flags: &[&str]) -> (Archive, Bucket) {
        let (mut archive, bucket) = (Archive::new(flags), Bucket::start());
        let secret = archive.home.path().join("secret");
        fs::write(&secret, "secret").unwrap();
        let access = [
            format!("--archive-endpoint={}", bucket.endpoint),
            "--archive-access-key-id=test".to_owned(),
            format!("--archive-secret-access-key-file={}", secret.display()),
        ];
        archive.flags.retain(|flag| !flag.starts_with("--archive="));
        archive.flags.extend(access.iter().cloned().chain(["--archive=s3://bucket".to_owned()]));
        archive.bucket = Some((bucket.clone(), access));
        (archive, bucket)
    }

    fn path(&self) -> PathBuf {
        self.home.path().join("archive")
    }

    fn flags(&self) -> Vec<&str> {
        self.flags.iter().map(String::as_str).collect()
    }

    /// Starts a daemon on an empty directory and waits for its first snapshot.
    async fn start(&self) -> (Arc<Daemon>, Lane) {
        let daemon = Arc::new(Daemon::start(&self.flags()));
        let lane = Lane::on(Arc::clone(&daemon), "archived");
        archived(&lane).await;
        if !self.flags().iter().any(|flag| flag.starts_with("--archive-retention")) {
            self.both_snapshots(&lane).await;
        }
        (daemon, lane)
    }

    /// Waits for the two snapshots with which an archive begins.
    async fn both_snapshots(&self, lane: &Lane) {
        health_when(lane, |_| self.objects("snapshots").len() >= 2).await;
    }

    fn ctl(&self, arguments: &[&str]) -> Said {
        let mut command = Command::new(env!("CARGO_BIN_EXE_combctl"));
        command.args(arguments).arg("--from");
        Said::of(match &self.bucket {
            Some((_, access)) => command.arg("s3://bucket").args(access),
            None => command.arg(self.path()),
        })
    }

    fn contents(&self) -> Value {
        self.ctl(&["--json", "inspect"]).json()
    }

    /// The object names in a folder, in order.
    fn objects(&self, folder: &str) -> Vec<String> {
        if let Some((bucket, _)) = &self.bucket {
            return bucket.state().objects.keys().filter(|key| key.starts_with(folder)).cloned().collect();
        }
        let entries = fs::read_dir(self.path().join(folder)).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| format!("{folder}/{}", entry.unwrap().file_name().display())).collect();
        names.sort();
        names
    }

    fn try_restore(&self, flags: &[&str]) -> (Said, TempDir, PathBuf) {
        let (home, path) = target();
        (self.ctl(&[&["restore", path.to_str().unwrap()], flags].concat()), home, path)
    }

    /// Restores and verifies a state.
    fn restore(&self, flags: &[&str]) -> (TempDir, PathBuf) {
        let (said, home, path) = self.try_restore(flags);
        assert_eq!(said.status, 0, "{said:?}");
        let verified = ctl(&path, &["verify"]);
        assert_eq!(verified.status, 0, "{verified:?}");
        (home, path)
    }

    /// The error of a restore, which must leave its target empty.
    fn restore_error(&self, flags: &[&str]) -> String {
        let (said, _home, path) = self.try_restore(flags);
        assert_eq!((said.status, fs::read_dir(path).unwrap().count()), (2, 0), "{said:?}");
        said.error
    }

    /// Checks that the latest archived state equals that of a directory.
    fn assert_holds(&self, data: &Path, lane: &Lane) {
        let (_home, restored) = self.restore(&[]);
        let (expected, actual) = (inspect(data), inspect(&restored));
        let [archived, last] = [&actual, &expected].map(|it| it["log"]["lastSeq"].as_u64().unwrap());
        // Until a clean stop, a commit that only repeats its predecessor waits for the next upload.
        let is_deferred = || {
            let lines = ctl(data, &["--json", "dump"]).lines();
            let mut own = lines.iter().filter(|line| line["seq"] == last);
            expected["superblock"]["cleanSeq"] != last && own.all(|line| line["kind"] == "previousCommit")
        };
        assert!(archived == last || (archived + 1 == last && is_deferred()), "{archived} of {last}");
        assert_eq!((&actual["queues"], &actual["groups"]), (&expected["queues"], &expected["groups"]));
        let messages = |data| ctl(data, &["export", &lane.queue]).out;
        assert!(messages(&restored) == messages(data), "the messages differ");
    }
}

fn inspect(data: &Path) -> Value {
    ctl(data, &["--json", "inspect"]).json()
}

/// Waits until `/health`, which must stay 200, satisfies a condition.
async fn health_when(lane: &Lane, is_reached: impl Fn(&Value) -> bool) -> Value {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let response = lane.api.get("/health").await;
        assert_eq!(response.status, 200, "{response:?}");
        if is_reached(&response.json()) {
            return response.json();
        }
        assert!(tokio::time::Instant::now() < deadline, "{response:?}\n{}", lane.api.daemon.log_tail());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until every commit can be restored, and returns the last one.
async fn archived(lane: &Lane) -> u64 {
    let health = health_when(lane, |health| {
        // A response can arrive just before the status shows its commit as durable.
        health["raft"]["lag"] == 0
            && health["archive"]["state"] == "ok"
            && health["archive"]["lagSeconds"] == 0.0
    });
    health.await["archive"]["archivedSeq"].as_u64().unwrap()
}

/// Waits for a state of the archive, and returns its error.
async fn error_in_state(lane: &Lane, state: &str) -> String {
    let health = health_when(lane, |health| health["archive"]["state"] == state).await;
    health["archive"]["error"].as_str().unwrap().to_owned()
}

/// Pushes until the archive has a snapshot with everything that was committed before the call.
async fn snapshot(archive: &Archive, lane: &Lane) {
    let seq = archived(lane).await;
    let newest =
        || archive.objects("snapshots").pop().unwrap()["snapshots/".len()..][..20].parse::<u64>().unwrap();
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while newest() <= seq {
        assert!(tokio::time::Instant::now() < deadline, "{}", lane.api.daemon.log_tail());
        lane.partition("ticks").push(&[&testkit::unique("tick")]).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn metric(lane: &Lane, name: &str) -> f64 {
    let page = lane.api.get("/metrics/prometheus").await.text;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}
