//! How a request reaches its handler. Nothing here knows a particular feature.

mod access;
pub(crate) mod audit;
pub(crate) mod lists;
pub(crate) mod mistakes;
pub(crate) mod openapi;
mod position;
mod request;
mod revision;
mod route;
pub(crate) mod router;
mod rules;
#[cfg(test)]
mod signature;
pub(crate) mod start_by;
mod strict;
#[cfg(not(test))]
mod undocumented;
pub(crate) mod warnings;

pub(crate) use self::request::Request;
pub(crate) use self::route::{Placement, Route};
pub(crate) use self::rules::{Audit, Level, Limit, Scope};
pub(crate) use self::strict::Strictness;
pub(crate) use super::wire::ApiError;
