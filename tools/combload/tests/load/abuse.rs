//! `combload abuse` in small, against the daemon of this workspace.

use std::process::Command;

use testkit::combd_path;

/// Runs it: its exit code and the rows that it printed.
fn abuse(options: &[&str]) -> (Option<i32>, Vec<String>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_combload"));
    let output = command.arg("abuse").arg("--daemon").arg(combd_path()).args(options).output().unwrap();
    let table = String::from_utf8(output.stdout).unwrap();
    eprintln!("{table}{}", String::from_utf8_lossy(&output.stderr));
    (output.status.code(), table.lines().skip(2).map(str::to_owned).collect())
}

#[test]
fn what_polls_took_is_given_back() {
    let (code, rows) = abuse(&["--case=polls", "--scale=0.1", "--rest=12"]);
    assert_eq!((code, rows.len()), (Some(0), 1));
    assert!(rows.iter().all(|row| row.starts_with("| 1499 connections") && row.ends_with("| held |")));
}

#[test]
fn memory_that_is_still_taken_fails_the_run() {
    // The newest messages stay in memory for some seconds, so right after the load they are there.
    let (code, rows) = abuse(&["--case=queues,bodies", "--scale=0.02", "--rest=0.1", "--sync-ms=0"]);
    assert_eq!((code, rows.len()), (Some(1), 2));
    assert!(rows.iter().any(|row| row.starts_with("| 2000 queues")));
    assert!(rows.iter().any(|row| row.starts_with("| 10 clients") && row.ends_with("| BROKEN: later |")));
}
