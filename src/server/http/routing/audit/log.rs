//! Writes audit lines to standard error. Unlike the ordinary log, it has no filter and drops nothing when it is behind.

use std::io::{self, Write as _};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use comb_storage::io::Clock;
use comb_storage::io::background::sleep;
use comb_storage::meters::Number;
use comb_storage::types::WallTime;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;

use crate::http::wire_time;
use crate::service::Error;
use crate::telemetry::escape;

/// While more than this is unwritten, audited requests are rejected. Those already admitted still add their lines.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// How long a response, or the exit of the process, waits for lines to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);

/// There is one per process, like standard error.
static LOG: OnceLock<AuditLog> = OnceLock::new();

/// The fields of a line, in order. Null and empty objects are omitted, except for `subject` and `target`.
pub(super) type Fields = Vec<(&'static str, Value)>;

pub(crate) struct AuditLog {
    is_json: bool,
    queue: mpsc::Sender<(String, oneshot::Sender<()>)>,
    queued_bytes: AtomicUsize,
    /// A write has timed out, so responses do not wait until it completes.
    is_stalled: AtomicBool,
    written: Number,
    lost: Number,
    rejected: Number,
}

impl AuditLog {
    /// Turns auditing on for this process. A second call has no effect.
    pub(crate) fn start(is_json: bool) -> io::Result<()> {
        let (queue, lines) = mpsc::channel::<(String, oneshot::Sender<()>)>();
        comb_storage::io::spawn("audit", move || {
            for (text, _done) in lines {
                let log = LOG.wait();
                if write_all(text.as_bytes()).is_ok() { &log.written } else { &log.lost }.add(1);
                log.queued_bytes.fetch_sub(text.len(), Relaxed);
                log.is_stalled.store(false, Relaxed);
            }
        })?;
        let (queued_bytes, is_stalled, written, lost, rejected) = Default::default();
        LOG.get_or_init(|| AuditLog { is_json, queue, queued_bytes, is_stalled, written, lost, rejected });
        Ok(())
    }

    pub(crate) fn get() -> Option<&'static AuditLog> {
        LOG.get()
    }

    /// Blocks until the queued lines are written, or for `WRITE_TIMEOUT`.
    pub(crate) fn flush() {
        let mut waited = Duration::ZERO;
        while waited < WRITE_TIMEOUT && LOG.get().is_some_and(|log| log.queued_bytes.load(Relaxed) > 0) {
            sleep(POLL);
            waited += POLL;
        }
    }

    pub(crate) fn counts(&self) -> [(&'static str, f64); 3] {
        [("written", &self.written), ("lost", &self.lost), ("rejected", &self.rejected)]
            .map(|(outcome, count)| (outcome, count.get() as f64))
    }

    pub(crate) fn failures(&self) -> u64 {
        self.lost.get() + self.rejected.get()
    }

    /// Call before a request changes anything.
    pub(super) fn admit(&self) -> Result<(), Error> {
        if self.queued_bytes.load(Relaxed) < MAX_QUEUED_BYTES {
            return Ok(());
        }
        self.rejected.add_shared(1);
        Err(Error::overloaded("the audit log is backed up, so nothing was changed; check the process that reads the daemon's standard error".to_owned()))
    }

    /// Queues the lines of one request. The receiver completes when they are written.
    pub(super) fn append(&self, lines: impl Iterator<Item = Fields>) -> oneshot::Receiver<()> {
        let text: String = lines.map(|fields| self.format(fields)).collect();
        let (done, written) = oneshot::channel();
        self.queued_bytes.fetch_add(text.len(), Relaxed);
        // The thread lives as long as the process.
        let _ = self.queue.send((text, done));
        written
    }

    pub(super) async fn wait(&self, written: oneshot::Receiver<()>) {
        if !self.is_stalled.load(Relaxed) && tokio::time::timeout(WRITE_TIMEOUT, written).await.is_err() {
            self.is_stalled.store(true, Relaxed);
        }
    }

    /// Uses the layout of the ordinary log, so that one parser reads both.
    fn format(&self, mut fields: Fields) -> String {
        let is_empty = |value: &Value| value.is_null() || value.as_object().is_some_and(Map::is_empty);
        fields.retain(|(name, value)| matches!(*name, "subject" | "target") || !is_empty(value));
        let time = wire_time(WallTime(Clock::system().wall_us()));
        let line = if self.is_json {
            let fields: Value = fields.into_iter().chain([("message", json!("audit"))]).collect();
            json!({"timestamp": time, "level": "INFO", "target": "audit", "fields": fields}).to_string()
        } else {
            let fields: Vec<String> = fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("{time}  INFO audit: {}", fields.join(" "))
        };
        format!("{}\n", escape::json(&line))
    }
}

/// Also waits for a pipe that the parent process made non-blocking.
fn write_all(mut bytes: &[u8]) -> io::Result<()> {
    let mut stderr = io::stderr().lock();
    while !bytes.is_empty() {
        match stderr.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = bytes.split_at(written).1,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                sleep(POLL)
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
