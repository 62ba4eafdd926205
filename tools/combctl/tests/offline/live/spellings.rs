//! Addresses, numbers and lists as people type them.

use std::net::TcpListener;

use testkit::lane::Lane;

use super::{Cli, finish};

#[test]
fn import_and_replay_send_to_the_daemon_in_the_environment() {
    let source = Lane::on(testkit::Daemon::start(&[]).into(), "environment");
    Cli::of(&source).text("push Q 7");
    let target = Cli::of(&Lane { api: testkit::api::Api::shared(), ..source.clone() });
    let said = target.feed("import -", Cli::of(&source).text("export Q"), 0);
    assert!(said.error.contains(&format!("{}, the daemon in COMB_URL", target.url)), "{said:?}");
    assert_eq!(target.feed("export Q", "", 0).json()["payload"], 7);
    let copy = format!("{}-copy", source.queue);
    finish(target.command(&format!("replay Q --into {copy} --data")).arg(source.api.daemon.data()), 0);
    assert_eq!(target.feed(&format!("export {copy}"), "", 0).json()["payload"], 7);
}

#[test]
fn a_list_of_urls_selects_a_daemon_that_responds() {
    let cli = Cli::of(&Lane::new("urls"));
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let list = format!("{}, {},", silent.local_addr().unwrap(), cli.url);
    assert_eq!(finish(cli.command("status --json").env("COMB_URL", &list), 0).json()["url"], cli.url);
    cli.fails(&format!("status --url {},ftp://x", cli.url), 2, "\"ftp://x\"");
    assert!(!cli.feed("status --url http://me:hunter2,x@127.0.0.1:1", "", 2).error.contains("hunter2"));
}

#[test]
fn numbers_and_lists_take_spaces_and_explain_their_errors() {
    let cli = Cli::of(&Lane::new("numbers"));
    finish(cli.command("push Q 7 --batch").arg(" 1_000 "), 0);
    for (line, message) in [
        ("push Q 7 --batch ten", "whole number"),
        ("push Q 7 --batch 10001", "1..=10000"),
        ("push Q 7 --skip 1,000", "whole number"),
        ("status --shard all", "whole number"),
        ("kv delete a b --expect 99999999999999999999", "too large"),
        ("token --subject a --role admin,boss", "read-only"),
    ] {
        cli.fails(line, 2, message);
    }
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "0123456789abcdef".repeat(4)).unwrap();
    let mut token = cli.command("token --subject a --queue mail,sms --secret-file");
    let said = finish(token.arg(secret.path()).args(["--role", "read-only, write-only"]), 0);
    assert!(said.error.contains("repeat --queue"), "{said:?}");
}
