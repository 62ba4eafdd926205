//! `/api/v1/ephemeral`: queues that keep their messages only in memory.

mod admin;
mod inspect;
mod messages;

use std::fmt::Display;

use serde::Deserialize;

use crate::http::App;
use crate::http::routing::Route;
use crate::service::json::parse;
use crate::service::names::check_names;
use crate::service::{Error, ErrorKind};

pub(super) fn routes() -> Vec<Route> {
    [messages::routes(), admin::routes(), inspect::routes()].into_iter().flatten().collect()
}

fn invalid(cause: impl Display) -> Error {
    Error::new(ErrorKind::InvalidInput, "ephemeral_bad_request", cause.to_string())
}

fn required<T>(field: impl Display, value: Option<T>) -> Result<T, Error> {
    value.ok_or_else(|| invalid(format_args!("{field} is required")))
}

fn parse_body<'a, T: Deserialize<'a>>(app: &App, bytes: &'a [u8], what: &str) -> Result<T, Error> {
    parse(bytes, app.config.limits.json_depth, what).map_err(invalid)
}

/// Checks the names of a request and the caller's scope, and returns the queue.
fn checked_queue<'a>(
    app: &App,
    queue: Option<&'a str>,
    partition: Option<&str>,
    group: Option<&str>,
) -> Result<&'a str, Error> {
    let queue = required("queue", queue)?;
    app.check_queue(queue)?;
    app.check_pinned(queue, "an ephemeral queue")?;
    check_names(
        queue,
        partition.unwrap_or_default(),
        group.unwrap_or_default(),
        app.config.limits.name_bytes,
    )?;
    Ok(queue)
}
