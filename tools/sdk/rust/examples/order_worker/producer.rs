//! Runs lists of pushes concurrently, and reports the outcome of each call.

use std::time::Duration;

use comb_worker::{BoxError, Client, Error, Headers, Push, PushResult};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::reports::report;

#[derive(Deserialize)]
struct Call {
    id: String,
    timeout: Option<f64>,
    messages: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    queue: String,
    partition: String,
    transaction_id: String,
    headers: Headers,
    data: Value,
}

fn row(result: &PushResult) -> Value {
    json!({"id": result.message_id, "offset": result.offset, "duplicate": result.is_duplicate()})
}

async fn run(client: &Client, calls: Vec<Call>) {
    for Call { id, timeout, messages } in calls {
        let pushes = Vec::from_iter(messages.into_iter().map(|each| {
            Push::new(each.queue, each.data)
                .partition(each.partition)
                .transaction_id(each.transaction_id)
                .headers(each.headers)
        }));
        let push = async {
            match pushes.as_slice() {
                [only] => client.push(only.clone()).await.map(|result| vec![result]),
                all => client.push_many(all).await,
            }
        };
        let limit = timeout.map_or(Duration::MAX, Duration::from_secs_f64);
        let (name, value) = match tokio::time::timeout(limit, push).await {
            Ok(Ok(results)) => ("results", Value::from_iter(results.iter().map(row))),
            Ok(Err(Error::Rejected { code, .. })) => ("error", code.into()),
            Ok(Err(error)) => ("error", error.to_string().into()),
            Err(_) => ("error", "cancelled".into()),
        };
        report(&json!({"kind": "push", "id": id, name: value}));
    }
}

pub(crate) async fn produce(path: &str, retry_for: f64) -> Result<(), BoxError> {
    let client = Client::builder().retry_for(Duration::from_secs_f64(retry_for)).build()?;
    let tasks: Vec<Vec<Call>> = serde_json::from_slice(&std::fs::read(path)?)?;
    join_all(tasks.into_iter().map(|calls| run(&client, calls))).await;
    Ok(())
}
