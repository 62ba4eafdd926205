//! Runs `combctl`, and looks whether it left the directory as it was.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

/// How it ended, and what it said.
#[derive(Debug)]
pub(crate) struct Said {
    pub(crate) status: i32,
    pub(crate) out: String,
    pub(crate) error: String,
}

impl Said {
    /// Runs a command to its end.
    pub(crate) fn of(command: &mut Command) -> Said {
        let output = command.output().unwrap();
        Said {
            status: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            error: String::from_utf8(output.stderr).unwrap(),
        }
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// What it printed, line by line.
    pub(crate) fn lines(&self) -> Vec<Value> {
        let read = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        self.out.lines().map(read).collect()
    }
}

/// The lines of an export, without what they say about their queue and its groups.
pub(crate) fn message_lines(export: &str) -> Vec<Value> {
    let read = |line| {
        let mut line: serde_json::Map<_, _> = serde_json::from_str(line).unwrap();
        line.retain(|field, _| field != "source" && field != "finishedBy");
        line.into()
    };
    export.lines().map(read).collect()
}

/// Runs it on a directory that may change meanwhile.
pub(crate) fn ctl(data: &Path, arguments: &[&str]) -> Said {
    let mut command = Command::new(env!("CARGO_BIN_EXE_combctl"));
    Said::of(command.env_remove("COMB_DATA").arg("--data").arg(data).args(arguments))
}

/// Runs it beside a daemon that answers it.
pub(crate) async fn ctl_beside(data: &Path, arguments: &[&str]) -> Said {
    let data = data.to_owned();
    let arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
    let run = move || ctl(&data, &arguments.iter().map(String::as_str).collect::<Vec<_>>());
    tokio::task::spawn_blocking(run).await.unwrap()
}

/// Runs it on a directory that nobody uses, and compares every byte before and after.
pub(crate) fn ctl_still(data: &Path, arguments: &[&str]) -> Said {
    let before = contents(data);
    let said = ctl(data, arguments);
    assert!(contents(data) == before, "{arguments:?} changed the directory");
    said
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => all.extend(contents(&path)),
            // A running daemon replaces `ORIGIN` when it is read.
            false if path.ends_with("ORIGIN.tmp") => {}
            false => drop(all.insert(path.clone(), fs::read(&path).unwrap())),
        }
    }
    all
}

/// A copy of a data directory, to be damaged.
pub(crate) fn copy(data: &Path) -> TempDir {
    let copy = TempDir::with_prefix("combctl-test-").unwrap();
    for (path, bytes) in contents(data) {
        let to = copy.path().join(path.strip_prefix(data).unwrap());
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::write(to, bytes).unwrap();
    }
    copy
}
