//! What a shard must have before it joins, what it gets, and its removal.

use testkit::wait::until;

use super::*;
use crate::ctl::copy;

const POLICY: &str = "/api/v1/policies/shop";

async fn partition_quota(api: &Api) -> Value {
    api.get(POLICY).await.json()["quotas"]["partitions"].clone()
}

async fn put_policy(api: &Api) {
    let policy = json!({"queues": ["orders*"], "options": {"retryLimit": 9}, "quotas": {"partitions": 100}});
    let response = api.put(POLICY, &policy).await;
    assert_eq!(response.status, 200, "{response:?}");
}

#[tokio::test]
async fn a_new_shard_has_the_policies_before_a_rule_and_its_share_after_it() {
    let [zero, one] = &[daemon(), daemon()];
    put_policy(zero).await;
    run(here(), &on(zero, "init"), 0);
    run(here(), &on(zero, &format!("add {}", one.daemon.url())), 0);
    assert_eq!(one.get(POLICY).await.json()["options"]["retryLimit"], 9);
    assert_eq!([partition_quota(zero).await, partition_quota(one).await], [json!(100), Value::Null]);
    for _ in 0..2 {
        run(here(), &on(zero, "rule orders --spread --yes"), 0);
        assert_eq!([partition_quota(zero).await, partition_quota(one).await], [50, 50]);
    }
    assert_eq!(json_of(zero, "status")["problems"], json!([]));
}

#[tokio::test]
async fn a_preview_does_not_show_a_quota_shrinking_that_is_only_divided() {
    let ([zero, one], home) = (&deployment(), TempDir::new().unwrap());
    run(here(), &on(zero, "rule orders --spread --yes"), 0);
    put_policy(zero).await;
    let file = "[policies.shop]\nqueues = [\"orders*\"]\noptions.retryLimit = 9\nquotas.partitions = 100\n";
    std::fs::write(home.path().join("comb.toml"), file).unwrap();
    let config = |verb, status| {
        run(home.path(), &format!("config {verb} comb.toml --url {}", zero.daemon.url()), status)
    };
    let preview = config("diff", 1).out;
    assert!(preview.contains("differs between the shards") && !preview.contains("50"), "{preview}");
    config("apply", 0);
    assert_eq!([partition_quota(zero).await, partition_quota(one).await], [50, 50]);
}

#[tokio::test]
async fn a_replacement_gets_the_configuration_of_its_spread_queues() {
    let [zero, one] = &deployment();
    run(here(), &on(zero, "rule orders --spread --yes"), 0);
    for api in [zero, one] {
        put_policy(api).await;
    }
    for line in [
        "queues configure orders leaseTime=77",
        "contracts set orders billing requiredEffect=charged",
        "groups limit billing -q orders --concurrency 10 --create",
        "groups pause billing -q orders --create",
    ] {
        json_of(zero, line);
    }
    let before = json_of(zero, "config export");
    one.daemon.kill();
    let empty = daemon();
    run(here(), &on(zero, &format!("rejoin --yes --replaces 1 {}", empty.daemon.url())), 0);
    assert_eq!(json_of(zero, "config export"), before);
    assert_eq!(
        empty.get("/api/v1/consumer-groups/billing/queues/orders/limits").await.json()["paused"],
        true
    );
    assert!(empty.get("/api/v1/lost-interval").await.json()["lookupPeriod"].is_object());
}

#[tokio::test]
async fn an_interrupted_rejoin_leaves_the_copy_inactive_and_can_be_repeated() {
    let ([zero, one], home) = (&deployment(), TempDir::new().unwrap());
    let successor = start_on(&restore(one, &home, "one"));
    one.daemon.kill();
    let mut provisional = map(zero).await;
    provisional["shards"][1] =
        json!({"id": successor.get("/api/v1/shards").await.json()["id"], "urls": [successor.daemon.url()]});
    assert_eq!(
        successor
            .put("/api/v1/shards", &json!({"shard": 1, "map": provisional, "joining": true}))
            .await
            .status,
        200
    );
    assert_eq!(push(&successor, "one").await, 503);
    run(here(), &format!("shards rejoin --yes {}", successor.daemon.url()), 0);
    assert_eq!(push(&successor, "one").await, 201);
    assert_eq!(map(&successor).await, map(zero).await);
}

#[tokio::test]
async fn a_daemon_with_weaker_settings_is_rejected_and_one_with_others_is_named() {
    let start = |flags: &[&str]| Api::of(Arc::new(Daemon::start(flags)));
    let (secret, keys) = ("--auth-secret=only-for-this-test", testkit::keys::KeyFile::new(&[1]));
    let token = comb_broker::auth::Signer::from_secret("only-for-this-test")
        .unwrap()
        .sign(&json!({"role": "admin"}))
        .unwrap();
    let zero = start(&[secret, &keys.flag()]);
    let as_admin = |line: &str| format!("{} --token {token}", on(&zero, line));
    run(here(), &as_admin("init"), 0);
    for (flags, setting) in [(&[&*keys.flag()], "auth.enabled"), (&[secret], "encryption.key")] {
        let weaker = start(flags);
        fails(here(), &as_admin(&format!("add {}", weaker.daemon.url())), 2, setting);
    }
    let own_keys = testkit::keys::KeyFile::new(&[2]);
    let other = start(&[secret, &own_keys.flag(), "--limits-json-depth=9"]);
    let said = run(here(), &as_admin(&format!("add {}", other.daemon.url())), 0);
    assert!(said.error.contains("in limits.json_depth, so"), "{said:?}");
}

#[tokio::test]
async fn a_cloned_empty_machine_is_rejected() {
    let [zero, one] = &[daemon(), daemon()];
    stop(one);
    let clone = start_on(copy(&one.daemon.data()).path());
    one.daemon.restart_in_place();
    run(here(), &on(zero, "init"), 0);
    run(here(), &on(zero, &format!("add {}", one.daemon.url())), 0);
    fails(here(), &on(zero, &format!("add {}", clone.daemon.url())), 2, "as a cloned machine does");
}

#[tokio::test]
async fn a_shard_that_no_rule_names_can_be_removed_and_its_number_is_used_again() {
    let ([zero, _one], [two, three, four]) = (&deployment(), &[daemon(), daemon(), daemon()]);
    run(here(), &on(zero, &format!("add {} {}", two.daemon.url(), three.daemon.url())), 0);
    two.daemon.kill();
    fails(here(), &on(zero, "remove 1 --yes"), 2, "names shard 1");
    fails(here(), &on(zero, "remove 0 --yes"), 2, "shard 0 cannot be removed");
    for _ in 0..2 {
        run(here(), &on(zero, "remove 2 --yes"), 0);
    }
    fails(here(), &on(zero, "rule two --pin 2 --yes"), 2, "removed shard");
    run(here(), &on(zero, "rule orders --spread --yes"), 0);
    assert_eq!(map(zero).await["rules"][1]["shards"], json!([0, 1, 3]));
    for line in [
        "push orders 1 --id a",
        "find a",
        "queues list",
        "config export",
        "status",
        "shards status",
        "compact",
    ] {
        run(here(), &format!("{line} --url {}", zero.daemon.url()), 0);
    }
    two.daemon.restart_in_place();
    until(async || state(two).await == "replaced").await;
    run(here(), &on(zero, &format!("add {}", four.daemon.url())), 0);
    assert_eq!(four.get("/api/v1/shards").await.json()["shard"], 2);
}

#[tokio::test]
async fn a_rejoin_names_a_policy_that_was_deleted_after_the_backup() {
    let ([zero, one], home) = (&deployment(), TempDir::new().unwrap());
    put_policy(one).await;
    let successor = start_on(&restore(one, &home, "one"));
    one.daemon.kill();
    let said = run(here(), &on(zero, &format!("rejoin --yes {}", successor.daemon.url())), 0);
    assert!(said.error.contains("only shard 1 has policy \"shop\""), "{said:?}");
}
