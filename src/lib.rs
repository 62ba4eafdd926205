//! Comb is a durable message queue for Linux. This library runs it inside your process, on the same data format as the
//! `combd` daemon. Every call blocks until its changes are fsynced.
//!
//! Add it as a git or path dependency: the crate named `comb` on crates.io is an unrelated project.
//!
//! ```
//! use comb::{Ack, Comb, Pop, Push};
//! use serde_json::json;
//!
//! # let directory = tempfile::tempdir()?;
//! let comb = Comb::open(&directory)?;
//! comb.push(Push::new("orders", json!({"total": 20})).transaction_id("order-4711"))?;
//!
//! let messages = comb.pop(Pop::new("orders").batch(10))?;
//! assert_eq!(messages[0].payload, r#"{"total":20}"#);
//! comb.ack(Ack::completed(&messages[0]))?;
//! comb.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Comb`] has all calls, [`Builder`] changes settings, and a [`Transaction`] commits acks and pushes atomically.
//!
//! # Evidence
//!
//! If a consumer group has a contract, its acks are accepted only with evidence that the message's effect happened.
//!
//! ```
//! # use comb::{Ack, Comb, Evidence, Pop, Push, Step};
//! # use serde_json::json;
//! # fn charge_card(_: &str) -> String { "ch_1".to_owned() }
//! # let directory = tempfile::tempdir()?;
//! # let comb = Comb::open(&directory)?;
//! comb.put_contract("orders", "billing", json!({"requiredEffect": "the card is charged once"}))?;
//! comb.push(Push::new("orders", json!({"total": 20})))?;
//!
//! let order = &comb.pop(Pop::new("orders").group("billing"))?[0];
//! let operation = comb.step(Step::reserve(order))?;
//! comb.step(Step::attempt(&operation, "1"))?;
//! let charge_id = charge_card(&operation.provider_key);
//! comb.step(Step::confirm(&operation, Evidence::new(&charge_id)))?;
//! comb.ack(Ack::completed(order))?;
//! assert_eq!(comb.statement(&operation.id)?["complete"], true);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `docs/libraries/EMBEDDING.md` in the repository covers threads, async code and error handling.

pub use comb_server::embedded::{
    Ack, Acked, Builder, Comb, Committed, Contract, Entry, Evidence, Extended, Message, Operation, Pop, Push,
    Pushed, Put, QueueConfig, Start, Step, Transaction,
};
pub use comb_server::service::{Error, ErrorKind};

#[cfg(doctest)]
#[doc = include_str!("../docs/libraries/EMBEDDING.md")]
struct EmbeddingGuide;
