//! A shard that hangs does not hold up what the others can do.

use super::*;

#[tokio::test]
async fn commands_reach_the_healthy_shard_and_name_the_one_that_hangs() {
    let [zero, one] = &deployment();
    run(here(), &on(zero, "rule orders --spread --yes"), 0);
    // The partition `eu` belongs to shard 0.
    // The first pop creates the group, which needs all shards.
    for line in [
        "push orders 0 -p eu",
        "pop orders --ack",
        "push orders 1 -p eu --id now",
        "push orders 2 -p eu --id later --delay 1h",
    ] {
        json_of(zero, line);
    }
    one.daemon.signal(Signal::STOP);
    for (line, status, result) in [
        ("find now", 5, "transaction id"),
        ("pop orders --ack", 0, "eu:1"),
        ("timers cancel orders --id later --yes", 0, "Cancelled"),
        ("timers cancel orders --id later --yes", 5, "no other shard has"),
        ("groups pause billing -q orders --create", 5, "reached only shard 0"),
        ("status", 5, "shard 1 missing"),
    ] {
        let said = run(here(), &format!("{line} --url {}", zero.daemon.url()), status);
        // A request that had waited for its timeout would name that.
        assert!(
            said.error.contains("shard 1: no response") && !said.error.contains("within 60s"),
            "{line}: {said:?}"
        );
        assert!(said.out.contains(result) || said.error.contains(result), "{line}: {said:?}");
    }
    assert_eq!(zero.get("/api/v1/consumer-groups/billing/queues/orders/limits").await.json()["paused"], true);
}

#[tokio::test]
async fn a_shard_with_another_secret_counts_as_down_and_one_without_is_reported() {
    let home = TempDir::new().unwrap();
    let secret = |name: &str| {
        std::fs::write(home.path().join(name), name.repeat(64)).unwrap();
        format!("--auth-secret-file={}", home.path().join(name).display())
    };
    let (right, wrong) = (secret("a"), secret("b"));
    let [zero, one] = [(); 2].map(|()| Daemon::start(&[&right]));
    let token = run(home.path(), "token --secret-file a --subject operator --role admin", 0).out;
    std::fs::write(home.path().join("token"), token).unwrap();
    let ctl = |line: &str, status| {
        run(home.path(), &format!("{line} --token-file token --url {}", zero.url()), status)
    };
    for line in ["shards init", &format!("shards add {}", one.url()), "shards rule orders --spread --yes"] {
        ctl(line, 0);
    }
    ctl("push orders 1 -p eu", 0);
    one.remove_flag(&right);
    one.add_flag(&wrong);
    one.kill_and_restart_in_place();
    let said = ctl("groups pause billing -q orders --create", 5);
    assert!(
        said.error.contains("reached only shard 0") && said.error.contains("another shard accepts"),
        "{said:?}"
    );
    one.remove_flag(&wrong);
    one.kill_and_restart_in_place();
    let said = ctl("status", 1);
    assert!(said.error.contains("without a token"), "{said:?}");
}
