//! Partition tables in the archive.

use testkit::cluster::eventually;

use super::*;
use crate::tables::{fill, table};

#[tokio::test]
async fn a_table_is_uploaded_once_restored_and_deleted_with_its_last_snapshot() {
    let archive = Archive::new(&["--memory-partitions=20", "--archive-snapshot-interval-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    fill(&lane).await;
    let [name, _] = table(&daemon.data());
    let number = Path::new(&name).file_stem().unwrap().to_str().unwrap();
    let uploads = || archive.objects("files").iter().filter(|object| object.contains(number)).count();
    snapshot(&archive, &lane).await;
    snapshot(&archive, &lane).await;
    daemon.terminate(PATIENCE);
    assert_eq!(uploads(), 1);
    assert_eq!(archive.ctl(&["verify"]).status, 0);
    archive.assert_holds(&daemon.data(), &lane);

    // The daemon replaces the table.
    fs::remove_file(daemon.data().join(&name)).unwrap();
    daemon.add_flag("--archive-retention-seconds=1");
    daemon.restart();
    eventually(async || {
        snapshot(&archive, &lane).await;
        (uploads() == 0).then_some(())
    })
    .await;
    daemon.terminate(PATIENCE);
    archive.assert_holds(&daemon.data(), &lane);
}
