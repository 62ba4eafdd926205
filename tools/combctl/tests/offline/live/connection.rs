//! Connection options, exit statuses and generated documentation.

use std::net::TcpListener;
use std::process::Command;

use testkit::lane::Lane;

use super::{Cli, finish};

#[test]
fn connection_errors_name_the_remedy_and_no_secret() {
    let lane = Lane::new("connection");
    let (cli, address) = (Cli::of(&lane), lane.api.daemon.address());
    assert_eq!(cli.json(&format!("status --wait 1m --url {address}/"))["ready"], true);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    cli.fails(&format!("status --timeout 50ms --url {}", silent.local_addr().unwrap()), 5, "--timeout");
    cli.fails(&format!("status --url ftp://{address}"), 2, "must look like");
    cli.fails("status --ca-cert ca.pem", 2, "https://");
    cli.fails(&format!("status --url https://{address} --ca-cert -"), 2, "PEM");
    cli.fails("status --token a --token-file -", 2, "only one");
    for (line, status) in [
        ("status --token-file -", 2),
        (&format!("status --url http://me:hunter2@{address}"), 2),
        ("status --help", 0),
    ] {
        assert!(!format!("{:?}", cli.feed(line, "TOKEN=hunter2", status)).contains("hunter2"));
        assert!(
            !format!("{:?}", finish(cli.command(line).env("COMB_TOKEN", "hunter2"), status))
                .contains("hunter2")
        );
    }
}

#[test]
fn offline_commands_ignore_connection_variables_and_a_misplaced_target_is_rejected() {
    let lane = Lane::on(testkit::Daemon::start(&[]).into(), "offline");
    let cli = Cli::of(&lane);
    cli.text("push Q 7");
    let mut export = cli.command(&format!("export Q --data {}", lane.api.daemon.data().display()));
    export.envs([("COMB_URL", "not a URL"), ("COMB_TOKEN_FILE", "missing")]);
    assert_eq!(finish(&mut export, 0).json()["payload"], 7);
    cli.fails("--data copy queues delete Q --yes", 2, "--url");
    cli.fails("queues delete Q --yes --data copy", 2, "--url");
    cli.fails(&format!("verify --url {}", cli.url), 2, "does not connect");
    finish(cli.command("queues show Q").env("COMB_DATA", "copy"), 0);
    for line in ["verify", "inspect", "backup copy", "restore copy", "salvage copy", "reindex", "keys"] {
        cli.fails(line, 2, "not the daemon in COMB_URL");
    }
    finish(cli.command("inspect").env("COMB_DATA", lane.api.daemon.data()), 0);
    cli.text("completions bash");
}

#[test]
fn completions_and_man_pages_cover_nested_commands() {
    let combctl = || Command::new(env!("CARGO_BIN_EXE_combctl"));
    for shell in ["bash", "zsh", "fish"] {
        assert!(finish(combctl().args(["completions", shell]), 0).out.contains("to-offset"));
    }
    let directory = tempfile::tempdir().unwrap();
    finish(combctl().arg("man").arg(directory.path().join("man1")), 0);
    let page = std::fs::read_to_string(directory.path().join("man1/combctl-groups-seek.1")).unwrap();
    assert!(page.contains(r"\-\-dry\-run"));
}
