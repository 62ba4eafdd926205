//! The steps with which a relay finishes an operation that was handed off.

use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::Client;
use crate::contract::merge;
use crate::error::Error;
use crate::message::Operation;
use crate::router::Target;
use crate::transport::{Outgoing, segment, unexpected};

/// The ownership of a handed-off operation, for one attempt. Each step returns the updated operation.
#[must_use]
pub struct Claim {
    client: Client,
    shard: u8,
    path: String,
    record: Value,
    operation: Operation,
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Claim").field("operation", &self.operation.id).finish_non_exhaustive()
    }
}

impl Claim {
    pub(crate) async fn take(client: Client, key: &str, duration: Duration) -> Result<Claim, Error> {
        let path = format!("/api/v1/operations/{}", segment(key));
        let body = json!({"seconds": duration.as_secs()});
        let claim = format!("{path}/claim");
        let request = Outgoing::new(Method::POST, &claim, body.to_string().into_bytes(), None);
        let (shard, record) = client.transport.ask_operation(&request, client.retry_for).await?;
        let operation = Operation::deserialize(&record).map_err(|error| unexpected(200, &error))?;
        Ok(Claim { client, shard, path, record, operation })
    }

    /// The operation when it was claimed. If it has `lookupFirst`, ask the provider for its key before the attempt.
    #[must_use]
    pub fn operation(&self) -> &Value {
        &self.record
    }

    /// What the handler of the [handoff](crate::Effect::handoff) returned.
    #[must_use]
    pub fn reference(&self) -> Option<&str> {
        self.operation.handoff.as_deref()
    }

    /// Announces the call. Call the provider once, after this has succeeded and before `attempt.callBefore`.
    pub async fn attempt(&self) -> Result<Value, Error> {
        self.step("attempt", json!({"attemptId": self.operation.own_attempt_id()})).await
    }

    /// Records that the effect happened. `source` names the system that issued the id.
    pub async fn confirm(&self, result_id: &str, source: Option<&str>) -> Result<Value, Error> {
        self.step("confirm", json!({"resultId": result_id, "source": source})).await
    }

    /// Records that the provider certainly did nothing, which allows another claim when this one ends.
    pub async fn deny(&self, reason: &str) -> Result<Value, Error> {
        self.step("deny", json!({"attemptId": self.operation.own_attempt_id(), "reason": reason})).await
    }

    /// Records that the effect may have happened. A lookup or an operator decides.
    pub async fn unknown(&self, reason: &str) -> Result<Value, Error> {
        self.step("unknown", json!({"attemptId": self.operation.own_attempt_id(), "reason": reason})).await
    }

    async fn step(&self, name: &str, mut body: Value) -> Result<Value, Error> {
        merge(&mut body, json!({"ownerToken": self.operation.owner_token, "fence": self.operation.fence}));
        let (Client { transport, retry_for, .. }, path) = (&self.client, format!("{}/{name}", self.path));
        transport.request(Target::Shard(self.shard), Method::POST, &path, body, *retry_for).await
    }
}
