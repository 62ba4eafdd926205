//! Rules of the broker that its types cannot express.

use std::collections::BTreeSet;

use crate::workspace::{Source, daemon, report};

/// The files that stage runs. The header of `queue/append/mod.rs` says why each of the others may bypass that module.
const RUN_STAGERS: [&str; 7] = [
    "evidence/archive.rs",
    "evidence/lane.rs",
    "queue/append/stage.rs",
    "reclaim/compaction.rs",
    "rules/dead_letter.rs",
    "staging/records.rs",
    "staging/tombstones.rs",
];

#[test]
fn messages_of_clients_are_staged_only_after_admission() {
    let stagers: BTreeSet<String> = daemon()
        .filter(|source| !source.is_test() && source.text.contains(".stage_run("))
        .filter_map(|source| source.path.strip_prefix("src/broker/").map(str::to_owned))
        .collect();
    assert_eq!(stagers, BTreeSet::from(RUN_STAGERS.map(str::to_owned)), "use src/broker/queue/append");
}

/// Lookups that cannot tell a deleted partition from one on disk.
fn raw_lookups(text: &str) -> Vec<String> {
    let text: String = text.split_whitespace().collect();
    let calls = ["partitions", "cursors"]
        .map(|map| [".get(", ".contains_key(", "["].map(|call| format!("state.{map}(){call}")));
    let by_name = ["state", "cx.state", "self.state"].map(|state| format!(".get({state}.partitions()"));
    // The table lacks the partitions that are on disk.
    let whole = ["len", "values", "keys", "iter"].map(|call| format!("state.partitions().{call}()"));
    calls.into_iter().flatten().chain(by_name).chain(whole).filter(|lookup| text.contains(lookup)).collect()
}

#[test]
fn partitions_and_cursors_are_read_through_accessors() {
    assert_eq!(
        raw_lookups("cx.state\n  .cursors()\n  .get(&key); names.get(state.partitions(), name)").len(),
        2
    );
    let is_checked = |source: &Source| {
        let inside = source.path.strip_prefix("src/broker/");
        !source.is_test() && inside.is_some_and(|it| !it.starts_with("state/"))
    };
    let faults = daemon().filter(is_checked).flat_map(|source| {
        raw_lookups(&source.text).into_iter().map(move |lookup| format!("{}: {lookup}", source.path))
    });
    report("use an accessor of src/broker/state/store/access.rs", &faults.collect::<Vec<_>>());
}
