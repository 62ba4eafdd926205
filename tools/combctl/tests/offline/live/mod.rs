//! The live commands against a real daemon.

mod administration;
mod configuration;
mod connection;
mod consume;
mod controls;
mod cut_exports;
mod decisions;
mod dispatch;
mod fates;
mod in_force;
mod limits;
mod memory;
mod messages;
mod migrate;
mod moves;
mod operations;
mod overtaken;
pub(crate) mod problems;
mod releases;
mod repeated_moves;
mod replayed_letters;
mod schedules;
mod security;
mod sharded;
mod spellings;
mod state;
mod transfer;

use std::io::{Seek as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::Arc;

use serde_json::Value;
use testkit::Daemon;
use testkit::lane::Lane;

use crate::ctl::Said;

/// Runs `combctl` against one daemon. A command line is split at spaces; `Q`, `P` and `G` stand for the names.
pub(crate) struct Cli {
    url: String,
    /// Keeps the daemon running.
    _daemon: Arc<Daemon>,
    queue: String,
    partition: String,
    group: String,
}

impl Cli {
    pub(crate) fn of(lane: &Lane) -> Cli {
        let Lane { api, queue, partition, group } = lane.clone();
        Cli { url: api.daemon.url(), _daemon: api.daemon.clone(), queue, partition, group }
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let arguments = line.split(' ').map(|word| match word {
            "Q" => &self.queue,
            "P" => &self.partition,
            "G" => &self.group,
            word => word,
        });
        let mut command = Command::new(env!("CARGO_BIN_EXE_combctl"));
        command.env_clear().env("COMB_URL", &self.url).args(arguments).stdin(Stdio::null());
        command
    }

    pub(crate) fn feed(&self, line: &str, input: impl AsRef<[u8]>, status: i32) -> Said {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(input.as_ref()).unwrap();
        file.rewind().unwrap();
        finish(self.command(line).stdin(file), status)
    }

    pub(crate) fn text(&self, line: &str) -> String {
        self.feed(line, "", 0).out
    }

    pub(crate) fn json(&self, line: &str) -> Value {
        self.feed(&format!("{line} --json"), "", 0).json()
    }

    pub(crate) fn rows(&self, line: &str) -> Vec<Value> {
        serde_json::from_value(self.json(line)).unwrap()
    }

    pub(crate) fn fails(&self, line: &str, status: i32, message: &str) {
        let said = self.feed(line, "", status);
        assert!(said.error.contains(message), "{line}: {said:?}");
    }

    /// Checks that a command changes what `probe` prints only when it is confirmed. Returns its dry run's `affected`.
    pub(crate) fn destroy(&self, line: &str, probe: &str) -> Value {
        let state = || String::from_utf8(self.command(probe).output().unwrap().stdout).unwrap();
        let before = state();
        assert!(self.feed(line, "y\n", 2).error.contains("--yes"), "{line}");
        let plan = self.json(&format!("{line} --dry-run --yes"));
        assert_eq!(state(), before, "{line}");
        self.text(&format!("{line} --yes"));
        assert_ne!(state(), before, "{line}");
        plan["affected"].clone()
    }
}

/// Runs a command, and checks its exit status and that it prints no terminal controls.
pub(crate) fn finish(command: &mut Command, status: i32) -> Said {
    let output = command.output().unwrap();
    let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(output.status.code(), Some(status), "{command:?}: {out}{error}");
    assert!(!format!("{out}{error}").contains(['\x1b', '\r', '\u{9b}', '\u{202e}']), "{out:?} {error:?}");
    // A new group that repeats messages, a queue without deduplication and a reused id are the caller's choice.
    let choices = [
        "receives finished messages again",
        "is stored again, even with a transactionId",
        "this push has removed",
    ];
    let is_mistake =
        |line: &str| line.contains("the daemon warns") && !choices.iter().any(|it| line.contains(it));
    assert!(!error.lines().any(is_mistake), "{command:?} sends a name that is ignored: {error}");
    Said { status, out, error }
}
