//! Finds import cycles among the children of a module.

use std::collections::{BTreeMap, BTreeSet};

use crate::paths::{Path, outline};
use crate::workspace::{Source, daemon};

/// For each module, the modules that it uses, with one example.
pub(crate) type Graph<'a> = BTreeMap<&'a str, BTreeMap<String, String>>;

/// The imports that lead from one module to another.
fn route<'a>(graph: &'a Graph<'_>, from: &str, to: &str, seen: &mut BTreeSet<&'a str>) -> Option<String> {
    let uses = graph.get(from)?;
    uses.get(to).cloned().or_else(|| {
        uses.iter().find_map(|(next, example)| {
            let rest = seen.insert(next).then(|| route(graph, next, to, seen))??;
            Some(format!("{example}; {rest}"))
        })
    })
}

/// One cycle of the graph, if it has any.
pub(crate) fn cycle(graph: &Graph<'_>) -> Option<String> {
    let cycles = graph.keys().filter_map(|node| route(graph, node, node, &mut BTreeSet::new()));
    cycles.min_by_key(String::len)
}

/// A cycle among the files and folders in `src/{directory}`. Its `mod.rs` counts as one of them, and what that
/// re-exports belongs to the module that defines it.
fn cycle_in(directory: &str, sources: impl Iterator<Item = Source>) -> Option<String> {
    let prefix = format!("src/{directory}/");
    let module: Path = ["crate"].into_iter().chain(directory.split('/')).map(str::to_owned).collect();
    let sources: Vec<_> =
        sources.filter(|source| source.path.starts_with(&prefix) && !source.is_test()).collect();
    let mut children: BTreeMap<&str, Vec<(&str, Path)>> = BTreeMap::new();
    for Source { path: file, text } in &sources {
        let child = file.trim_start_matches(&prefix).split(['/', '.']).next().unwrap();
        let paths = outline(file, text).paths.into_iter().map(|path| (file.as_str(), path));
        children.entry(child).or_default().extend(paths);
    }
    let name_in_module = |path: &Path| path.strip_prefix(module.as_slice())?.first().cloned();
    let owner = |path: &Path| {
        let name = name_in_module(path)?;
        match children.get("mod").unwrap().iter().find(|(_, import)| import.last() == Some(&name)) {
            _ if children.contains_key(name.as_str()) => Some(name),
            Some((_, import)) => name_in_module(import),
            None => Some("mod".to_owned()),
        }
    };
    let mut graph = Graph::new();
    for (child, paths) in &children {
        for (file, path) in paths {
            if let Some(used) = owner(path).filter(|used| used != child) {
                graph.entry(child).or_default().insert(used, format!("{file} uses {}", path.join("::")));
            }
        }
    }
    cycle(&graph)
}

#[test]
fn the_folders_of_http_form_no_cycle() {
    assert_eq!(cycle_in("http", daemon()), None);
}

#[test]
fn the_files_of_evidence_form_no_cycle() {
    assert_eq!(cycle_in("broker/evidence", daemon()), None);
}

#[test]
fn an_added_cycle_is_found() {
    for (directory, file, text) in [
        ("http", "routing/new.rs", "use crate::http::routes::ROUTER;"),
        ("http", "wire/new.rs", "use crate::http::App;"),
        ("http", "wire/new.rs", "use crate::http::DEFINED_IN_MOD;"),
        ("broker/evidence", "owners.rs", "fn f() { super::perform::step_verdict() }"),
    ] {
        let added = Source { path: format!("src/{directory}/{file}"), text: text.to_owned() };
        assert!(cycle_in(directory, daemon().chain([added])).is_some(), "{text}");
    }
}
