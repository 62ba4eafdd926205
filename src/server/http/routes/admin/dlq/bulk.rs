//! `POST /api/v1/dlq/replay`: moves the dead letters that match a filter back to a queue, oldest first.

use std::time::Duration;

use tokio::time::Instant;

use super::{filter, joined, target};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::dead_letters::DeadLettersReplayed;
use crate::http::routing::{ApiError, Request};
use crate::service::dead_letters::{
    Progress, ReplayScope, SelectLetters, Selection, replay_batch, warn_of_absent_group, warn_of_conflation,
};
use crate::service::json::schema::ExactTimestamp;

/// Default and maximum number of dead letters per request.
const MAX_LETTERS: u64 = 10_000;

/// No batch starts after this time, so that the response arrives before clients time out and resend.
const TIME_BUDGET: Duration = Duration::from_secs(10);

parameters!(ReplayQuery {
    /// Maximum number of dead letters, up to 10000.
    "limit" limit: Option<u64>,
    /// Only count the matches.
    "dryRun" dry_run: bool,
});

pub(super) async fn replay_matching(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let (app, query) = (&*request.app, &request.query()?);
    let deadline = Instant::now() + TIME_BUDGET;
    let (filter, destination) = (filter(app, query)?, target(app, &received)?);
    let Some(queue) = filter.queue.clone() else {
        return Err(ApiError::bad_request(
            "queue is required in the query: the query selects dead letters as in GET /api/v1/dlq, and the body says where they go",
        ));
    };
    let ReplayQuery { limit, dry_run } = ReplayQuery::read(query)?;
    let limit = limit.unwrap_or(MAX_LETTERS).min(MAX_LETTERS);
    let scope = destination.scope(&queue);
    let named_group = filter.group.clone().filter(|_| dry_run && scope != ReplayScope::Queue);
    let select = SelectLetters::new(filter, if dry_run { 0 } else { limit as usize });
    let Selection { mut keys, next, matched } = app.select_letters(select).await?;
    let (mut progress, mut stopped) = (Progress::default(), None);
    while !keys.is_empty() && stopped.is_none() {
        match replay_batch(app, &mut keys, (&destination, scope), &mut progress).await {
            Ok(()) if Instant::now() >= deadline => break,
            Ok(()) => {}
            // An error status would claim that nothing changed.
            Err(error) if progress.replayed > 0 => stopped = Some(error.into_text()),
            Err(error) => return Err(error.into()),
        }
    }
    // A batch that ends in an error has taken keys that it did not reach.
    let next = keys.front().map(|(failed, _)| *failed).or(next).filter(|_| stopped.is_none());
    match progress.unreadable.take().filter(|_| stopped.is_none()) {
        Some(error) if progress.replayed == 0 => return Err(error.into()),
        Some(error) => stopped = Some(error.into_text()),
        None => {}
    }
    let into = destination.queue.as_ref().unwrap_or(&queue);
    if let Some(group) = named_group.filter(|_| matched > 0) {
        progress.recipients.insert((into.as_str().into(), group.into()));
    }
    let conflation = if progress.replayed > 0 || (dry_run && matched > 0 && scope == ReplayScope::Queue) {
        warn_of_conflation(app, into, &progress.recipients).await
    } else {
        None
    };
    let warning = joined([warn_of_absent_group(app, &destination, progress.recipients).await, conflation]);
    let lost = (progress.lost > 0).then(|| {
        "the dead letters of lost messages cannot be replayed; purge those with the error \"lost to disk corruption\"".to_owned()
    });
    Ok(json_value(&DeadLettersReplayed {
        success: stopped.is_none(),
        error: stopped,
        queue,
        scope: if scope != ReplayScope::Queue { "group" } else { "queue" },
        dry_run,
        matched,
        replayed: progress.replayed,
        duplicates: progress.duplicates,
        lost: progress.lost,
        remaining: matched - progress.replayed - progress.duplicates - progress.lost - progress.gone,
        next_from: next.map(ExactTimestamp),
        warning: joined([warning, lost]),
    }))
}
