//! A daemon notices that its data has gone back in time without `combctl restore`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::desk::Desk;
use testkit::{Daemon, SMALL_FILES, wait};

use crate::ctl::{copy, ctl};
use crate::live::Cli;
use crate::setups::{cluster, lane_on, last_change, target, write};

const PATIENCE: Duration = Duration::from_secs(60);

/// A daemon with one waiting order for the groups `plain` and `cancelling`. The second has a failure step.
async fn shop(daemon: Arc<Daemon>) -> Desk {
    let desk = Desk::on(daemon, "orders", json!({})).await;
    let cancelling = Desk { lane: desk.lane.group("cancelling") };
    assert_eq!(cancelling.put_contract(&json!({"failureStep": "required"})).await.status, 200);
    desk.push("order-1", json!(1)).await;
    desk
}

/// The cause of the lookup period, and the number of held groups.
async fn loss(desk: &Desk) -> (Value, usize) {
    let report = desk.lane.api.get("/api/v1/lost-interval").await.json();
    (report["lookupPeriod"]["cause"].clone(), report["groups"].as_array().unwrap().len())
}

fn start_on(data: &Path, desk: &Desk) -> Desk {
    Desk { lane: lane_on(Daemon::start_on(data, SMALL_FILES), &desk.lane) }
}

fn restart(daemon: &Daemon) {
    daemon.terminate(PATIENCE);
    daemon.restart();
}

/// Replaces a stopped daemon's files with those of a copy. The file `ORIGIN` stays, as it would in a snapshot of the volume.
fn roll_back(data: &Path, snapshot: &TempDir) {
    let snapshot = copy(snapshot.path());
    let entries = |directory: &Path| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    for path in entries(data).filter(|path| path.is_file() || fs::read_dir(path).unwrap().next().is_some()) {
        if !path.ends_with("ORIGIN") {
            fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
        }
    }
    for path in entries(snapshot.path()).filter(|path| !path.ends_with("ORIGIN")) {
        fs::rename(&path, data.join(path.file_name().unwrap())).unwrap();
    }
}

fn replace_with_copy(daemon: &Daemon) {
    let origin = daemon.data().join("ORIGIN");
    let content = fs::read(&origin).unwrap();
    fs::remove_file(&origin).unwrap();
    fs::write(&origin, content).unwrap();
}

/// Does what a start has done if it is killed just after its recovery.
fn recover_without_serving(data: &Path) {
    let settings = comb_broker::runtime::broker_settings(&comb_broker::config::Config::defaults()).engine;
    let (fs, layout) = (comb_storage::io::OsFs::buffered(), comb_storage::engine::Layout::new(data));
    comb_storage::engine::recovery::recover::<comb_broker::state::State, _>(
        &fs,
        &layout,
        &settings,
        comb_storage::types::LogId(1),
        &|_, _| (),
    )
    .unwrap();
}

#[tokio::test]
async fn a_corrupt_last_commit_holds_work_and_a_torn_one_does_not() {
    let flags = [SMALL_FILES, &["--log-noop-idle-ms=60000"]].concat();
    let desk = shop(Arc::new(Daemon::start(&flags))).await;
    let job = desk.reserve().await;
    let value = json!([{"op": "put", "ns": "n", "key": "k", "value": "x".repeat(2000), "forever": true}]);
    let step = job.shown_with(json!({"operationId": job.id(), "step": "attempt", "attemptId": "1"}));
    desk.lane.api.ask("/api/v1/transaction", &json!({"steps": [step], "kv": value})).await;
    desk.lane.api.daemon.kill();
    let data = desk.lane.api.daemon.data();
    let last = last_change(&data);
    let (file, frame) = (last["file"].as_str().unwrap(), last["position"].as_u64().unwrap() / 4096 * 4096);
    let whole = copy(&data);
    for (at, bytes, is_power_cut, is_corrupt) in [
        (1024, &[0; 512][..], true, false),
        (1024, b"?", true, true),
        (20, b"?", true, true),
        (1024, &[0; 512], false, true),
        (0, &[0; 4096], false, true),
    ] {
        roll_back(&data, &whole);
        if at == 0 {
            recover_without_serving(&data);
        }
        write(&data, file, frame + at, bytes);
        if is_power_cut {
            fs::remove_file(data.join("DURABLE")).unwrap();
        }
        let (_home, backup) = target();
        for command in [&["verify"][..], &["backup", backup.to_str().unwrap()], &["export", &desk.lane.queue]]
        {
            let said = ctl(&data, command);
            assert_eq!(said.status, i32::from(is_corrupt), "{at}: {said:?}");
        }
        if is_corrupt {
            let (_home, restored) = target();
            assert_eq!(
                ctl(&data, &["restore", restored.to_str().unwrap(), "--to-time", "2100-01-01T00:00:00Z"])
                    .status,
                1
            );
            let init = ["cluster", "init", "--address", "127.0.0.1:1", "--yes"];
            let import = ["import", "/dev/null", "--without=end", "--to-data", data.to_str().unwrap()];
            for said in [ctl(&data, &init), ctl(&data, &import)] {
                assert!(said.status == 2 && said.error.contains("may have been confirmed"), "{said:?}");
            }
            assert_eq!(ctl(&backup, &["restore", target().1.to_str().unwrap()]).status, 1);
            assert_eq!(loss(&start_on(&backup, &desk)).await.1, 2);
            let (_home, saved) = target();
            assert_eq!(ctl(&data, &["salvage", saved.to_str().unwrap()]).status, 1, "{at}");
        }
        if is_corrupt && is_power_cut {
            recover_without_serving(&data);
            assert_eq!(ctl(&data, &["verify"]).status, 1, "{at}");
        }
        desk.lane.api.daemon.restart();
        restart(&desk.lane.api.daemon);
        let problems = desk.lane.api.get("/api/v1/problems").await.json().to_string();
        assert_eq!(problems.contains("corrupt last commit"), is_corrupt, "{problems}");
        let expected = if is_corrupt { (json!("corruption"), 2) } else { (Value::Null, 0) };
        assert_eq!(loss(&desk).await, expected, "{at}");
        assert!(!data.join("LOST-COMMIT").exists());
        desk.lane.api.daemon.kill();
    }
}

#[tokio::test]
async fn an_attempt_survives_a_power_cut_that_erases_the_last_commit() {
    for route in ["operations/batch", "transaction", "transaction?riders", "ack-and-pop"] {
        let desk = shop(Arc::new(Daemon::start(SMALL_FILES))).await;
        let (job, daemon) = (desk.reserve().await, &desk.lane.api.daemon);
        let steps = [job.shown_with(json!({"operationId": job.id(), "step": "attempt", "attemptId": "1"}))];
        let (path, body) = match route {
            "transaction?riders" => (
                "transaction".to_owned(),
                json!({"steps": steps, "kv": [{"op": "put", "ns": "n", "key": "k", "value": 1, "forever": true}]}),
            ),
            "ack-and-pop" => (
                format!("{route}/queue/{}?consumerGroup={}", desk.lane.queue, desk.lane.group),
                json!({"steps": steps, "pop": false}),
            ),
            _ => (route.to_owned(), json!({"steps": steps})),
        };
        let reply = desk.lane.api.post(&format!("/api/v1/{path}"), &body).await;
        assert!(reply.text.contains("attempt_open"), "{route}: {}", reply.text);
        daemon.kill();
        let (data, last) = (daemon.data(), last_change(&daemon.data()));
        let frame = last["position"].as_u64().unwrap() / 4096 * 4096;
        // The second block can hold a no-op frame.
        write(&data, last["file"].as_str().unwrap(), frame, &[0; 8192]);
        fs::remove_file(data.join("DURABLE")).unwrap();
        daemon.restart();
        assert_eq!(desk.operation(job.id()).await["attempts"], 1, "{route}");
    }
}

#[tokio::test]
async fn open_work_is_looked_up_first_after_a_power_cut_but_not_after_a_kill_or_a_reboot() {
    for (is_stopped, has_rebooted) in [(false, false), (true, true), (false, true)] {
        let desk = shop(Arc::new(Daemon::start(SMALL_FILES))).await;
        let daemon = &desk.lane.api.daemon;
        desk.reserve_for(1).await;
        desk.push("order-2", json!(2)).await;
        if is_stopped {
            daemon.terminate(PATIENCE);
        } else {
            daemon.kill();
        }
        if has_rebooted {
            fs::write(daemon.data().join("DURABLE"), [0; 40]).unwrap();
        }
        daemon.restart();
        assert_eq!(loss(&desk).await, (Value::Null, 0));
        assert_eq!(desk.looks_up_first().await, [has_rebooted && !is_stopped, false]);
    }
}

/// Sends a position as a worker does, and returns the new one.
fn exchange(daemon: &Daemon, position: &str) -> String {
    exchange_with(daemon, position, "")
}

/// `headers` are further lines, each after a line break.
fn exchange_with(daemon: &Daemon, position: &str, headers: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(daemon.address()).unwrap(), String::new());
    let head = format!("host: localhost\r\nconnection: close\r\ncomb-position: {position}{headers}");
    write!(stream, "GET /api/v1/contracts HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    response.lines().find_map(|line| line.strip_prefix("comb-position: ")).expect(&response).to_owned()
}

#[tokio::test]
async fn a_copy_holds_every_group_if_its_source_has_continued_and_otherwise_those_that_cancel() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = shop(Arc::clone(&daemon)).await;
    daemon.kill();
    let crashed = copy(&daemon.data());
    daemon.restart();
    daemon.terminate(PATIENCE);
    let [moved, outdated] = [(); 2].map(|()| copy(&daemon.data()));
    let [(_a, moved_backup), (_b, outdated_backup)] = [target(), target()];
    for backup in [&moved_backup, &outdated_backup] {
        assert_eq!(ctl(&daemon.data(), &["backup", backup.to_str().unwrap()]).status, 0);
    }
    for data in [moved.path(), &moved_backup] {
        let desk = start_on(data, &desk);
        assert_eq!(loss(&desk).await, (json!("copy"), 1));
        assert!(format!("{:?}", Cli::of(&desk.lane).feed("status", "", 1)).contains("declare-restore"));
        let job = desk.reserve().await;
        assert!(job.is_owned() && job.operation["lookupFirst"].is_object(), "{job:?}");
        // It is reported once.
        Cli::of(&desk.lane).text("contracts end-lookups --yes");
        restart(&desk.lane.api.daemon);
        assert_eq!(loss(&desk).await.0, Value::Null);
    }
    daemon.restart();
    assert_eq!(loss(&desk).await, (Value::Null, 0));
    for data in [crashed.path(), outdated.path(), &outdated_backup] {
        assert_eq!(loss(&start_on(data, &desk)).await, (json!("copy"), 2));
    }
    for way in ["rename", "backup", "link"] {
        daemon.terminate(PATIENCE);
        let in_place = copy(&daemon.data());
        fs::remove_dir_all(daemon.data()).unwrap();
        match way {
            "rename" => fs::rename(in_place.path(), daemon.data()).unwrap(),
            "backup" => {
                assert_eq!(ctl(in_place.path(), &["backup", daemon.data().to_str().unwrap()]).status, 0)
            }
            _ => std::os::unix::fs::symlink(in_place.path(), daemon.data()).unwrap(),
        }
        daemon.restart();
        assert_eq!(loss(&desk).await, (json!("copy"), 2), "{way}");
    }
}

#[tokio::test]
async fn a_worker_reveals_a_rollback_even_after_its_seq_was_reused() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = shop(Arc::clone(&daemon)).await;
    for is_run_lost in [false, true] {
        let kept = exchange(&daemon, "none");
        daemon.signal(Signal::STOP);
        let snapshot = copy(&daemon.data());
        daemon.signal(Signal::CONT);
        if is_run_lost {
            daemon.kill();
            daemon.restart();
        }
        desk.partition("lost").push(&format!("lost-{is_run_lost}"), json!(1)).await;
        let lost = exchange(&daemon, &kept);
        daemon.kill();
        roll_back(&daemon.data(), &snapshot);
        daemon.restart();
        for number in 0..20 {
            desk.partition("new").push(&format!("new-{is_run_lost}-{number}"), json!(1)).await;
        }
        restart(&daemon);
        for harmless in ["none", "", "1.2.3", &kept] {
            exchange(&daemon, harmless);
        }
        assert_eq!(loss(&desk).await, (Value::Null, 0));
        exchange(&daemon, &lost);
        assert_eq!(loss(&desk).await, (json!("worker"), 2));

        // A second worker with the same position does not undo the operator's decisions.
        let cli = Cli::of(&desk.lane);
        for group in ["G", "cancelling"] {
            cli.text(&format!("contracts release Q {group} --reason checked --by on-call --yes"));
        }
        cli.text("contracts end-lookups --yes");
        restart(&daemon);
        exchange(&daemon, &lost);
        assert_eq!(loss(&desk).await, (Value::Null, 0));
    }
}

#[tokio::test]
async fn the_archive_reveals_a_rollback_once_before_the_first_request() {
    let home = TempDir::new().unwrap();
    let archive = format!("--archive={}", home.path().join("archive").display());
    let daemon = Arc::new(Daemon::start(&[SMALL_FILES, &[&archive]].concat()));
    let desk = shop(Arc::clone(&daemon)).await;
    daemon.terminate(PATIENCE);
    let snapshot = copy(&daemon.data());
    daemon.restart();
    assert_eq!(loss(&desk).await, (Value::Null, 0));
    desk.reserve().await;
    daemon.terminate(PATIENCE);
    roll_back(&daemon.data(), &snapshot);
    daemon.restart();
    assert_eq!(desk.reserve().await.state(), "effect_indeterminate");
    assert_eq!(loss(&desk).await, (json!("archive"), 2));
    Cli::of(&desk.lane).text("contracts end-lookups --yes");
    restart(&daemon);
    assert_eq!(loss(&desk).await.0, Value::Null);
}

#[tokio::test]
async fn a_copied_member_catches_up_but_a_copied_cluster_has_lost_an_interval() {
    let cluster = cluster(3, &[]).await;
    let [leader, follower, other] = cluster.roles().await;
    let desk = shop(Arc::clone(&leader.daemon)).await;
    wait::until(async || follower.daemon.data().join("ORIGIN").exists()).await;
    follower.daemon.kill();
    replace_with_copy(&follower.daemon);
    let copied = fs::read(follower.daemon.data().join("ORIGIN")).unwrap();
    follower.rejoin().await;
    wait::until(async || fs::read(follower.daemon.data().join("ORIGIN")).unwrap() != copied).await;
    assert_eq!(loss(&desk).await, (Value::Null, 0));

    let nodes = [leader, follower, other];
    nodes.iter().for_each(|node| node.daemon.kill());
    nodes.iter().for_each(|node| replace_with_copy(&node.daemon));
    nodes.iter().for_each(|node| node.daemon.launch());
    let desk = Desk { lane: testkit::lane::Lane { api: cluster.leader().await.api(), ..desk.lane } };
    assert_eq!(loss(&desk).await, (json!("copy"), 2));
}

#[tokio::test]
async fn status_the_list_and_the_release_preview_count_the_work_in_doubt() {
    let desk = Desk::on(Arc::new(Daemon::start(SMALL_FILES)), "orders", json!({})).await;
    let names: Vec<String> = (0..37).map(|number| format!("order-{number}")).collect();
    desk.lane.push(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let cli = Cli::of(&desk.lane);
    cli.destroy("contracts declare-restore --reason rollback --by on-call", "contracts list");
    let status = cli.feed("status", "", 1);
    let shown = format!("{}{}", status.out, status.error);
    assert!(shown.contains("37 undelivered messages") && shown.contains("lookup period"), "{shown}");
    let contract = cli.text("contracts show Q G");
    assert!(contract.contains("HELD OPERATIONS") && contract.contains(" 37\n"), "{contract}");
    assert!(
        cli.feed("operations list --state indeterminate", "", 0).error.contains("37 undelivered messages")
    );
    let release = "contracts release Q G --reason checked --by on-call";
    let preview = cli.feed(&format!("{release} --dry-run"), "", 0);
    assert!(format!("{preview:?}").contains("37 undelivered messages"), "{preview:?}");
    cli.text(&format!("{release} --yes"));
    assert_eq!(cli.json("status")["lookupPeriod"]["cause"], "declared");
}

#[tokio::test]
async fn a_worker_or_the_archive_reveals_that_another_log_has_taken_over() {
    let home = TempDir::new().unwrap();
    let archive = format!("--archive={}", home.path().join("archive").display());
    let archived = [SMALL_FILES, &[&archive]].concat();
    let source = Arc::new(Daemon::start(&archived));
    let desk = shop(Arc::clone(&source)).await;
    let position = exchange(&source, "none");
    source.terminate(PATIENCE);

    let empty = Desk { lane: lane_on(Daemon::start(&archived), &desk.lane) };
    wait::until(async || loss(&empty).await.0 == "archive").await;
    let empty = Desk { lane: lane_on(Daemon::start(SMALL_FILES), &desk.lane) };
    exchange(&empty.lane.api.daemon, &position);
    assert_eq!(loss(&empty).await.0, "worker");

    let (_guard, restored) = target();
    assert_eq!(ctl(&source.data(), &["restore", restored.to_str().unwrap()]).status, 0);
    let restored = start_on(&restored, &desk);
    let position = exchange(&restored.lane.api.daemon, &position);
    source.restart();
    exchange(&source, &position);
    assert_eq!(loss(&desk).await, (json!("worker"), 2));
}

#[tokio::test]
async fn a_copy_is_recognized_after_a_salvage_and_when_it_overwrites_its_source() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = shop(Arc::clone(&daemon)).await;
    daemon.terminate(PATIENCE);
    let stopped = copy(&daemon.data());
    daemon.restart();
    desk.lane.configure(json!({"retryLimit": 9})).await;
    let modified = || fs::metadata(daemon.data().join("ORIGIN")).unwrap().modified().unwrap();
    daemon.signal(Signal::STOP);
    let (hot, copied) = (copy(&daemon.data()), modified());
    daemon.signal(Signal::CONT);
    wait::until(async || modified() != copied).await;
    daemon.kill();
    // Without a clean stop, the salvage itself holds the work.
    for (source, expected) in [(&hot, (json!("restore"), 2)), (&stopped, (json!("copy"), 2))] {
        let (_guard, salvaged) = target();
        assert_eq!(ctl(source.path(), &["salvage", salvaged.to_str().unwrap()]).status, 0);
        let started = Daemon::start_through(&[], Some(&salvaged), SMALL_FILES);
        assert_eq!(loss(&Desk { lane: lane_on(started, &desk.lane) }).await, expected);
    }

    roll_back(&daemon.data(), &hot);
    fs::copy(hot.path().join("ORIGIN"), daemon.data().join("ORIGIN")).unwrap();
    daemon.restart();
    assert_eq!(loss(&desk).await, (json!("copy"), 2));
}

#[tokio::test]
async fn a_limited_worker_that_comes_from_another_log_begins_the_lookups_and_holds_nothing() {
    let (home, position) = (TempDir::new().unwrap(), exchange(&Daemon::start(SMALL_FILES), "none"));
    let secret = home.path().join("secret").display().to_string();
    fs::write(&secret, "0123456789abcdef".repeat(4)).unwrap();
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = shop(Arc::clone(&daemon)).await;
    daemon.terminate(PATIENCE);
    let flag = format!("--auth-secret-file={secret}");
    let secured = Daemon::start_through(&[], Some(&daemon.data()), &[SMALL_FILES, &[&flag]].concat());
    let token = ["token", "--secret-file", &secret, "--subject=shop", "--role=read-write", "--queue=other"];
    let token = ctl(home.path(), &token).out;
    exchange_with(&secured, &position, &format!("\r\nauthorization: Bearer {}", token.trim()));
    secured.terminate(PATIENCE);
    daemon.restart();
    assert_eq!(loss(&desk).await, (json!("worker"), 0));
}

#[tokio::test]
async fn a_worker_or_the_archive_reveals_that_the_original_has_kept_serving_beside_its_copy() {
    for is_archived in [false, true] {
        let home = TempDir::new().unwrap();
        let archive = format!("--archive={}", home.path().join("archive").display());
        let flags: Vec<&str> = SMALL_FILES.iter().copied().chain(is_archived.then_some(&*archive)).collect();
        let original = Arc::new(Daemon::start(&flags));
        let desk = shop(Arc::clone(&original)).await;
        let before = exchange(&original, "none");
        let (_guard, restored) = target();
        assert_eq!(ctl(&original.data(), &["restore", restored.to_str().unwrap()]).status, 0);
        wait::until(async || {
            !is_archived || desk.lane.api.get("/health").await.json()["archive"]["state"] == "ok"
        })
        .await;
        let standby = Desk { lane: lane_on(Daemon::start_on(&restored, &flags), &desk.lane) };
        for group in ["G", "cancelling"] {
            Cli::of(&standby.lane)
                .text(&format!("contracts release Q {group} --reason drill --by on-call --yes"));
        }
        standby.lane.api.daemon.terminate(PATIENCE);
        desk.push("order-2", json!(2)).await;
        let after = exchange(&original, &before);
        original.terminate(PATIENCE);
        standby.lane.api.daemon.restart();
        if !is_archived {
            exchange(&standby.lane.api.daemon, &before);
            assert_eq!(loss(&standby).await, (json!("restore"), 0));
            exchange(&standby.lane.api.daemon, &after);
        }
        assert_eq!(loss(&standby).await, (json!(if is_archived { "archive" } else { "worker" }), 2));
    }
}

#[tokio::test]
async fn a_leader_that_needs_the_vote_of_a_copy_has_lost_an_interval() {
    let cluster = cluster(3, &[]).await;
    let [leader, copied, other] = cluster.roles().await;
    let desk = shop(Arc::clone(&leader.daemon)).await;
    wait::until(async || copied.daemon.data().join("ORIGIN").exists()).await;
    copied.daemon.kill();
    replace_with_copy(&copied.daemon);
    // The copy lacks this commit, so it cannot lead.
    desk.push("order-2", json!(2)).await;
    leader.daemon.kill();
    copied.daemon.launch();
    let desk = Desk { lane: testkit::lane::Lane { api: other.api(), ..desk.lane } };
    let report = async || desk.lane.api.get("/api/v1/lost-interval").await;
    wait::until(async || report().await.json()["lookupPeriod"]["cause"] == "copy").await;
    assert_eq!(loss(&desk).await.1, 2);
}

#[tokio::test]
async fn moving_two_followers_in_turn_holds_no_work_if_the_status_is_awaited() {
    let cluster = cluster(3, &[]).await;
    let [leader, followers @ ..] = cluster.roles().await;
    let desk = shop(Arc::clone(&leader.daemon)).await;
    for follower in followers {
        wait::until(async || follower.daemon.data().join("ORIGIN").exists()).await;
        follower.daemon.terminate(PATIENCE);
        replace_with_copy(&follower.daemon);
        follower.daemon.launch();
        Cli::of(&desk.lane).text("cluster status --wait 2m");
    }
    assert_eq!(loss(&desk).await, (Value::Null, 0));
}
