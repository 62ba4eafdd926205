//! The files, tests and sections that the documentation names exist, and the manual stays short.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::workspace::{files, report, root, rust};

/// Names of all test functions, as `file stem::function` and as `function`.
fn test_functions() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for source in rust() {
        let mut is_test = false;
        let mut in_proptest = false;
        for line in source.text.lines() {
            let line = line.trim();
            if line.starts_with("proptest!") {
                in_proptest = true;
            }
            if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
                is_test = true;
            }
            let declared = line.strip_prefix("async fn ").or_else(|| line.strip_prefix("fn "));
            if let Some(declared) = declared {
                if is_test || in_proptest {
                    names.insert(declared.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect());
                }
                is_test = false;
            }
        }
    }
    names
}

/// Rows of the tables of a document whose last column has tests: the cells before it, and their names.
fn rows_with_tests(document: &str) -> Vec<(Vec<String>, Vec<String>)> {
    let text = fs::read_to_string(root().join(document)).unwrap();
    let mut rows = Vec::new();
    let mut has_tests = false;
    for line in text.lines() {
        let cells = line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned());
        let mut cells: Vec<String> = cells.collect();
        let last = cells.pop().unwrap_or_default();
        if !line.starts_with('|') || last == "tests" {
            has_tests = last == "tests";
        } else if has_tests && !last.starts_with("---") {
            rows.push((cells, last.split('`').skip(1).step_by(2).map(str::to_owned).collect()));
        }
    }
    rows
}

/// The numbered statements of `tests/api/reference/RULES.md`: (number, statement, tests).
fn statements() -> Vec<(String, String, Vec<String>)> {
    let rows = rows_with_tests("tests/api/reference/RULES.md").into_iter();
    rows.map(|(cells, tests)| match <[String; 2]>::try_from(cells) {
        Ok([number, statement]) => (number, statement, tests),
        Err(cells) => panic!("tests/api/reference/RULES.md has a line that is no statement: {cells:?}"),
    })
    .collect()
}

#[test]
fn every_rule_about_evidence_and_every_fault_names_tests_that_exist() {
    let known = test_functions();
    for (document, least) in [("tests/evidence/RULES.md", 28), ("tests/FAULTS.md", 79)] {
        let rows = rows_with_tests(document);
        assert!(rows.len() >= least, "{document} has only {} lines with tests", rows.len());
        let mut faults = Vec::new();
        for (cells, tests) in &rows {
            if tests.is_empty() {
                faults.push(format!("{:?} has no test", cells.first()));
            }
            let unknown = tests.iter().filter(|test| !known.contains(*test));
            faults.extend(unknown.map(|test| format!("{:?}: there is no test {test}", cells.first())));
        }
        report(document, &faults);
    }
}

#[test]
fn every_statement_names_tests_that_exist() {
    let known = test_functions();
    let rows = statements();
    assert!(rows.len() >= 40, "tests/api/reference/RULES.md has only {} statements", rows.len());
    let mut faults = Vec::new();
    let mut numbers = BTreeMap::new();
    for (number, statement, tests) in &rows {
        if statement.is_empty() || tests.is_empty() {
            faults.push(format!("statement {number} has no test"));
        }
        if let Some(before) = numbers.insert(number, statement) {
            faults.push(format!("{number} is both {before:?} and {statement:?}"));
        }
        for test in tests {
            if !known.contains(test) {
                faults.push(format!("statement {number}: there is no test {test}"));
            }
        }
    }
    report("tests/api/reference/RULES.md", &faults);
}

#[test]
fn every_test_of_the_reference_stands_for_a_statement() {
    let named: BTreeSet<String> = statements().into_iter().flat_map(|(_, _, tests)| tests).collect();
    let mut faults = Vec::new();
    for source in rust().iter().filter(|source| source.path.starts_with("tests/api/reference/")) {
        let mut is_test = false;
        for line in source.text.lines() {
            is_test |= line.starts_with("#[tokio::test");
            if let Some(rest) = line.strip_prefix("async fn ").filter(|_| is_test) {
                let name: String = rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
                if !named.contains(&name) {
                    faults.push(format!("{}: {name}", source.path));
                }
                is_test = false;
            }
        }
    }
    report("tests that tests/api/reference/RULES.md does not name", &faults);
}

#[test]
fn documents_name_files_that_exist() {
    let mut faults = Vec::new();
    for document in files(&["md"]) {
        let directory = root().join(&document.path);
        let directory = directory.parent().unwrap();
        for (number, line) in document.text.lines().enumerate() {
            // Markdown links to files of ours.
            for target in line.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
                let file = target.split('#').next().unwrap_or_default();
                if file.is_empty() || target.contains("://") {
                    continue;
                }
                if !directory.join(file).exists() {
                    faults.push(format!("{}:{}: {target}", document.path, number + 1));
                }
            }
            // Paths in code spans.
            for span in line.split('`').skip(1).step_by(2) {
                let ours = ["docs/", "src/", "tests/", "tools/", "examples/", ".ci/"]
                    .iter()
                    .any(|start| span.starts_with(start));
                let plain = span.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
                if ours && plain && !root().join(span).exists() {
                    faults.push(format!("{}:{}: {span}", document.path, number + 1));
                }
            }
        }
    }
    report("documents name files that do not exist", &faults);
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &str) -> BTreeSet<String> {
    let prose = page.split("```").step_by(2).flat_map(str::lines);
    let headings = prose.filter_map(|line| line.strip_prefix('#')?.split_once(' '));
    let is_dropped = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    headings.map(|(_, title)| title.to_lowercase().replace(is_dropped, "").replace(' ', "-")).collect()
}

#[test]
fn links_alerts_and_messages_name_sections_that_exist() {
    let mut faults = Vec::new();
    for source in files(&["md", "rs", "yml"]) {
        let path = root().join(&source.path);
        let (start, base) = if path.extension().is_some_and(|ending| ending == "md") {
            ("](", path.parent().unwrap().to_owned())
        } else {
            ("docs/", root().join("docs"))
        };
        for rest in source.text.split(start).skip(1) {
            let target = rest.split(|c: char| !c.is_alphanumeric() && !"/._-#".contains(c)).next().unwrap();
            let Some((file, anchor)) = target.trim_end_matches('.').split_once('#') else { continue };
            let page = fs::read_to_string(if file.is_empty() { path.clone() } else { base.join(file) });
            if !page.is_ok_and(|page| anchors(&page).contains(anchor)) {
                faults.push(format!("{}: {target}", source.path));
            }
        }
    }
    report("references to sections that do not exist", &faults);
}

#[test]
fn the_index_lists_every_page() {
    let read = |path| fs::read_to_string(root().join(path)).unwrap();
    let mut missing = Vec::new();
    for page in files(&["md"]) {
        let (index, base) = match page.path.rsplit_once('/') {
            Some(("docs/releases", _)) => ("CHANGELOG.md", ""),
            Some(("docs/reference/commands", _)) => ("docs/reference/COMMANDS.md", "docs/reference/"),
            Some(("docs/reference/routes", _)) => ("docs/reference/ROUTES.md", "docs/reference/"),
            Some(("docs/adr", name)) if name != "README.md" => ("docs/adr/README.md", "docs/adr/"),
            _ if page.is_below(&["docs"]) && page.path != "docs/README.md" => ("docs/README.md", "docs/"),
            _ => continue,
        };
        let (name, text) = (page.path.strip_prefix(base).unwrap(), read(index));
        if !text.contains(&format!("]({name})")) && !text.contains(&format!("]({name}#")) {
            missing.push(format!("{index} does not list {name}"));
        }
    }
    report("pages that no index lists", &missing);
}

#[test]
fn the_reference_lists_every_setting() {
    let table = fs::read_to_string(root().join("src/broker/config/settings.rs")).unwrap();
    let page = fs::read_to_string(root().join("docs/reference/SETTINGS.md")).unwrap();
    // Of the strings in the table, the keys are those that have a dot and only lower-case letters and underscores.
    let table = table.split_once("const SETTINGS").unwrap().1.split("#[cfg(test)]").next().unwrap();
    let is_key =
        |text: &&str| text.contains('.') && text.chars().all(|c| c.is_ascii_lowercase() || "._".contains(c));
    let keys: BTreeSet<&str> = table.split('"').skip(1).step_by(2).filter(is_key).collect();
    assert!(keys.len() > 100, "{keys:?}");
    let missing: Vec<String> = keys
        .iter()
        .filter(|key| !page.contains(&format!("| `{key}` |")))
        .map(|key| (*key).to_owned())
        .collect();
    report("run tools/manual/reference.py, because docs/reference/SETTINGS.md lacks", &missing);
}

/// Words are split at white space, so code and the bars of tables count.
const MANUAL_WORDS_MAX: usize = 45_000;
const PAGE_WORDS_MAX: usize = 2000;

#[test]
fn the_manual_for_users_can_be_read_in_an_afternoon() {
    let others = ["docs/adr", "docs/development", "docs/internals", "docs/reference", "docs/releases"];
    let (mut total, mut faults) = (0, Vec::new());
    for page in files(&["md"]).iter().filter(|page| page.is_below(&["docs"]) && !page.is_below(&others)) {
        let words = page.text.split_whitespace().count();
        total += words;
        if words > PAGE_WORDS_MAX && page.path != "docs/RUNBOOKS.md" {
            faults.push(format!("{} has {words} words, and the limit is {PAGE_WORDS_MAX}", page.path));
        }
    }
    assert!(total > PAGE_WORDS_MAX, "the manual was not found");
    if total > MANUAL_WORDS_MAX {
        faults.push(format!("the pages have {total} words, and the limit is {MANUAL_WORDS_MAX}"));
    }
    report("move edge cases into the description of their setting, route or command", &faults);
}
