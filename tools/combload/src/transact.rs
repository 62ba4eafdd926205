//! The request of `transact`: acknowledge a message, push its payload to another queue and record it in a key.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::LoadError;
use crate::client::Client;
use crate::consume::{parse, post};
use crate::stats::Tally;
use crate::wire::{self, Ack, Message};

const PATH: &str = "/api/v1/transaction";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Transaction<'a> {
    operations: [Operation<'a>; 2],
    required_leases: [&'a str; 1],
    kv: [Put<'a>; 1],
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Operation<'a> {
    Ack(Ack<'a>),
    Push { items: [Item<'a>; 1] },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Item<'a> {
    queue: &'a str,
    partition: &'a str,
    transaction_id: &'a str,
    payload: &'a RawValue,
}

#[derive(Serialize)]
#[serde(tag = "op", rename = "put")]
struct Put<'a> {
    ns: &'a str,
    key: &'a str,
    value: &'a str,
    forever: bool,
}

#[derive(Deserialize)]
struct Outcome {
    success: bool,
    error: Option<String>,
}

/// Sends the transaction for one message and counts its outcome.
///
/// # Errors
/// The connection was lost and could not be restored.
pub(crate) async fn commit(
    client: &mut Client,
    message: &Message<'_>,
    group: Option<&str>,
    queue: &str,
    tally: &mut Tally,
) -> Result<(), LoadError> {
    let Message { partition, transaction_id, lease_id, data, .. } = message;
    let items = [Item { queue, partition, transaction_id, payload: data }];
    let transaction = Transaction {
        operations: [Operation::Ack(wire::ack(message, group)), Operation::Push { items }],
        required_leases: [lease_id],
        kv: [Put { ns: "load", key: partition, value: transaction_id, forever: true }],
    };
    let mut body = Vec::with_capacity(data.get().len() + 700);
    serde_json::to_writer(&mut body, &transaction).expect("strings always serialise");
    match post(client, PATH, body.into(), tally).await?.and_then(|body| parse(PATH, &body, tally)) {
        Some(Outcome { success: true, .. }) => tally.messages += 1,
        Some(Outcome { error, .. }) => tally.errors.other("rolled_back", PATH, &error.unwrap_or_default()),
        None => {}
    }
    Ok(())
}
