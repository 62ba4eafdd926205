//! Every problem code has an entry in the reference that links to its runbook, and a test that provokes it.

use std::fs::read_to_string;

use crate::workspace::{report, root, rust};

#[test]
fn every_problem_has_a_runbook_entry_and_a_test() {
    let [codes, reference] = ["src/storage/problems/codes.rs", "docs/reference/PROBLEMS.md"]
        .map(|path| read_to_string(root().join(path)).unwrap());
    let sources = rust();
    let tests = sources.iter().filter(|source| source.path.contains("tests/"));
    let calls: Vec<_> =
        tests.flat_map(|source| source.text.lines()).filter(|line| line.contains("expect(")).collect();
    let (mut faults, mut count) = (Vec::new(), 0);
    for line in codes.lines() {
        let words: Vec<_> = line.split_whitespace().map(|word| word.trim_matches('"')).collect();
        let [_, code, severity @ ("Critical" | "Warning" | "Info"), section, ..] = words[..] else {
            continue;
        };
        count += 1;
        let row = format!("| `{code}` |");
        let link = format!("(../RUNBOOKS.md#{section})");
        let listed = reference.split("\n## ").find(|part| part.starts_with(severity)).unwrap_or_default();
        if !listed.lines().any(|line| line.starts_with(&row) && line.contains(&link)) {
            faults.push(format!("docs/reference/PROBLEMS.md lacks {code}; run tools/manual/reference.py"));
        }
        // No request can create an ambiguous schedule, so a unit test of the broker stores one.
        if code != "schedule_ambiguous" && !calls.iter().any(|line| line.contains(&format!("\"{code}\""))) {
            faults.push(format!("no test calls testkit::problems::expect with {code}"));
        }
    }
    assert!(count > 30);
    report("problem codes", &faults);
}
