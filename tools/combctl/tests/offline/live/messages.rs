//! `push`, `peek` and `tail`.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use testkit::Daemon;
use testkit::lane::Lane;

use super::{Cli, finish};

#[test]
fn payloads_survive_any_file_encoding_unchanged() {
    let cli = Cli::of(&Lane::new("payloads"));
    let first = r#"{"z":1.10,"id":"größe","a":12345678901234567890123}"#;
    let file = format!("\u{feff}{first}\r\n\r\n{{\n\"id\":2\n}}");
    let push = "push Q --id-field id --json";
    assert_eq!(cli.feed(push, &file, 0).json()["stored"], 2);
    let utf16: Vec<u8> = file.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(cli.feed(push, utf16, 0).json()["duplicates"], 2);
    assert_eq!(cli.text("peek Q --raw"), format!("{first}\n{{ \"id\":2 }}\n"));
    assert_eq!(cli.json("peek Q --last 1"), cli.json("peek Q -p Default --offset 1"));
    let import = format!("import - --json --url {}", cli.url);
    assert_eq!(cli.feed(&import, cli.text("peek Q --json"), 0).json()["duplicates"], 2);
    assert!(cli.rows("groups list -q Q").is_empty());
}

#[test]
fn invalid_input_pushes_nothing_and_a_failed_push_can_resume() {
    let cli = Cli::of(&Lane::new("invalid"));
    for (flag, input, message) in [
        ("--batch 1", &b"1\n2\n{oops"[..], "line 3"),
        ("--batch 1", b"1 000", "new line"),
        ("--text", b"gr\xf6\xdfe", "UTF-8"),
        ("--batch 1", b"[1,2]", "--array split"),
        ("--text", b"\n", "empty"),
        ("--transaction-id a", b"1\n2", "--id-field"),
        ("--id-field /id", b"{\"id\":1}\n{}", "message 2"),
    ] {
        let said = cli.feed(&format!("push Q {flag}"), input, 2);
        assert!(said.error.contains(message), "{said:?}");
    }
    for line in ["peek Q", "tail Q", "queues show Q"] {
        cli.fails(line, 3, "no queue");
    }
    cli.text("queues configure Q maxBacklog.messages=2");
    assert!(cli.feed("push Q --batch 1", "1\n2\n3\n", 5).error.contains("--skip 2"));
    cli.text("queues configure Q maxBacklog=null");
    cli.feed("push Q --skip 2 --array split", "[1, 2, 3]", 0);
    assert_eq!(cli.text("peek Q --raw"), "1\n2\n3\n");
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn tail_follows_new_partitions_restarts_and_recreated_queues_without_consuming() {
    let daemon = Arc::new(Daemon::start(&[]));
    let cli = Cli::of(&Lane::on(daemon.clone(), "tail"));
    cli.feed("push Q", "0\n1", 0);
    let mut tail =
        Running(cli.command("tail Q --last 1 --raw --limit 4").stdout(Stdio::piped()).spawn().unwrap());
    let (output, (sender, lines)) = (BufReader::new(tail.0.stdout.take().unwrap()), mpsc::channel());
    std::thread::spawn(move || output.lines().try_for_each(|line| sender.send(line.unwrap())));
    let next = || lines.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_eq!(next(), "1");
    cli.text("push Q 2 -p new");
    assert_eq!(next(), "2");
    daemon.kill_and_restart_in_place();
    cli.text("push Q 3");
    assert_eq!(next(), "3");
    assert_eq!(cli.json("queues show Q")["totals"]["pending"], 4);
    assert!(cli.rows("groups list").is_empty());
    cli.text("queues delete Q --yes");
    cli.text("push Q 4");
    assert_eq!(next(), "4");
    assert!(tail.0.wait().unwrap().success());
}

#[test]
fn a_closed_pipe_ends_every_kind_of_output_successfully() {
    let cli = Cli::of(&Lane::new("pipe"));
    cli.text("push Q 1");
    for line in ["tail Q", "peek Q", "queues list --json", "status", "completions bash", "man"] {
        let (_, writer) = std::io::pipe().unwrap();
        assert!(!finish(cli.command(line).stdout(writer), 0).error.contains("Broken"));
    }
}
