//! Push, consume and run effects with recorded evidence on the Comb queue daemon.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use comb_worker::{Client, Effect, EffectError, Push, Worker};
//! use serde_json::{Value, json};
//! # mod provider {
//! #     pub async fn charge(_: &serde_json::Value, key: &str) -> std::io::Result<String> { Ok(key.into()) }
//! #     pub async fn find(_: &str) -> std::io::Result<Option<String>> { Ok(None) }
//! # }
//!
//! // Return a result id or `NoEffect`. Any other error means that the outcome is unknown.
//! async fn charge(order: Value, key: String) -> Result<String, EffectError> {
//!     Ok(provider::charge(&order, &key).await?)
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), comb_worker::Error> {
//!     let client = Client::from_env()?;
//!     client.push(Push::new("orders", json!({"total": 1999})).transaction_id("order-4711")).await?;
//!
//!     let effect = Effect::new("orders", "billing", charge)
//!         .timeout(Duration::from_secs(10))
//!         .lookup(|key| async move { Ok(provider::find(&key).await?) });
//!     Worker::new(client).effect(effect).run().await
//! }
//! ```
//!
//! The library runs on Tokio and logs through `tracing`. The manual is `docs/WORKERS.md` in Comb's repository.

mod client;
mod consumer;
mod contract;
mod effect;
mod error;
mod message;
mod reconciler;
mod subscription;
mod transport;
mod worker;

pub use client::{Client, ClientBuilder};
pub use consumer::Consumer;
pub use effect::Effect;
pub use error::{BoxError, EffectError, Error, Failure, NoEffect};
pub use message::{Message, Push, PushResult};
pub use reqwest::Method;
pub use subscription::Options;
pub use worker::Worker;
