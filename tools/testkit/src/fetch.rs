//! Reads by offset, without a consumer group.

use serde_json::{Value, json};

use crate::api::Api;

impl Api {
    /// The answer to a fetch or to a question for changed partitions.
    pub async fn ask(&self, path: &str, body: &Value) -> Value {
        let answer = self.post(path, body).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.json()
    }

    /// What one entry of a fetch found.
    pub async fn fetch(&self, queue: &str, partition: &str, offset: u64) -> Value {
        let entry = json!({"queue": queue, "partition": partition, "offset": offset});
        self.ask("/api/v1/fetch", &json!({ "entries": [entry] })).await["entries"][0].take()
    }

    /// Everything of a partition from an offset on, call by call: offset, id and payload.
    pub async fn read_all(&self, queue: &str, partition: &str, from: u64) -> Vec<(u64, String, Value)> {
        let (mut next, mut all) = (from, Vec::new());
        loop {
            let found = self.fetch(queue, partition, next).await;
            assert!(found.get("error").is_none(), "{found}");
            for record in found["records"].as_array().unwrap() {
                assert_eq!(record["offset"], next, "no offset is left out");
                let id = record["transactionId"].as_str().unwrap().to_owned();
                all.push((next, id, record["payload"].clone()));
                next += 1;
            }
            if next >= found["highWatermark"].as_u64().unwrap() {
                return all;
            }
        }
    }
}
