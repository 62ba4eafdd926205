//! Diagnosing and controlling a consumer group, and finding a message.

use serde_json::json;
use testkit::lane::Lane;

use super::Cli;

#[tokio::test]
async fn a_partition_is_diagnosed_and_unblocked_and_its_message_is_found() {
    let lane = Lane::with("controls", &["4711", "4712"]).await;
    let (cli, popped) = (Cli::of(&lane), lane.pop(1).await);
    let ack = json!({"transactionId": "4711", "partitionId": popped.partition_id, "status": "failed",
        "error": "declined\u{1b}[2J", "retryAfterMs": 1_800_000});
    lane.ack_raw(json!([ack])).await;
    for line in ["groups lag G -q Q", "find 4711 -q Q", "find 4712 -q Q --pointer /id --since 1h"] {
        let text = cli.text(line);
        assert!(text.contains("backoff") && text.contains("declined"), "{text}");
    }
    assert!(cli.text("groups retry G -q Q -p P").starts_with("Ended the backoff"));
    assert_eq!(lane.ids().await, ["4711", "4712"]);
    cli.fails("groups dead-letter G -q Q -p P --yes", 2, "holds the lease");
    cli.text("groups release G -q Q -p P --yes");
    assert_eq!(cli.destroy("groups dead-letter G -q Q -p P", "dlq list Q")["headOffset"], 0);
    let found = cli.text("find 4711 -q Q");
    assert!(cli.text(found.split_once("combctl ").unwrap().1.trim()).contains("declined"));
    cli.fails("find 4713 -q Q", 1, "no messages found");
    cli.fails("find 4712 -q Q --pointer /id --scan-limit 1", 1, "stopped after 1 payload");
}

#[tokio::test]
async fn pauses_and_limits_are_changed_one_at_a_time() {
    let lane = Lane::with("limits", &["a"]).await;
    let cli = Cli::of(&lane);
    cli.fails("groups pause G -q Q", 3, "--create");
    assert!(cli.text("groups pause G -q Q --until 1h --create").contains("paused until"));
    cli.text("groups limit G -q Q --rate 2.5/s");
    cli.text("groups limit G -q Q --concurrency 20");
    assert!(cli.text("groups controls -q Q").contains("2.5/s, 20 at once"));
    assert_eq!(
        cli.json("groups limit G -q Q --rate none")["limits"],
        json!({"ratePerSecond": null, "concurrency": 20})
    );
    assert_eq!(lane.ids().await, [""; 0]);
    cli.text("groups resume G -q Q");
    assert_eq!(lane.ids().await, ["a"]);
}

#[tokio::test]
async fn find_says_that_a_queue_without_dead_letters_may_have_dropped_the_message() {
    let lane = Lane::with("dropped", &["4711"]).await;
    lane.configure(json!({"deadLetterQueue": false, "dlqAfterMaxRetries": false, "retryLimit": 0})).await;
    let (cli, popped) = (Cli::of(&lane), lane.pop(1).await);
    assert!(!cli.text("find 4711 -q Q").contains("uncertain"));
    lane.settle(&popped, &[("4711", "failed")]).await;
    let text = cli.text("find 4711 -q Q");
    assert!(
        text.contains("uncertain") && !text.contains("completed") && text.contains("keeps no dead letters"),
        "{text}"
    );
}
