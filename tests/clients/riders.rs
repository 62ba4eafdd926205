//! Key-value operations, timers and lock guards in transactions.

use std::time::Duration;

use queen_mq::{Expiry, KvOperation, LockOptions, TimerOperation};
use serde_json::json;
use testkit::unique;

use super::Client;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn riders_commit_or_roll_back_with_the_push() {
    let (client, name) = (Client::new(), unique("riders"));
    let (begin, expiry) = (|| client.transaction().push(&name, 1).unwrap(), || Expiry::Seconds(3600));
    let first = begin().kv_put("riders", &name, json!(1), expiry()).unwrap().schedule(&name, "t", HOUR, "1");
    assert!(first.commit().await.unwrap().success);
    for loser in [
        begin().kv_put_if_absent("riders", &name, json!(2), expiry()).unwrap(),
        begin().kv_check("riders", &name, 0),
    ] {
        assert!(!loser.cancel_timer(&name, "t").commit().await.unwrap().success);
    }
    assert!(client.timers().peek(&name, "t").await.unwrap().found);

    let last = begin().kv(KvOperation::get("riders", &name)).kv_delete("riders", &name);
    assert!(last.timer(TimerOperation::cancel(&name, "t")).commit().await.unwrap().success);
    assert!(!client.timers().peek(&name, "t").await.unwrap().found);
    assert_eq!(client.take(&name, None, 10).await.len(), 2);
}

#[tokio::test]
async fn a_held_lock_excludes_others_and_guards_a_transaction() {
    let (client, name) = (Client::new(), unique("guard"));
    let lock = client.lock(&name, HOUR);
    assert!(lock.acquire().await.unwrap());
    assert!(!client.lock_with(&name, LockOptions::new(HOUR)).acquire().await.unwrap());
    assert!(!client.semaphore(&name, 1, HOUR).acquire().await.unwrap());
    assert_eq!(client.locks().get(&name).await.unwrap().holders.len(), 1);
    assert!(client.transaction().push(&name, 1).unwrap().guard(&lock).commit().await.unwrap().success);
}
