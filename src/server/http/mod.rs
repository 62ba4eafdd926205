//! The HTTP server: bytes and JSON on one side, calls to `service` on the other.
//!
//! Purpose: speak the wire contract exactly; refuse what is malformed, too long, too much or too slow with an answer
//! that says so. Each folder uses only those after it: `server` accepts connections, `routes` declares the endpoints,
//! `routing` finds and checks them, `app` holds shared state, and `codec`, `wire` and `model` define what is sent.
//!
//! Invariants:
//! - Nothing of a request that is refused here reaches the broker.
//! - Payload bytes are taken as they came and given back as they are.
//! - Claims whose answer did not leave are handed back: every way out of a pop drops an armed guard.
//! - Every buffer is bounded by `limits`.
//!
//! Must not: know files, leases, cursors or dedup; decide anything that depends on state.

pub(crate) mod app;
#[cfg(feature = "sim")]
mod benchmarks;
mod codec;
#[cfg(feature = "sim")]
pub(crate) mod fuzzing;
mod model;
mod routes;
pub(crate) mod routing;
pub mod server;
#[cfg(feature = "sim")]
pub mod sim;
mod wire;

pub use self::app::App;
#[cfg(feature = "sim")]
pub use self::fuzzing::{
    BinaryMessage, CronCalendar, canonical_json, find_pointer, query_mistakes, read_binary, read_times,
    scan_heads, take_peak_charge,
};
#[cfg(feature = "sim")]
pub use self::{benchmarks::JsonPush, routes::queue::pop::render as render_pop};
pub use crate::service::configure::options_value;
pub use crate::service::json::wire_time;

pub(crate) use self::app::combiner::SOCKETS_PER_POLL;

/// The JSON forms of contracts and operations.
pub mod evidence {
    pub use crate::service::evidence::contract::show as contract;
    pub use crate::service::evidence::record::{full_record, record};
    pub use crate::service::evidence::statement::full_statement;
}
