//! What passes over a connection: request heads, bodies and error responses. It knows no route.

pub(crate) mod body;
pub(crate) mod conn;
mod error;
pub(crate) mod head;
pub(crate) mod waker;

pub(crate) use self::error::{ApiError, SHARD};
