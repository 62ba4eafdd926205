//! The routes of the real daemon, with one module per feature.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod ack_and_pop;
mod admin;
mod auto_partitions;
mod binary;
mod conflation;
mod console;
mod controls;
mod copies;
mod doubtful_repeats;
mod doubtful_values;
mod duplicates;
mod ephemeral;
mod headers;
mod ignored_names;
mod kv;
mod locks;
mod messages;
mod observability;
mod openapi;
mod reads;
mod reference;
mod revisions;
mod sealed;
mod search;
mod security;
mod shards;
mod single_pushes;
mod streams;
mod timers;
mod traces;
mod workers;
