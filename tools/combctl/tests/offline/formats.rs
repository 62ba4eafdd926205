//! Every command handles the data directories of every format version, and copies keep all attributes.

use std::collections::BTreeSet;
use std::path::Path;

use comb_broker::config::Config;
use comb_broker::state::State;
use comb_storage::engine::recovery::recover;
use comb_storage::engine::{Layout, Snapshot};
use comb_storage::format::record::Record;
use comb_storage::io::OsFs;
use comb_storage::types::LogId;
use testkit::fixtures::{children, decompress};

use crate::ctl::{copy, ctl, ctl_still};
use crate::setups::target;

/// The name and content of each attribute and row that a start recovers, except those that a copy changes on purpose.
fn attributes(data: &Path) -> BTreeSet<(&'static str, String)> {
    let (data, settings) = (copy(data), comb_broker::runtime::broker_settings(&Config::defaults()).engine);
    let recovered =
        recover::<State, _>(&OsFs::buffered(), &Layout::new(data.path()), &settings, LogId(0), &|_, _| ());
    let (state, mut snapshot, mut found) = (recovered.unwrap().machine, Snapshot::default(), BTreeSet::new());
    let mut collect = |record: &Record<'_>| {
        if let Record::Row(row) = record
            && !row.key.starts_with(b"queen-locks\0")
        {
            found.insert(("row", format!("{row:?}")));
        }
        if let Record::Attribute(record) = record
            && !["timeline", "lost_interval", "lookupPeriod"].contains(&record.name())
        {
            found.insert((record.name(), format!("{record:?}")));
        }
    };
    while !snapshot.slice(&state, 1000, &mut collect) {}
    found
}

#[test]
fn copies_of_every_format_version_keep_messages_and_attributes() {
    let mut kinds = BTreeSet::new();
    for version in children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/upgrade")) {
        let (_home, data) = target();
        decompress(&version.join("killed/files"), &data);
        assert_eq!(ctl_still(&data, &["verify"]).status, 0);
        let (stored, dump) = (
            attributes(&data),
            ctl(&data, &["--json", "dump", "--file=cursors/0000000000000001.wal"]).lines(),
        );
        for (kind, _) in &stored {
            assert!(dump.iter().any(|line| line["kind"] == *kind), "dump omits {kind}");
            kinds.insert(*kind);
        }
        let messages = ctl(&data, &["export", "backlog"]).lines();
        for command in ["backup", "restore", "salvage"] {
            let (_home, path) = target();
            let made = ctl_still(&data, &[command, path.to_str().unwrap()]);
            assert_eq!(made.status, 0, "{made:?}");
            assert_eq!(attributes(&path), stored, "{command}");
            assert!(
                messages.len() == 120 && ctl(&path, &["export", "backlog"]).lines() == messages,
                "{command}"
            );
        }
    }
    let version_2 = ["audience", "downtime", "isolation", "queuePolicy", "retries", "subscriber"];
    assert!(kinds.is_superset(&version_2.into()) && kinds.contains("row"), "{kinds:?}");
}
