//! `import` stores nothing of an export that lacks its end.

use serde_json::json;

use super::Cli;
use super::moves::{fresh, half_consumed, popped};
use super::transfer::without;

fn head(export: &str, lines: usize) -> String {
    export.split_inclusive('\n').take(lines).collect()
}

#[tokio::test]
async fn an_export_that_is_cut_at_any_line_stores_nothing_and_the_whole_one_completes_the_move() {
    let source = half_consumed().await;
    let from = Cli::of(&source);
    from.text("push q 1 --id reminder --delay 1h");
    for options in [String::new(), format!(" --order log --data {}", source.api.daemon.data().display())] {
        let ((moved, cli), export) = (fresh(), from.text(&format!("export q{options}")));
        for lines in 0..5 {
            let cause = if lines == 0 { "the input is empty" } else { "lacks its last line" };
            for input in [head(&export, lines), head(&export, lines).replace('\n', "\r\n") + "\r\n"] {
                let error = cli.feed("import -", input, 2).error;
                assert!(error.contains(cause) && error.contains("--without end"), "{error}");
            }
        }
        cli.feed("import - --skip 1 --without groups", head(&export, 4), 2);
        assert!(cli.rows("queues list").is_empty());
        assert_eq!(cli.feed("import - --json", &export, 0).json(), json!({"stored": 5, "duplicates": 0}));
        assert_eq!(popped(&moved, "billing").await, ["a1", "a2"]);
    }
}

#[tokio::test]
async fn a_part_is_imported_if_a_filter_has_rewritten_it_or_on_request() {
    let source = half_consumed().await;
    let export = Cli::of(&source).text("export q");
    for (flags, part) in [("", without(&[], &head(&export, 2))), (" --without end", head(&export, 2))] {
        let (moved, cli) = fresh();
        cli.feed("import - --without end", "", 0);
        assert_eq!(cli.feed(&format!("import - --json{flags}"), part, 0).json()["stored"], 2);
        assert_eq!(cli.feed("import - --json", &export, 0).json(), json!({"stored": 2, "duplicates": 2}));
        assert_eq!(popped(&moved, "billing").await, ["a1", "a2"]);
    }
}

#[test]
fn only_its_own_continuation_completes_a_cut_export() {
    let ((_source, from), (_copy, cli)) = (fresh(), fresh());
    for line in ["push q 1 -p a", "push q 2 -p a", "push q 3 -p a", "push q 4 -p b", "push other 5"] {
        from.text(line);
    }
    let (cut, rest) = (head(&from.text("export q"), 1), from.text("export q --after a:0"));
    for next in [from.text("export other"), from.text("export q --partition b"), head(&rest, 2)] {
        assert!(
            cli.feed("import -", format!("{cut}{next}"), 2).error.contains("begins in line 1 "),
            "{next}"
        );
    }
    let all = format!("{cut}{rest}{}", from.text("export other"));
    assert_eq!(cli.feed("import - --json", all, 0).json()["stored"], 5);
}

#[test]
fn a_resumed_file_has_its_end_only_in_its_last_line() {
    let ((_source, from), file) = (fresh(), tempfile::NamedTempFile::new().unwrap());
    let resume = || {
        from.text(&format!("export q --resume -o {}", file.path().display()));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), from.text("export q"));
    };
    for line in ["push q 1", "push q 2", "push q 3 --id later --delay 1h", "timers cancel q --id later --yes"]
    {
        from.text(line);
        resume();
        resume();
    }
}
