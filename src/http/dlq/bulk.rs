//! `POST /api/v1/dlq/replay`: moves the dead letters that match a filter back to a queue, oldest first.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::Response;
use serde_json::json;
use tokio::time::Instant;

use super::{Destination, filter, prepare, target};
use crate::broker::dead_letters::bulk::{LocateLetters, ReplayLetters, SelectLetters};
use crate::broker::dead_letters::{ReplayScope, Replayed};
use crate::broker::state::LetterKey;
use crate::http::body::{Answer, Received};
use crate::http::error::ApiError;
use crate::http::query::Query;
use crate::http::{App, json_value, page};

/// Default and maximum number of dead letters per request.
const MAX_LETTERS: u64 = 10_000;

/// No batch starts after this time, so that the response arrives before clients time out and resend.
const TIME_BUDGET: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Progress {
    replayed: u64,
    duplicates: u64,
    /// Moved or removed by another request.
    gone: u64,
}

pub(crate) async fn replay_matching(
    app: &App,
    query: &Query<'_>,
    received: Received,
) -> Result<Response<Answer>, ApiError> {
    let deadline = Instant::now() + TIME_BUDGET;
    let (filter, destination) = (filter(app, query)?, target(app, &received)?);
    let Some(queue) = filter.queue.clone() else {
        return Err(ApiError::bad_request(
            "queue is required in the query: the query selects dead letters as in GET /api/v1/dlq, and the body says where they go",
        ));
    };
    let limit = page::whole(query, "limit", MAX_LETTERS)?.min(MAX_LETTERS);
    let dry_run = query.flag("dryRun").map_err(ApiError::bad_request)?;
    let select = SelectLetters::new(filter, if dry_run { 0 } else { limit as usize });
    let (mut keys, matched) = app.within(Duration::ZERO, app.handle()?.run(select)).await?;
    let (mut progress, mut stopped) = (Progress::default(), None);
    while !keys.is_empty() && stopped.is_none() {
        match replay_batch(app, &mut keys, &destination, &mut progress).await {
            Ok(()) if Instant::now() >= deadline => break,
            Ok(()) => {}
            // An error status would claim that nothing changed.
            Err(error) if progress.replayed > 0 => stopped = Some(error.into_text()),
            Err(error) => return Err(error),
        }
    }
    Ok(json_value(&json!({
        "success": stopped.is_none(),
        "error": stopped,
        "queue": queue,
        "scope": if destination.scope == ReplayScope::Group { "group" } else { "queue" },
        "dryRun": dry_run,
        "matched": matched,
        "replayed": progress.replayed,
        "duplicates": progress.duplicates,
        "remaining": matched - progress.replayed - progress.duplicates - progress.gone,
    })))
}

/// Moves a batch from the front of `keys`.
async fn replay_batch(
    app: &App,
    keys: &mut VecDeque<LetterKey>,
    destination: &Destination,
    progress: &mut Progress,
) -> Result<(), ApiError> {
    let (handle, selected) = (app.handle()?, keys.len());
    let (rows, rest) =
        app.within(Duration::ZERO, handle.run(LocateLetters::new(std::mem::take(keys)))).await?;
    progress.gone += (selected - rest.len() - rows.len()) as u64;
    *keys = rest;
    let (mut replays, mut outcome) = (Vec::with_capacity(rows.len()), Ok(()));
    for row in &rows {
        match prepare(app, row, destination).await {
            Ok(prepared) => replays.push(prepared.replay),
            Err(error) => {
                outcome = Err(error.with("dlqId", row.id.text()));
                break;
            }
        }
    }
    for result in
        app.within(Duration::ZERO, handle.run(ReplayLetters::new(replays, destination.scope))).await?
    {
        match result? {
            Replayed::Moved(_) => progress.replayed += 1,
            Replayed::Duplicate(_) => progress.duplicates += 1,
            Replayed::Gone => progress.gone += 1,
        }
    }
    outcome
}
