//! Runs lists of pushes concurrently, and reports the outcome of each call.

use std::time::{Duration, UNIX_EPOCH};

use comb_worker::{BoxError, Client, Error, Headers, Push, PushResult};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::reports::report;

#[derive(Deserialize)]
struct Call {
    id: String,
    timeout: Option<f64>,
    cancel: Option<Cancel>,
    messages: Vec<Item>,
}

#[derive(Deserialize)]
struct Cancel {
    partition: Option<String>,
}

#[derive(Deserialize)]
struct Item {
    queue: String,
    partition: String,
    transaction_id: Option<String>,
    headers: Headers,
    data: Value,
    delay: Option<f64>,
    at: Option<f64>,
}

fn row(result: &PushResult) -> Value {
    let due = result.deliver_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    json!({
        "id": result.message_id,
        "offset": result.offset,
        "duplicate": result.is_duplicate(),
        "partition": result.partition,
        "due": due.as_ref().map(Duration::as_secs_f64),
    })
}

fn describe(error: Error) -> String {
    match error {
        Error::Rejected { code, .. } => code,
        other => other.to_string(),
    }
}

async fn run(client: &Client, calls: Vec<Call>) {
    for Call { id, timeout, cancel, messages } in calls {
        let target =
            messages.first().and_then(|first| Some((first.queue.clone(), first.transaction_id.clone()?)));
        let pushes = Vec::from_iter(messages.into_iter().map(|each| {
            let push = Push::new(each.queue, each.data).partition(each.partition).headers(each.headers);
            let push = each.transaction_id.into_iter().fold(push, Push::transaction_id);
            let push = each.delay.map(Duration::from_secs_f64).into_iter().fold(push, Push::delay);
            each.at.map(|at| UNIX_EPOCH + Duration::from_secs_f64(at)).into_iter().fold(push, Push::at)
        }));
        let push = async {
            if let Some((Cancel { partition }, (queue, id))) = cancel.zip(target) {
                return Ok(("cancelled", client.cancel(&queue, &id, partition.as_deref()).await?.into()));
            }
            let results = match pushes.as_slice() {
                [only] => vec![client.push(only.clone()).await?],
                all => client.push_many(all).await?,
            };
            Ok(("results", Value::from_iter(results.iter().map(row))))
        };
        let limit = timeout.map_or(Duration::MAX, Duration::from_secs_f64);
        let (name, value) = match tokio::time::timeout(limit, push).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(Error::Partial { results, cause, .. })) => {
                let stored = Vec::from_iter(results.iter().map(Option::is_some));
                report(&json!({"kind": "push", "id": id, "error": describe(*cause), "stored": stored}));
                continue;
            }
            Ok(Err(error)) => ("error", describe(error).into()),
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
