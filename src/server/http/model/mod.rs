//! Response bodies. Handlers serialize these types, and `/openapi.json` is derived from them.
//!
//! A type's name and doc comments are published, so its name must be unique in the API.

pub(crate) mod analytics;
pub(crate) mod archive;
pub(crate) mod dead_letters;
pub(crate) mod error;
pub(crate) mod groups;
pub(crate) mod kv;
pub(crate) mod messages;
pub(crate) mod node;
pub(crate) mod queue;
pub(crate) mod rendered;
pub(crate) mod resources;
pub(crate) mod scrub;
pub(crate) mod timers;

use serde::Serialize;

/// The limit and offset in effect. The limit is lower than requested if the page reached its size limit.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Pagination {
    pub(crate) limit: u64,
    pub(crate) offset: u64,
}

/// The position of a page in its list.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PageInfo {
    pub(crate) pagination: Pagination,
    /// Matching rows on all pages.
    pub(crate) total: u64,
}
