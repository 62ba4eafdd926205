//! Stale, replaced and empty daemons do not act as shards.

use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::problems::{expect, expect_none};
use testkit::wait::{eventually, until};

use super::*;
use crate::ctl::copy;

/// Replaces shard 1, which is killed, with a restored copy.
fn replace(one: &Api, home: &TempDir) -> Api {
    let data = restore(one, home, "one");
    one.daemon.kill();
    let successor = start_on(&data);
    run(here(), &format!("shards rejoin --yes {}", successor.daemon.url()), 0);
    successor
}

/// Kills and starts a daemon, and drops the client's connection to the old process.
async fn restart(api: &Api) {
    api.daemon.kill();
    start(api).await;
}

async fn start(api: &Api) {
    api.daemon.restart_in_place();
    eventually(async || api.try_get("/health").await).await;
}

async fn desk_on(api: &Api) -> Desk {
    let desk = Desk { lane: Lane { queue: "one".into(), ..Lane::on(Arc::clone(&api.daemon), "one") } };
    assert_eq!(desk.put_contract(&testkit::desk::contract(json!({}))).await.status, 200);
    desk
}

#[tokio::test]
async fn a_replaced_shard_takes_no_push_and_remembers_that_without_its_peers() {
    let ([zero, one], home) = (&deployment(), TempDir::new().unwrap());
    let successor = replace(one, &home);
    one.daemon.restart_in_place();
    assert_eq!(push(one, "one").await, 503);
    until(async || state(one).await == "replaced").await;
    assert_eq!(one.get("/health/ready").await.status, 503);
    run(here(), &format!("push one 1 --url {}", one.daemon.url()), 0);
    assert_eq!(successor.get("/api/v1/pop/queue/one").await.status, 200);

    [zero, one, &successor].iter().for_each(|api| api.daemon.kill());
    one.daemon.restart_in_place();
    assert_eq!(push(one, "one").await, 503);
    assert!(run(here(), &format!("status --url {}", one.daemon.url()), 1).out.contains("shard_inactive"));
    fails(here(), &format!("shards rejoin --yes {}", one.daemon.url()), 2, "is a former shard 1");
}

#[tokio::test]
async fn commands_find_the_deployment_through_a_replaced_shard_but_its_status_is_its_own() {
    let ([_zero, one], home) = (&deployment(), TempDir::new().unwrap());
    let _successor = replace(one, &home);
    one.daemon.restart_in_place();
    let line = |command: &str| format!("{command} --url {}", one.daemon.url());
    run(here(), &line("push one 7"), 0);
    for command in ["peek one --raw", "peek one --raw --shard 1", "pop one --ack --raw"] {
        assert_eq!(run(here(), &line(command), 0).out, "7\n", "{command}");
    }
    run(here(), &line("dlq list"), 0);
    fails(here(), &line("demo --seconds 0"), 2, "cannot spread queues");
    assert!(run(here(), &line("status"), 1).out.contains("shard_inactive"));
}

#[tokio::test]
async fn a_shard_that_was_replaced_while_it_stood_still_takes_no_push() {
    let ([_zero, one], home) = (&deployment(), TempDir::new().unwrap());
    let successor = start_on(&restore(one, &home, "one"));
    one.daemon.signal(Signal::STOP);
    // The command waits this long for the shard, which is more than a shard may stand still without a new comparison.
    run(here(), &format!("shards rejoin --yes --powered-off --timeout 7s {}", successor.daemon.url()), 0);
    one.daemon.signal(Signal::CONT);
    assert_eq!(push(one, "one").await, 503);
}

#[tokio::test]
async fn without_a_peer_only_work_under_a_contract_waits_for_one_or_for_the_operator() {
    let [zero, one] = &deployment();
    let desk = desk_on(one).await;
    for (round, decides) in [false, true].into_iter().enumerate() {
        let (early, late) =
            (desk.partition(&format!("early{round}")), desk.partition(&format!("late{round}")));
        early.push(&format!("a{round}"), json!(1)).await;
        let job = early.reserve().await;
        zero.daemon.kill();
        expect(one, "shard_unchecked").await;
        restart(one).await;
        late.push(&format!("b{round}"), json!(1)).await;
        expect(one, "shard_unconfirmed").await;
        assert!(late.lane.pop_with(&[("reserve", "true")]).await.messages.is_empty());
        let attempt = early.ask(job.id(), "attempt", &job.shown_with(json!({"attemptId": "1"}))).await;
        assert_eq!((attempt.status.as_u16(), &attempt.json()["code"]), (503, &json!("shard_unconfirmed")));
        assert_eq!(push(one, "one.plain").await, 201);
        assert_eq!(one.get("/api/v1/pop/queue/one.plain?autoAck=true").await.status, 200);

        match decides {
            true => drop(run(here(), &format!("shards rejoin --yes {}", one.daemon.url()), 0)),
            false => zero.daemon.restart_in_place(),
        }
        expect_none(one, "shard_unconfirmed").await;
        let delivered = late.reserve().await;
        assert_eq!(desk.operation(delivered.id()).await["deliveries"][0]["count"], 1);
    }
}

#[tokio::test]
async fn shards_that_have_never_reached_each_other_hold_nothing() {
    let api = daemon();
    let own = json!({"id": api.get("/api/v1/shards").await.json()["id"], "urls": [api.daemon.url()]});
    let map = json!({"deployment": "d", "version": 1, "shards": [own, {"id": "b", "urls": ["http://127.0.0.1:1"]}]});
    assert_eq!(api.put("/api/v1/shards", &json!({"shard": 0, "map": map})).await.status, 200);
    let desk = desk_on(&api).await;
    desk.push("a", json!(1)).await;
    restart(&api).await;
    desk.reserve().await;
    expect(&api, "shard_unchecked").await;
}

#[tokio::test]
async fn an_older_copy_is_rejected_until_it_rejoins_and_then_its_original_is() {
    // Without the file that marks it, the copy is like a disk image, which only the other shard can recognize.
    for is_image in [false, true] {
        let [zero, one] = &deployment();
        stop(one);
        let data = copy(&one.daemon.data());
        if is_image {
            std::fs::remove_file(data.path().join("ORIGIN")).unwrap();
        }
        one.daemon.restart_in_place();
        assert_eq!(push(one, "one").await, 201);
        one.daemon.kill();
        zero.daemon.kill_and_restart_in_place();

        let older = start_on(data.path());
        assert_eq!(push(&older, "one").await, 503);
        until(async || state(&older).await == "outdated").await;
        let before = map(zero).await;
        fails(
            here(),
            &on(zero, &format!("urls 1 {}", older.daemon.url())),
            2,
            "is an outdated copy of shard 1",
        );
        assert_eq!(map(zero).await, before);
        run(here(), &format!("shards rejoin --yes {}", older.daemon.url()), 0);
        assert_eq!(push(&older, "one").await, 201);
        assert!(older.get("/api/v1/lost-interval").await.json()["lookupPeriod"].is_object());
        one.daemon.restart_in_place();
        assert_eq!(push(one, "one").await, 503);
    }
}

#[tokio::test]
async fn the_copy_of_a_killed_shard_reports_no_writes_of_its_own() {
    let [zero, one] = &deployment();
    until(async || one.get("/api/v1/shards").await.json()["checked"] == true).await;
    assert_eq!(push(one, "one").await, 201);
    one.daemon.kill();
    // The order of the first tasks after a start must not depend on chance.
    for _ in 0..5 {
        let data = copy(&one.daemon.data());
        let older = start_on(data.path());
        assert_eq!(state(&older).await, "outdated");
        expect_none(zero, "shard_stray").await;
    }
}

#[tokio::test]
async fn a_copy_that_has_moved_serves_once_the_map_leads_to_it() {
    let [zero, one] = &deployment();
    assert_eq!(push(one, "one").await, 201);
    stop(one);
    let moved = start_on(copy(&one.daemon.data()).path());
    assert_eq!((push(&moved, "one").await, state(&moved).await), (503, json!("copy")));
    run(here(), &on(zero, &format!("urls 1 {}", moved.daemon.url())), 0);
    assert_eq!(push(&moved, "one").await, 201);
    run(here(), &on(zero, "status"), 0);
    one.daemon.restart_in_place();
    assert_eq!(push(one, "one").await, 503);
}

#[tokio::test]
async fn a_clone_of_a_running_shard_retires_and_its_original_does_not() {
    let [zero, one] = &deployment();
    one.daemon.signal(Signal::STOP);
    let data = copy(&one.daemon.data());
    one.daemon.signal(Signal::CONT);
    std::fs::remove_file(data.path().join("ORIGIN")).unwrap();
    let clone = start_on(data.path());
    until(async || state(&clone).await == "outdated").await;
    assert_eq!([push(&clone, "one").await, push(one, "one").await], [503, 201]);
    run(here(), &on(zero, "status"), 0);
}

#[tokio::test]
async fn a_shard_without_its_volume_takes_no_push() {
    let [zero, one] = &deployment();
    let (data, aside) = (zero.daemon.data(), zero.daemon.data().with_extension("aside"));
    [zero, one].into_iter().for_each(stop);
    std::fs::rename(&data, &aside).unwrap();
    zero.daemon.restart_in_place();
    assert_eq!(push(zero, "one").await, 503);
    assert!(expect(zero, "shard_inactive").await.to_string().contains("data.shard"));

    // In a container, the file beside the directory is lost too.
    stop(zero);
    std::fs::remove_file(data.with_extension("shard")).unwrap();
    zero.daemon.restart_in_place();
    one.daemon.restart_in_place();
    expect(zero, "shard_inactive").await;
    assert_eq!(push(zero, "one").await, 503);

    stop(zero);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&aside, &data).unwrap();
    zero.daemon.restart_in_place();
    assert_eq!([push(zero, "plain").await, push(zero, "one").await], [201, 421]);
}

#[tokio::test]
async fn an_empty_daemon_replaces_shard_zero_although_a_worker_has_declared_its_queue() {
    let ([zero, one], empty) = (&deployment(), daemon());
    zero.daemon.kill();
    desk_on(&empty).await;
    run(here(), &on(one, &format!("rejoin --yes --replaces 0 {}", empty.daemon.url())), 0);
    assert_eq!([push(&empty, "plain").await, push(&empty, "one").await], [201, 421]);
}

#[tokio::test]
async fn a_stranger_learns_nothing_from_a_shard_and_cannot_stop_a_daemon_with_data() {
    let ([zero, _one], used) = (&deployment(), daemon());
    assert_eq!(push(&used, "mine").await, 201);
    restart(&used).await;
    for api in [zero, &used] {
        let response = api
            .get("/api/v1/shards/peer?deployment=guess&from=1&to=0&version=0&seen=1.1.ffffffffffffff")
            .await;
        assert_eq!((response.status.as_u16(), response.json().get("map")), (409, None));
        assert_eq!(push(api, "mine").await, 201);
    }
}

#[tokio::test]
async fn a_replaced_shard_reports_the_pushes_that_it_took_without_a_peer() {
    for pushes in [false, true] {
        let ([zero, one], home) = (&deployment(), TempDir::new().unwrap());
        until(async || one.get("/api/v1/shards").await.json()["checked"] == true).await;
        let _successor = replace(one, &home);
        zero.daemon.kill();
        start(one).await;
        expect(one, "shard_unconfirmed").await;
        if pushes {
            assert_eq!(push(one, "one").await, 201);
        }
        start(zero).await;
        until(async || state(one).await == "replaced").await;
        match pushes {
            true => drop(expect(zero, "shard_stray").await),
            false => expect_none(zero, "shard_stray").await,
        }
    }
}

#[tokio::test]
async fn a_shard_that_has_missed_a_replacement_does_not_confirm_the_original() {
    let ([zero, one], two, home) = (&deployment(), &daemon(), TempDir::new().unwrap());
    run(here(), &on(zero, &format!("add {}", two.daemon.url())), 0);
    until(async || two.get("/api/v1/shards").await.json()["checked"] == true).await;
    let successor = start_on(&restore(two, &home, "two"));
    [one, two].iter().for_each(|api| api.daemon.kill());
    fails(here(), &format!("shards rejoin --yes {}", successor.daemon.url()), 5, "disable its service");
    zero.daemon.kill();
    start(one).await;
    start(two).await;
    let is_rejected =
        async || two.get("/api/v1/shards").await.json().to_string().contains("lacks the newest map");
    until(is_rejected).await;
    until(async || state(two).await == "unconfirmed").await;
}

#[tokio::test]
async fn a_shard_that_cannot_ask_holds_its_work_if_a_peer_has_seen_more() {
    let api = daemon();
    let own = json!({"id": api.get("/api/v1/shards").await.json()["id"], "urls": [api.daemon.url()]});
    let map = json!({"deployment": "d", "version": 1, "shards": [own, {"id": "b", "urls": ["http://127.0.0.1:1"]}]});
    assert_eq!(api.put("/api/v1/shards", &json!({"shard": 0, "map": map})).await.status, 200);
    expect(&api, "shard_unchecked").await;
    api.get("/api/v1/shards/peer?deployment=d&from=1&to=0&version=1&seen=1.ff.1").await;
    expect(&api, "shard_unconfirmed").await;
}

#[tokio::test]
async fn an_empty_daemon_remembers_that_a_deployment_expects_a_shard_there() {
    let api = daemon();
    // A browser's request does not count.
    api.get("/api/v1/shards/peer?deployment=d&from=0&to=1&version=1").await;
    assert_eq!(push(&api, "early").await, 201);
    let zero = daemon();
    let own = json!({"id": zero.get("/api/v1/shards").await.json()["id"], "urls": [zero.daemon.url()]});
    let map =
        json!({"deployment": "d", "version": 1, "shards": [own, {"id": "b", "urls": [api.daemon.url()]}]});
    assert_eq!(zero.put("/api/v1/shards", &json!({"shard": 0, "map": map})).await.status, 200);
    let marker = api.daemon.data().with_extension("shard");
    until(async || std::fs::read_to_string(&marker).is_ok_and(|text| text.ends_with('\n'))).await;
    restart(&api).await;
    assert_eq!(push(&api, "early").await, 503);
}
