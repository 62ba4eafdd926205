//! Copies of a node that share its archive.

use testkit::problems::expect;

use super::*;
use crate::ctl::copy;

#[tokio::test]
async fn a_clone_that_takes_over_the_archive_cannot_delete_the_segments_of_the_original() {
    let (archive, bucket) = Archive::in_bucket(&[TIERED, HASTY].concat());
    bucket.state().objects.extend(
        ["holds/", "holds/.keep", "segments/", "log/", "files/"]
            .map(|marker| (marker.to_owned(), Vec::new())),
    );
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let data = copy(&daemon.data()).keep();
    daemon.restart();
    archived(&lane).await;
    let clone = lane_on(Daemon::start_on(&data, &archive.flags()), &lane);
    delete_queue(&clone).await;
    expect(&clone.api, "archive_held").await;
    assert!(expect(&lane.api, "archive_conflict").await.to_string().contains("keep the old one"));
    assert_eq!(drain(&lane).await, MESSAGES);

    daemon.kill();
    let own = Archive::new(&[]);
    daemon.remove_flag("--archive=s3://bucket");
    daemon.add_flag(&format!("--archive={}", own.path().display()));
    daemon.restart();
    eventually(async || copy_of(&archive, 1).is_empty().then_some(())).await;
    assert_eq!(drain(&lane.group("again")).await, MESSAGES);
}

#[tokio::test]
async fn segments_are_adopted_only_into_an_archive_that_the_node_owns() {
    let (production, staging) = (Archive::new(TIERED), Archive::new(TIERED));
    let (daemon, lane) = tiered(&production).await;
    daemon.terminate(PATIENCE);
    let refresh = || {
        let (_home, path) = target();
        assert_eq!(ctl(&daemon.data(), &["restore", path.to_str().unwrap()]).status, 0);
        lane_on(Daemon::start_on(&path, &staging.flags()), &lane)
    };
    let first = refresh();
    eventually(async || production.objects("holds").is_empty().then_some(())).await;
    first.api.daemon.kill();

    let second = refresh();
    let error = error_in_state(&second, "conflict").await;
    assert!(error.contains("keep the old one") && !error.contains("empty"), "{error}");
    assert_eq!(drain(&second).await, MESSAGES);
    assert_eq!(metric(&second, "queen_tiering_foreign_segments").await, 3.0);
    second.api.daemon.kill();
    fs::remove_dir_all(staging.path()).unwrap();
    second.api.daemon.restart();
    eventually(async || production.objects("holds").is_empty().then_some(())).await;
    assert_eq!(drain(&second.group("again")).await, MESSAGES);
}

#[tokio::test]
async fn a_clone_with_its_own_archive_leaves_the_holds_of_its_original() {
    for is_image in [true, false] {
        let (source, own) = (Archive::new(TIERED), Archive::new(TIERED));
        let (daemon, lane) = tiered(&source).await;
        daemon.terminate(PATIENCE);
        let (_home, mut path) = target();
        assert_eq!(ctl(&daemon.data(), &["restore", path.to_str().unwrap()]).status, 0);
        // An image has the inode numbers of an original that has run. The file copy is made before the first start.
        let _original = is_image.then(|| {
            let original = Daemon::start_on(&path, SMALL_FILES);
            testkit::wait::block_until(|| source.objects("holds").len() == 2);
            original.terminate(PATIENCE);
            path = original.data();
            original
        });
        let (held, path) = (source.objects("holds"), if is_image { path } else { copy(&path).keep() });
        let clone = lane_on(Daemon::start_on(&path, &own.flags()), &lane);
        archived(&clone).await;
        eventually(async || (!copy_of(&own, 3).is_empty()).then_some(())).await;
        eventually(async || (metric(&clone, "queen_tiering_foreign_segments").await == 0.0).then_some(()))
            .await;
        eventually(async || (source.objects("holds").len() <= held.len()).then_some(())).await;
        clone.api.daemon.terminate(PATIENCE);
        assert_eq!(source.objects("holds"), held);
    }
}
