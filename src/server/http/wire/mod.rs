//! The HTTP layer below routing: the state of a connection, request framing, bodies and error responses.
//!
//! A request's *head* is its request line and its headers. A *frame* is one piece of a body, as hyper passes it.

pub(crate) mod body;
pub(crate) mod conn;
mod error;
pub(crate) mod head;
pub(crate) mod pauses;
pub(crate) mod waker;

pub(crate) use self::error::{ApiError, SHARD};
