//! The receipt of a popped message, and the ack that it allows.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};

use crate::failure::{Failure, failure};
use crate::live::print::text;
use crate::live::{Client, Connection, Route};
use crate::output::warn;

/// Replaces the default timeout for an ack if there are other daemons.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    /// Complete the message.
    #[value(aliases = ["ok", "success"])]
    Completed,
    /// Deliver it again. If no retry is left, make it a dead letter, or drop it in a queue without those.
    Failed,
    /// Deliver it again without using a retry.
    Retry,
    /// Make it a dead letter.
    #[value(alias = "dead-letter")]
    Dlq,
}

pub(super) struct Receipt {
    pub(super) shard: Option<u8>,
    pub(super) group: String,
    pub(super) partition_id: String,
    pub(super) lease_id: String,
    pub(super) transaction_id: String,
}

impl Receipt {
    /// One word that needs no quoting in a shell.
    pub(super) fn encode(&self) -> String {
        let Receipt { shard, group, partition_id, lease_id, transaction_id } = self;
        URL_SAFE_NO_PAD.encode(json!([shard, group, partition_id, lease_id, transaction_id]).to_string())
    }

    pub(super) fn decode(word: &str) -> Result<Receipt, Failure> {
        let bytes = URL_SAFE_NO_PAD.decode(word.trim_matches('"')).unwrap_or_default();
        let (shard, group, partition_id, lease_id, transaction_id) =
            serde_json::from_slice(&bytes).map_err(|_| no_receipt(word))?;
        Ok(Receipt { shard, group, partition_id, lease_id, transaction_id })
    }

    /// Sends the ack, and reports a rejection. Returns its result.
    ///
    /// A repeated ack changes nothing, so after a failure another node of a cluster can take it. `client` then stays with that node.
    pub(super) fn send(&self, client: &mut Client, outcome: &Outcome) -> Result<Value, Failure> {
        let result = self.send_once(client, outcome);
        if let Err(Failure::Unavailable { .. }) = result
            && let Some(other) = client.reconnect()
        {
            *client = other;
            return self.send_once(client, outcome);
        }
        result
    }

    fn send_once(
        &self,
        client: &Client,
        Outcome { status, error, retry_after_ms }: &Outcome,
    ) -> Result<Value, Failure> {
        let Receipt { shard, group, partition_id, lease_id, transaction_id } = self;
        let shards = client.shards(None, None)?;
        let only = shards.first().filter(|_| shards.len() == 1);
        let client = shards.iter().find(|client| client.number() == *shard).or(only).ok_or_else(|| {
            failure!("this receipt names no shard of this deployment; use the --url and --shard of its pop")
        })?;
        // A shard or node that hangs must not hold up the acks until their leases end.
        let mut client = client.clone();
        if (shard.is_some() || client.cluster_connection().is_some())
            && client.timeout == Connection::default().timeout()
        {
            client.timeout = SHORT_TIMEOUT;
        }
        let body = json!({
            "consumerGroup": group, "transactionId": transaction_id, "partitionId": partition_id, "leaseId": lease_id,
            "status": status, "error": error, "retryAfterMs": retry_after_ms,
        });
        let result = client.post(&Route::api(&["ack"]), body)?.get_mut(0).map(Value::take);
        let result =
            result.ok_or_else(|| Failure::unavailable("the response to the ack has no result".into()))?;
        result["warning"].as_str().into_iter().for_each(warn);
        if !has_succeeded(&result) {
            let cause = match text(&result["code"]) {
                // A receipt always names the group of its pop.
                "no_cursor" => "its consumer group was renamed or deleted after the pop",
                _ => text(&result["error"]),
            };
            warn(&format!("the ack of {transaction_id:?} was rejected: {cause}"));
        }
        Ok(result)
    }
}

/// What an ack says about its message.
pub(super) struct Outcome {
    pub(super) status: Status,
    pub(super) error: Option<String>,
    pub(super) retry_after_ms: Value,
}

impl Outcome {
    pub(super) const COMPLETED: Outcome =
        Outcome { status: Status::Completed, error: None, retry_after_ms: Value::Null };
}

fn no_receipt(text: &str) -> Failure {
    let start: String = text.chars().take(40).collect();
    failure!(
        "{start:?} is not a receipt; pass the word that `combctl pop` has printed, or pipe `combctl pop --json` into this command. \
         An outcome goes after --status"
    )
}

pub(super) fn has_succeeded(result: &Value) -> bool {
    result["success"] == true
}
