//! Reads the files of the workspace and reports violations.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) struct Source {
    /// Relative to the workspace, with slashes.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl Source {
    /// Whether it is nothing but tests.
    pub(crate) fn is_test(&self) -> bool {
        let ours = self.path.strip_prefix("src/").unwrap_or_default();
        ours.split('/').any(|part| part == "tests.rs" || part == "tests" || part.ends_with("_tests"))
    }

    /// The lines that are neither comments nor in the tests at a file's end.
    pub(crate) fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let in_tests = self.is_test();
        self.text
            .lines()
            .take_while(move |line| !in_tests && line.trim() != "#[cfg(test)]")
            .enumerate()
            .map(|(n, line)| (n + 1, line.split("//").next().unwrap_or_default()))
    }

    pub(crate) fn is_below(&self, places: &[&str]) -> bool {
        places.iter().any(|place| self.path == *place || self.path.starts_with(&format!("{place}/")))
    }
}

pub(crate) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn walk(directory: &Path, found: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if !matches!(name.as_str(), "target" | ".git" | "data" | "__pycache__" | "node_modules") {
                walk(&path, found);
            }
        } else {
            found.push(path);
        }
    }
}

/// Every file of the workspace with one of these endings.
pub(crate) fn files(endings: &[&str]) -> Vec<Source> {
    let mut found = Vec::new();
    walk(&root(), &mut found);
    found.sort();
    found
        .into_iter()
        .filter(|path| {
            // A script may have no ending; its name counts then.
            let kind = path.extension().or(path.file_name()).unwrap();
            endings.iter().any(|ending| kind == *ending)
        })
        .map(|path| Source {
            path: path.strip_prefix(root()).unwrap().to_string_lossy().into_owned(),
            text: fs::read_to_string(&path).unwrap(),
        })
        .collect()
}

pub(crate) fn rust() -> Vec<Source> {
    files(&["rs"])
}

pub(crate) fn daemon() -> impl Iterator<Item = Source> {
    rust().into_iter().filter(|source| source.path.starts_with("src/"))
}

pub(crate) fn report(what: &str, faults: &[String]) {
    assert!(faults.is_empty(), "{what}:\n  {}", faults.join("\n  "));
}
