//! Imports between the top-level modules of `src` only go down.

use std::collections::BTreeSet;

use crate::paths::outline;
use crate::workspace::{Source, daemon, report};

/// What each part of `src` may use of the others. Calls go down only.
const LAYERS: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("cache", &[]),
    ("chunked", &[]),
    ("sharded", &[]),
    ("sorted", &[]),
    ("sync", &[]),
    ("tasks", &[]),
    ("problems", &[]),
    ("shards", &["types"]),
    ("format", &["types"]),
    ("io", &["types"]),
    ("index", &["types", "format"]),
    ("ephemeral", &["format"]),
    ("memory", &[]),
    ("meters", &["types", "format", "io"]),
    ("cursor", &["types", "format", "io"]),
    ("log", &["types", "format", "io"]),
    ("engine", &["types", "cache", "format", "io", "meters", "log", "index", "cursor"]),
    ("broker", &["types", "format", "io", "memory", "meters", "index", "engine", "auth", "encryption"]),
    ("config", &["types"]),
    ("auth", &["types", "cache", "io", "config"]),
    ("encryption", &["types", "format", "io", "config", "auth"]),
    ("scrub", &["types", "format", "io", "meters", "config", "log", "engine", "broker"]),
    ("replication", &["types", "format", "io", "memory", "meters", "engine", "broker"]),
    ("cluster", &["io", "meters", "config", "auth", "replication"]),
    (
        "archive",
        &["types", "format", "io", "memory", "meters", "config", "auth", "cursor", "log", "engine", "broker"],
    ),
    ("telemetry", &["config"]),
    (
        "service",
        &[
            "types",
            "format",
            "io",
            "memory",
            "meters",
            "config",
            "auth",
            "encryption",
            "broker",
            "ephemeral",
            "scrub",
        ],
    ),
    (
        "http",
        &[
            "types",
            "format",
            "io",
            "memory",
            "meters",
            "config",
            "auth",
            "encryption",
            "broker",
            "ephemeral",
            "service",
            "telemetry",
            "replication",
            "cluster",
        ],
    ),
];

/// Files that put the layers together and may use all of them.
const TOPS: &[&str] = &["main", "lib", "daemon", "embedded", "unstable", "wiring"];

/// `src/log/walk.rs` and `src/types.rs` belong to `log` and `types`.
fn layer_of(path: &str) -> &str {
    let inside = path.strip_prefix("src/").unwrap_or(path);
    inside.split('/').next().unwrap_or(inside).trim_end_matches(".rs")
}

/// The modules that a `crate::` path or group on this line names.
fn used_layers(line: &str) -> Vec<String> {
    let mut used = Vec::new();
    for rest in line.split("crate::").skip(1) {
        if let Some(group) = rest.strip_prefix('{') {
            // A group of several modules: the names right after its braces and top-level commas.
            let mut depth = 0_usize;
            let mut name = String::new();
            for c in group.chars() {
                match c {
                    '{' => depth += 1,
                    '}' if depth == 0 => break,
                    '}' => depth -= 1,
                    ',' if depth == 0 => used.push(std::mem::take(&mut name)),
                    _ if depth == 0 => name.push(c),
                    _ => {}
                }
            }
            used.push(name);
        } else {
            used.push(rest.to_owned());
        }
    }
    used.iter()
        .map(|name| name.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect())
        .filter(|name: &String| !name.is_empty())
        .collect()
}

#[test]
fn layers_use_only_what_is_below_them() {
    let mut faults = Vec::new();
    let mut known: BTreeSet<&str> = TOPS.iter().copied().collect();
    known.extend(LAYERS.iter().map(|(layer, _)| *layer));
    for source in daemon() {
        let layer = layer_of(&source.path);
        if !known.contains(layer) {
            faults.push(format!("{}: {layer} has no place among the layers", source.path));
        }
        let Some((_, below)) = LAYERS.iter().find(|(name, _)| *name == layer) else { continue };
        for (number, line) in source.code() {
            for used in used_layers(line) {
                let is_module = known.contains(used.as_str());
                // Every layer can report a problem, read the shard map, and use a collection, a mutex or a task.
                let is_common = ["chunked", "problems", "sharded", "shards", "sorted", "sync", "tasks"]
                    .contains(&used.as_str());
                if is_module && used != layer && !is_common && !below.contains(&used.as_str()) {
                    faults.push(format!("{}:{number}: {layer} uses {used}", source.path));
                }
            }
        }
    }
    report("calls go down only", &faults);
}

#[test]
fn the_layer_rule_reads_paths_and_groups() {
    assert_eq!(used_layers("use crate::log::walk;"), ["log"]);
    assert_eq!(used_layers("use crate::{log::{a, b}, types::X};"), ["log", "types"]);
    assert_eq!(used_layers("    let x = crate::io::now();"), ["io"]);
    assert_eq!(used_layers("use super::x;"), [""; 0]);
}

/// Whether a file names the broker, or takes its handle from the service.
fn bypasses_service(source: &Source) -> bool {
    let paths = outline(&source.path, &source.text).paths;
    paths.iter().flatten().any(|segment| segment == "broker" || segment == "Handle")
        || source.code().any(|(_, line)| line.contains(".handle()"))
}

#[test]
fn routes_call_the_service_and_not_the_broker() {
    let routes = daemon().filter(|source| source.is_below(&["src/http/routes"]) && !source.is_test());
    let faults: Vec<_> = routes.filter(bypasses_service).map(|source| source.path).collect();
    report("add a method to src/service, and export its types there", &faults);
    for text in ["use crate::{broker::kv};", "use crate::Handle;", "fn f() { app.handle()?.run(task) }"] {
        let source = Source { path: "src/http/routes/new.rs".to_owned(), text: text.to_owned() };
        assert!(bypasses_service(&source), "{text}");
    }
}
