//! A move stops before it writes if a message or timer exceeds a limit of the target.

use std::sync::Arc;

use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

use super::Cli;
use super::moves::fresh;

#[test]
fn a_move_with_a_line_that_is_too_large_writes_nothing() {
    let text = |bytes| format!("\"{}\"", "x".repeat(bytes));
    for (limit, options, payload) in [
        (Some("--limits-body-bytes=8KiB"), "-p z".to_owned(), text(9000)),
        (Some("--limits-atomic-group-bytes=8KiB"), "-p z".to_owned(), text(9000)),
        (Some("--limits-transaction-id-bytes=64"), format!("--id {}", "i".repeat(65)), text(1)),
        (Some("--limits-name-bytes=64"), format!("-p {}", "p".repeat(65)), text(1)),
        // These exceed a segment, and a quarter of a cursor file.
        (None, "-p z".to_owned(), text(1 << 20)),
        (None, "--id later --delay 1h".to_owned(), text(100_000)),
    ] {
        let source = Lane::on(Arc::new(Daemon::start(testkit::SHARED)), "unused");
        let (from, flags) = (Cli::of(&source), [SMALL_FILES, limit.as_slice()].concat());
        from.text("queues configure q retryLimit=7");
        from.feed("push q", text(2000), 0);
        from.feed(&format!("push q {options}"), payload, 0);
        let cli = Cli::of(&Lane::on(Arc::new(Daemon::start(&flags)), "unused"));
        let replay = format!("--data {} replay q", source.api.daemon.data().display());
        for command in ["import -", &replay] {
            let error = cli.feed(&format!("{command} --batch 1"), from.text("export q"), 2).error;
            assert!(error.contains("; nothing was stored"), "{limit:?} {options}: {error}");
            assert!(cli.rows("queues list").is_empty() && cli.rows("timers list q").is_empty(), "{error}");
        }
    }
}

#[test]
fn a_timer_that_is_left_out_may_be_too_large() {
    let (from, (_lane, cli)) =
        (Cli::of(&Lane::on(Arc::new(Daemon::start(testkit::SHARED)), "unused")), fresh());
    from.text("push q 1");
    from.feed("push q --id later --delay 1h", format!("\"{}\"", "x".repeat(100_000)), 0);
    assert_eq!(cli.feed("import - --without timers --json", from.text("export q"), 0).json()["stored"], 1);
}
