//! Reads by offset and partitions that changed.

use queen_mq::{FetchOptions, PushItem, Since};
use serde_json::json;
use testkit::unique;

use super::Client;

/// Messages of one call, one for each partition.
async fn one_each(client: &Client, queue: &str, partitions: &[String], round: usize) {
    let item = |partition: &String| {
        PushItem::new(queue, json!({"partition": partition, "round": round}))
            .partition(partition.clone())
            .transaction_id(format!("{partition}-{round}"))
    };
    client.queue(queue).push_items(partitions.iter().map(item).collect()).await.unwrap();
}

#[tokio::test]
async fn a_fetch_reads_many_partitions_whatever_fits_one_call() {
    let client = Client::new();
    let queue = unique("fetch");
    let partitions: Vec<String> = (0..1100).map(|n| format!("customer-{n}")).collect();
    for round in 0..2 {
        one_each(&client, &queue, &partitions, round).await;
    }
    // So few bytes per call that most partitions have to be asked for again.
    let options = FetchOptions::new().max_bytes(20_000).offset("customer-7", 0).offsets([("customer-7", 1)]);
    let read = client.queue(&queue).fetch_with(partitions.clone(), options).await.unwrap();
    for partition in &partitions {
        let found = &read[partition];
        let first = i64::from(partition == "customer-7");
        let offsets: Vec<i64> = found.records.iter().map(|record| record.offset).collect();
        assert_eq!(offsets, (first..2).collect::<Vec<_>>(), "{partition}");
        for record in &found.records {
            assert_eq!(record.transaction_id, format!("{partition}-{}", record.offset));
            assert_eq!(record.payload, json!({"partition": partition, "round": record.offset}));
        }
        assert_eq!((found.high_watermark, found.log_start_offset, found.next_offset), (2, 0, 2));
    }
    let popped = client.queue(&queue).partition("customer-9").batch(10).wait(false).pop().await.unwrap();
    assert_eq!(popped.len(), 2, "reading took nothing away");
    let missing = client.queue(unique("missing")).fetch(["p"]).await.unwrap();
    assert!(missing["p"].records.is_empty());
}

#[tokio::test]
async fn changed_since_lists_every_partition_once_and_then_what_is_new() {
    let client = Client::new();
    let queue = unique("changed");
    let partitions: Vec<String> = (0..1050).map(|n| format!("customer-{n}")).collect();
    one_each(&client, &queue, &partitions, 0).await;
    let all = client.queue(&queue).changed_since(Since::All).await.unwrap();
    let names: Vec<&str> = all.partitions.iter().map(|partition| partition.name.as_str()).collect();
    assert_eq!(names, partitions, "in the order of their creation, over two pages");
    one_each(&client, &queue, &partitions[42..43], 1).await;
    let new = client.queue(&queue).changed_since(all.safe_time.as_str()).await.unwrap();
    assert!(new.partitions.iter().any(|known| known.name == "customer-42" && known.last_offset == 1));
    assert!(new.partitions.iter().all(|known| known.last_write_at >= all.safe_time));
    assert!(new.safe_time > all.safe_time);
    assert!(client.queue(unique("missing")).changed_since(Since::All).await.unwrap().partitions.is_empty());
}
