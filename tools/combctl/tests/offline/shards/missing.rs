//! A shard that hangs does not hold up what the others can do.

use super::*;

#[tokio::test]
async fn commands_reach_the_healthy_shard_and_name_the_one_that_hangs() {
    let [zero, one] = &deployment();
    run(here(), &on(zero, "rule orders --spread --yes"), 0);
    // The partition `eu` belongs to shard 0.
    for line in ["push orders 1 -p eu --id now", "push orders 2 -p eu --id later --delay 1h"] {
        json_of(zero, line);
    }
    one.daemon.signal(Signal::STOP);
    for (line, status, result) in [
        ("find now", 5, "transaction id"),
        ("pop orders --ack", 0, "eu:0"),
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
