//! How a request reaches its handler. Nothing here knows a particular feature.

mod access;
mod error;
pub(crate) mod lists;
pub(crate) mod openapi;
mod request;
mod route;
pub(crate) mod router;
mod scope_rules;
mod signature;
mod strict;

pub(crate) use self::error::ApiError;
pub(crate) use self::request::Request;
pub(crate) use self::route::{Level, Placement, Route};
pub(crate) use self::strict::Strictness;
