//! A running daemon notices what its archive loses.

use testkit::problems::{expect, expect_none};

use super::*;
use crate::setups::{cluster, write};

const CHECKED: &[&str] = &["--archive-check-seconds=1"];

#[tokio::test]
async fn an_unmounted_volume_receives_nothing_and_mounting_it_is_the_remedy() {
    let archive = Archive::new(TIERED);
    let (daemon, lane) = archive.start().await;
    let volume = archive.home.path().join("volume");
    // The first round has no stubs yet. The second has no record of the archive, as after an upgrade.
    for round in 1..=2 {
        daemon.terminate(PATIENCE);
        fs::rename(archive.path(), &volume).unwrap();
        fs::create_dir(archive.path()).unwrap();
        if round == 2 {
            fs::remove_file(daemon.data().join("ARCHIVE")).unwrap();
        }
        daemon.restart();
        fill(&[lane.partition(&round.to_string())], MESSAGES).await;
        let problem = expect(&lane.api, "archive_failing").await;
        assert!(
            problem["severity"] == "critical" && problem.to_string().contains("mount its volume"),
            "{problem}"
        );
        // This fails unless the mount point is empty.
        fs::rename(&volume, archive.path()).unwrap();
        offloaded(&daemon, 3 * round).await;
        archived(&lane).await;
    }
    assert_eq!(drain(&lane).await, 2 * MESSAGES);
}

#[tokio::test]
async fn an_emptied_prefix_is_reported_and_receives_only_copies() {
    let (archive, bucket) = Archive::in_bucket(&[TIERED, CHECKED].concat());
    let (daemon, lane) = tiered(&archive).await;
    daemon.terminate(PATIENCE);
    let mut deleted = std::mem::take(&mut bucket.state().objects);
    daemon.restart();
    let problem = expect(&lane.api, "archive_incomplete").await;
    assert!(problem.to_string().contains("3 of 3 offloaded segments (1, 2, 3)"), "{problem}");
    fill(&[lane.partition("later")], MESSAGES).await;
    health_when(&lane, |health| {
        health["archive"]["lagSeconds"] == 0.0 && health["archive"]["state"] == "failing"
    })
    .await;
    expect(&lane.api, "tiering_failing").await;
    assert_eq!(metric(&lane, "queen_tiering_remote_segments").await, 3.0);

    bucket.state().objects.append(&mut deleted);
    expect_none(&lane.api, "archive_incomplete").await;
    assert_eq!(drain(&lane).await, 2 * MESSAGES);
}

#[tokio::test]
async fn a_corrupt_object_is_found_without_a_reader_and_remembered() {
    let archive = Archive::new(&[TIERED, CHECKED].concat());
    let (daemon, lane) = tiered(&archive).await;
    let object = copy_of(&archive, 2).pop().unwrap();
    let original = fs::read(archive.path().join(&object)).unwrap();
    write(&archive.path(), &object, 9000, b"corruption");
    assert!(expect(&lane.api, "archive_incomplete").await.to_string().contains(&object));
    daemon.kill();
    daemon.remove_flag(CHECKED[0]);
    daemon.add_flag("--archive-check-seconds=3600");
    daemon.restart();
    expect(&lane.api, "archive_incomplete").await;
    write(&archive.path(), &object, 0, &original);
    archived(&lane).await;
}

#[tokio::test]
async fn lost_objects_are_uploaded_again_from_local_indexes_and_the_cache() {
    let archive = Archive::new(&[TIERED, CHECKED].concat());
    let (daemon, lane) = archive.start().await;
    for first in (0..MESSAGES).step_by(10) {
        lane.api.push_items((first..first + 10).map(|number| item(&lane, number)).collect()).await;
    }
    eventually(async || {
        (1..=3).all(|it| is_stub(&daemon.data(), &format!("segments/{it:016}.seg"))).then_some(())
    })
    .await;
    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&lane).await, MESSAGES);
    let objects = archive.objects("segments");
    fs::rename(archive.path().join("segments"), archive.home.path().join("deleted")).unwrap();
    expect(&lane.api, "archive_damaged").await;
    eventually(async || objects.iter().all(|name| archive.path().join(name).exists()).then_some(())).await;
    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&lane.group("again")).await, MESSAGES);
}

#[tokio::test]
async fn a_snapshot_that_lost_objects_is_replaced() {
    let (archive, bucket) = Archive::in_bucket(&["--tiering-local-bytes=1GiB", "--archive-check-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    fill(std::slice::from_ref(&lane), 2 * MESSAGES).await;
    eventually(async || daemon.data().join(FIRST_INDEX).exists().then_some(())).await;
    for (round, kind) in ["files/", "log/", ".seg.0"].into_iter().enumerate() {
        lane.partition("rounds").push(&[&format!("round-{round}")]).await;
        archived(&lane).await;
        let newest = archive.objects("snapshots").pop();
        bucket.state().objects.retain(|name, _| !name.contains(kind));
        lane.partition("rounds").push(&[&format!("after-{round}")]).await;
        eventually(async || (archive.objects("snapshots").pop() > newest).then_some(())).await;
    }
    expect(&lane.api, "archive_damaged").await;
    daemon.terminate(PATIENCE);
    archive.assert_holds(&daemon.data(), &lane);
}

#[tokio::test]
async fn a_follower_without_access_makes_the_cluster_unhealthy() {
    let (archive, bucket) = Archive::in_bucket(TIERED);
    let (cluster, denying) = (cluster(3, &archive.flags()[SMALL_FILES.len()..]).await, Bucket::start());
    denying.inject(|_| Some(super::super::mock::error(403, "SignatureDoesNotMatch")));
    let [leader, follower, _] = cluster.roles().await;
    let view = async || leader.api().get("/api/v1/raft/status").await.json();
    eventually(async || (view().await["healthy"] == true).then_some(())).await;
    follower.daemon.kill();
    follower.daemon.remove_flag(&format!("--archive-endpoint={}", bucket.endpoint));
    follower.daemon.add_flag(&format!("--archive-endpoint={}", denying.endpoint));
    follower.rejoin().await;
    let view =
        eventually(async || Some(view().await).filter(|it| it.to_string().contains("SignatureDoesNotMatch")))
            .await;
    let problem =
        view["problems"].as_array().unwrap().iter().find(|it| it["code"] == "archive_failing").unwrap();
    assert!(view["healthy"] == false && problem["critical"] == true, "{view}");
}

#[tokio::test]
async fn a_loss_ends_when_its_messages_are_deleted() {
    let archive = Archive::new(&[TIERED, CHECKED].concat());
    let (daemon, lane) = tiered(&archive).await;
    daemon.kill();
    copy_of(&archive, 2).iter().for_each(|name| fs::remove_file(archive.path().join(name)).unwrap());
    daemon.restart();
    expect(&lane.api, "archive_incomplete").await;
    delete_queue(&lane).await;
    expect_none(&lane.api, "archive_incomplete").await;
    expect_none(&lane.api, "remote_unavailable").await;
}

#[tokio::test]
async fn a_loss_ends_with_its_queue_although_another_queue_remembers_ids() {
    let archive = Archive::new(&[TIERED, CHECKED].concat());
    let (daemon, lane) = tiered(&archive).await;
    daemon.kill();
    copy_of(&archive, 2).iter().for_each(|name| fs::remove_file(archive.path().join(name)).unwrap());
    daemon.restart();
    expect(&lane.api, "archive_incomplete").await;
    Lane::on(Arc::clone(&daemon), "other").push(&["remembered"]).await;
    delete_queue(&lane).await;
    for code in ["archive_incomplete", "remote_unavailable", "tiering_failing"] {
        expect_none(&lane.api, code).await;
    }
    eventually(async || (!daemon.data().join("segments/0000000000000002.seg").exists()).then_some(())).await;
}
