//! Rules for every source file: length, header and debugging leftovers.

use crate::workspace::{files, report, rust};

/// Longest source file in lines. A file that comes near asks to be two.
const FILE_LINES_MAX: usize = 800;

#[test]
fn files_are_short_enough_to_read() {
    let faults: Vec<String> = rust()
        .iter()
        .map(|source| (source.text.lines().count(), &source.path))
        .filter(|(lines, _)| *lines > FILE_LINES_MAX)
        .map(|(lines, path)| format!("{path}: {lines} lines"))
        .collect();
    report("files are too long", &faults);
}

#[test]
fn modules_say_what_they_are_for() {
    let faults: Vec<String> = rust()
        .iter()
        .filter(|source| !source.is_test() && !source.text.starts_with("//!"))
        .map(|source| source.path.clone())
        .collect();
    report("files that do not begin with //!", &faults);
}

#[test]
fn nothing_is_left_lying_about() {
    // Written in two parts so that this file does not find itself.
    let texts: Vec<String> = [
        ("to", "do!("),
        ("dbg", "!("),
        ("unimple", "mented!("),
        ("/ro", "ot/"),
        ("/wo", "rk/"),
        ("/ho", "me/"),
        ("<<<<", "<<<"),
        (">>>>", ">>>"),
    ]
    .iter()
    .map(|(a, b)| format!("{a}{b}"))
    .collect();
    let mut faults = Vec::new();
    for source in files(&["rs", "md", "toml", "sh", "py", "run"]) {
        for (number, line) in source.text.lines().enumerate() {
            for text in &texts {
                if line.contains(text.as_str()) {
                    faults.push(format!("{}:{}: {text}", source.path, number + 1));
                }
            }
        }
    }
    report("leftovers", &faults);
}

#[test]
fn an_ignored_test_says_why() {
    let bare = format!("#[{}]", "ignore");
    let faults: Vec<String> = rust()
        .iter()
        .flat_map(|source| source.text.lines().enumerate().map(move |(n, line)| (source, n, line)))
        .filter(|(_, _, line)| line.trim() == bare)
        .map(|(source, number, _)| format!("{}:{}", source.path, number + 1))
        .collect();
    report("tests ignored without a reason", &faults);
}

#[test]
fn shared_code_is_a_crate_and_not_a_path_include() {
    let includes = |text: &str| text.lines().any(|line| line.trim().starts_with("#[path"));
    let faults: Vec<String> =
        rust().into_iter().filter(|source| includes(&source.text)).map(|source| source.path).collect();
    report("use an ordinary module, or move shared test code to tools/testkit", &faults);
}

#[test]
fn targets_without_a_test_harness_contain_no_tests() {
    let targets = [
        "src/main.rs",
        "src/allocator.rs",
        "tools/combsim/src/main.rs",
        "tools/fuzz/targets",
        "tools/testkit/src",
    ];
    let has_tests = |text: &str| text.contains("#[test]") || text.contains("#[tokio::test");
    let sources = rust().into_iter().filter(|source| source.is_below(&targets) && has_tests(&source.text));
    let faults: Vec<String> = sources.map(|source| source.path).collect();
    report("these tests never run, because Cargo.toml sets `test = false`", &faults);
}
