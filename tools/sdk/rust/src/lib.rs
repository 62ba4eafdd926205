//! Push, consume and run effects with recorded evidence on the Comb queue daemon.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use comb_worker::{BoxError, Client, Effect, EffectError, Message, Push, Worker};
//! use serde_json::{Value, json};
//! # mod provider {
//! #     pub async fn charge(_: &serde_json::Value, key: &str) -> std::io::Result<String> { Ok(key.into()) }
//! #     pub async fn find(_: &str) -> std::io::Result<Option<String>> { Ok(None) }
//! # }
//! # mod database {
//! #     pub async fn mark_paid(_: &str, _: &str) -> std::io::Result<()> { Ok(()) }
//! # }
//!
//! // Return a result id or `NoEffect`. Any other error means that the outcome is unknown.
//! async fn charge(order: Value, key: String) -> Result<String, EffectError> {
//!     Ok(provider::charge(&order, &key).await?)
//! }
//!
//! // Runs whoever confirmed the charge, and is retried until it succeeds.
//! async fn mark_paid(message: Message<Value>, charge_id: String) -> Result<(), BoxError> {
//!     Ok(database::mark_paid(&message.transaction_id, &charge_id).await?)
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), comb_worker::Error> {
//!     let client = Client::from_env()?;
//!     client.push(Push::new("orders", json!({"total": 1999})).transaction_id("order-4711")).await?;
//!
//!     let effect = Effect::new("orders", "billing", charge)
//!         .timeout(Duration::from_secs(10))
//!         .lookup(|key| async move { Ok(provider::find(&key).await?) })
//!         .confirmed(mark_paid);
//!     Worker::new(client).effect(effect).run().await
//! }
//! ```
//!
//! The library runs on Tokio and logs through `tracing`. The feature `opentelemetry` adds spans, and [`testing`]
//! runs handlers against a real daemon. The manual is `docs/libraries/RUST.md` in Comb's repository.

mod breaker;
mod call;
mod claim;
mod client;
mod connections;
mod consumer;
mod contract;
mod delays;
mod dispatcher;
mod effect;
mod error;
mod fault;
mod hashing;
mod host;
mod ids;
mod intake;
mod lease;
mod ledger;
mod message;
mod nodes;
mod pool;
mod pop_size;
mod positions;
mod producer;
mod reconciler;
mod recurring;
mod registration;
mod resends;
mod router;
mod runner;
mod schedule;
mod shards;
mod spread;
mod subscription;
mod suspension;
mod telemetry;
pub mod testing;
mod transport;
mod versions;
mod worker;

pub use call::Call;
pub use claim::Claim;
pub use client::{Client, ClientBuilder};
pub use consumer::Consumer;
pub use effect::Effect;
pub use error::{BoxError, EffectError, Error, Failure, MessageFailed, NoEffect};
pub use message::{Headers, Message, Push, PushResult};
pub use recurring::{CatchUp, Schedule};
pub use reqwest::Method;
pub use subscription::Options;
pub use worker::Worker;
