//! The responses that S3 documents, and some that it does not.

use std::collections::HashSet;
use std::time::Instant;

use super::mock::{Reply, error, page};
use super::*;
use crate::setups::fill;

const SHORT_RETENTION: &[&str] = &["--archive-snapshot-interval-seconds=1", "--archive-retention-seconds=1"];

#[tokio::test]
async fn a_conflicting_write_is_repeated_until_the_object_exists() {
    let (archive, bucket) = Archive::in_bucket(&[]);
    let conflict = || error(409, "ConditionalRequestConflict");
    bucket.inject(move |request| request.starts_with("PUT files/").then(conflict));
    let lane = Lane::on(Arc::new(Daemon::start(&archive.flags())), "conflicts");
    assert!(error_in_state(&lane, "failing").await.contains("conflicting write"));
    let mut seen = HashSet::new();
    bucket.inject(move |request| {
        (request.starts_with("PUT") && seen.insert(request.to_owned())).then(conflict)
    });
    lane.push(&["a"]).await;
    archived(&lane).await;
    lane.api.daemon.kill();
    archive.assert_holds(&lane.api.daemon.data(), &lane);
}

#[tokio::test]
async fn a_restore_outlasts_throttling_and_a_stalled_body() {
    let (archive, bucket) = Archive::in_bucket(&[]);
    let (daemon, lane) = archive.start().await;
    lane.push(&["a"]).await;
    daemon.terminate(PATIENCE);
    let mut began = None;
    bucket.inject(move |request| match began {
        None if request.starts_with("GET files/") => {
            began = Some(Instant::now());
            Some(Reply::Stalled(4096))
        }
        _ => (began?.elapsed() < Duration::from_secs(5)).then(|| error(503, "SlowDown")),
    });
    archive.assert_holds(&daemon.data(), &lane);
}

#[tokio::test]
async fn a_failed_restore_resumes_its_download() {
    let (archive, bucket) = Archive::in_bucket(&["--archive-snapshot-interval-seconds=1"]);
    let (daemon, lane) = archive.start().await;
    fill(&lane).await;
    snapshot(&archive, &lane).await;
    daemon.terminate(PATIENCE);
    bucket.inject(|request| request.ends_with("03.seg.0").then(|| error(403, "InvalidObjectState")));
    let (said, _home, target) = archive.try_restore(&[]);
    assert!(
        said.status == 2 && said.error.contains("storage class") && said.error.contains("resume"),
        "{said:?}"
    );

    bucket.inject(|_| None);
    fs::create_dir(target.join("lost+found")).unwrap();
    let said = archive.ctl(&["restore", target.to_str().unwrap()]);
    assert_eq!(said.status, 0, "{said:?}");
    assert_eq!(["01.seg", "02.seg", "03.seg"].map(|name| bucket.count(name)), [0, 0, 1]);
    assert!(ctl(&target, &["export", &lane.queue]).out == ctl(&daemon.data(), &["export", &lane.queue]).out);
    assert!(!format!("{:?}", testkit::fixtures::children(&target)).contains("download"));
}

#[tokio::test]
async fn failed_deletions_are_reported_while_requests_and_uploads_continue() {
    let (archive, bucket) = Archive::in_bucket(SHORT_RETENTION);
    let (daemon, lane) = archive.start().await;
    let first = [archive.objects("snapshots"), archive.objects("files"), archive.objects("log")].concat();
    for (folder, suffix, expected) in
        [("snapshots", "-unknown", "unexpected response"), ("log", "", "AccessDenied")]
    {
        bucket.inject(move |request| {
            let key = request.strip_prefix("DELETE ").filter(|key| key.starts_with(folder))?;
            let denied =
                format!("<Key>{key}{suffix}</Key><Code>AccessDenied</Code><Message>locked</Message>");
            Some(Reply::Whole(200, format!("<DeleteResult><Error>{denied}</Error></DeleteResult>").into()))
        });
        let newest = archive.objects("snapshots").pop();
        lane.push(&[folder]).await;
        let health = health_when(&lane, |health| {
            health["archive"]["error"].to_string().contains(expected)
                && archive.objects("snapshots").pop() > newest
        });
        assert!(health.await["archive"]["error"].to_string().contains("cannot delete expired objects"));
    }
    bucket.inject(|_| None);
    archived(&lane).await;
    assert!(first.iter().all(|name| !bucket.state().objects.contains_key(name)));
    daemon.terminate(PATIENCE);
    archive.assert_holds(&daemon.data(), &lane);
}

#[tokio::test]
async fn invalid_listings_are_reported_while_requests_continue() {
    type Respond = fn() -> Reply;
    let replies: [(Respond, &str); 3] = [
        (|| page(&["snapshots/a", "snapshots/b"], Some("again")), "unexpected response"),
        (|| page(&[], Some(&"x".repeat(100_000))), "unexpected response"),
        (|| Reply::Stalled(1 << 60), "too large"),
    ];
    for (reply, expected) in replies {
        let (archive, bucket) = Archive::in_bucket(&[]);
        bucket.inject(move |request| request.starts_with("LIST").then(reply));
        let lane = Lane::on(Arc::new(Daemon::start(&archive.flags())), "listed");
        let error = error_in_state(&lane, "failing").await;
        assert!(error.contains(expected), "{error}");
        lane.push(&["a"]).await;
        bucket.inject(|_| None);
        archived(&lane).await;
    }
}

#[tokio::test]
async fn an_expiry_does_not_list_the_log_that_it_keeps() {
    let (archive, bucket) = Archive::in_bucket(SHORT_RETENTION);
    let (_daemon, lane) = archive.start().await;
    // Like kept objects, these sort after the first expired one. Listing them would take 100 requests.
    let first = archive.objects("log").remove(0);
    lane.push(&["a"]).await;
    archived(&lane).await;
    bucket.state().objects.extend((0..1000).map(|number| (format!("{first}-{number}"), Vec::new())));
    bucket.inject(|_| None);
    health_when(&lane, |_| !bucket.state().objects.contains_key(&first)).await;
    assert!(bucket.count("LIST log/") < 50, "{:?}", bucket.state().requests);
}

#[tokio::test]
async fn erasure_promises_no_date_for_a_bucket_that_keeps_versions() {
    // The second is the id that a bucket gives while its versioning is suspended.
    for version in ["v1", "null"] {
        let (archive, bucket) = Archive::in_bucket(&[]);
        bucket.state().version = Some(version);
        let (_daemon, lane) = archive.start().await;
        lane.push(&["a"]).await;
        archived(&lane).await;
        let said = crate::live::Cli::of(&lane).text("compact --erase");
        assert!(said.contains("keeps versions") && !said.contains("The archive keeps it until"), "{said}");
    }
}
