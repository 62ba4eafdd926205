//! Messages looked at without being consumed: `GET /api/v1/messages` and `GET /api/v1/messages/{partition}/{transaction}`

use std::sync::Arc;

use comb_broker::encryption::KeyId;
use comb_storage::format::entry::Entry;
use comb_storage::types::Offset;
use hyper::header::HeaderValue;

use super::search::{SearchQuery, search};
use crate::http::App;
use crate::http::codec::page;
use crate::http::codec::page::QueueFilter;
use crate::http::codec::parameters::{Time, parameters};
use crate::http::codec::response::Reply;
use crate::http::model::messages::{
    BusStatus, EntryFields, ListedMessageFields, MessageDetailFields, MessageFields, MessagePageInfo,
    MessagePosition, MessageProgress, MessageReader, MessageReplay, STATUSES,
};
use crate::http::model::rendered::{MessageDetail, MessagePage};
use crate::http::routes::evidence::links::message_operations;
use crate::http::routes::evidence::operations::unresolved;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::service::configure::QueueSettings;
use crate::service::error::clip;
use crate::service::fate::{Fate, Hop};
use crate::service::inflight::account::grow;
use crate::service::json::schema::Timestamp;
use crate::service::messages::{BrowseQuery, Message, Mode, Reader, Status};
use crate::service::names::{Reference, partition_reference};
use crate::service::read;
use crate::service::replay_trail::Tracker;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/messages", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listMessages")
            .summary("List or search messages without consuming them")
            .details(
                "Messages are listed newest first, by default those of the last hour; `to` includes its \
                 whole minute. A message has the same `status` here, in a search and in its detail. `total` is the \
                 length of the page, which ends early at `limits.page_bytes` with `x-comb-truncated: \
                 true`. A deep page can exceed `limits.page_lookups` and get 400. `busStatus` and \
                 `mode` count only named groups. A search is ordered by the creation of queue and \
                 partition and then by offset, and ends after `limit` results, `scanLimit` payloads or \
                 five seconds. A search by id checks the index once per partition, so name the queue \
                 and partition if you can.\n\n\
                 An encrypted row has `isEncrypted` and `keyId`. If its key is missing, it has a null \
                 payload, `payloadAvailable: false` and `payloadError`; the message's detail and its \
                 replay get 503 `encryption_key_missing`.",
            )
            .query::<QueueFilter>()
            .query::<ListQuery>()
            .query::<SearchQuery>()
            .returns::<MessagePage>()
            .example_query(LIST_EXAMPLE),
        Route::get("/api/v1/messages/{partition}/{transaction}", detail)
            .rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("getMessage")
            .summary("A message and each consumer group's progress with it")
            .details(
                "It shows the newest message with that id, or its dead letter if the message has \
                 expired.",
            )
            .query::<DetailQuery>()
            .example_query("offset=17")
            .returns::<MessageDetail>(),
    ]
}

const LIST_EXAMPLE: &str = "queue=orders&partition=eu&namespace=shop&task=billing&status=pending&from=2026-11-30T12:00:00Z\
    &to=2026-11-30T13:00:00Z&limit=100&offset=0";

/// Rows of a page that does not say.
const LIMIT_DEFAULT: i64 = 200;

/// The keys under which a row shows its payload.
const PAYLOAD: [&str; 2] = ["data", "payload"];

fn word(status: Status) -> &'static str {
    STATUSES.iter().find(|(_, known)| *known == status).map_or("", |(word, _)| word)
}

parameters!(ListQuery {
    /// Only the partition with this name.
    "partition" partition: Option<String>,
    /// The same as `namespace`.
    "ns" ns: Option<String>,
    /// Only messages in this state.
    "status" status: Option<String> => {"enum": STATUSES.map(|(word, _)| word)},
    /// Earliest time of storage.
    "from" from: Time,
    /// Latest time of storage.
    "to" to: Time,
    /// Maximum number of rows, up to 1000. The default is 200.
    "limit" limit: Option<i64>,
    /// Number of rows to skip, up to `limits.page_offset`.
    "offset" offset: Option<u64>,
});

parameters!(DetailQuery {
    /// Selects among several messages with the transaction id: the one at this offset.
    "offset" offset: Option<u64>,
});

fn status(text: Option<&str>) -> Result<Option<Status>, ApiError> {
    let Some(text) = text else { return Ok(None) };
    match STATUSES.iter().find(|(word, _)| *word == text) {
        Some((_, status)) => Ok(Some(*status)),
        None => {
            let words = STATUSES.map(|(word, _)| word).join(", ");
            Err(ApiError::bad_request(format!("status is {:?}, it must be one of {words}", clip(text, 100))))
        }
    }
}

/// `GET /api/v1/messages`
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let searched = SearchQuery::read(query)?;
    let (filter, query) = (QueueFilter::read(query)?, ListQuery::read(query)?);
    let (limit, offset) = (query.limit.unwrap_or(LIMIT_DEFAULT), query.offset.unwrap_or(0));
    let most = app.config.limits.page_offset;
    if offset > u64::from(most) {
        return Err(ApiError::bad_request(format!(
            "offset is {offset}, the limit is {most} (limits.page_offset); end the window earlier with `to` instead"
        )));
    }
    let asked = BrowseQuery {
        queue: filter.queue,
        partition: query.partition,
        namespace: filter.namespace.or(query.ns),
        task: filter.task,
        status: status(query.status.as_deref())?,
        from: query.from.0,
        to: query.to.0,
        limit: u32::try_from(limit.max(1)).unwrap_or(u32::MAX).min(page::ROWS_MAX),
        offset,
        ..BrowseQuery::default()
    };
    if searched.is_search() {
        return Box::pin(search(app, searched, asked)).await;
    }
    let found = Box::pin(app.browse(asked)).await?;
    let pieces = found.slices.iter().map(|(slice, _)| slice.piece.clone()).collect();
    // The rows of a piece are rendered apart and then copied in reverse order.
    let copies = PAYLOAD.len() as u64;
    let (loaded, room) = page::load(app, pieces, 2 * copies).await?;
    let mut out =
        Vec::with_capacity(page::page_bytes(loaded.iter().map(|(piece, _)| piece), copies) as usize);
    out.extend_from_slice(b"{\"messages\":[");
    let mut total = 0;
    for ((_, fates), loaded) in found.slices.iter().zip(&loaded) {
        let (mut rows, mut fates) = (Vec::<Vec<u8>>::new(), fates.iter().peekable());
        page::rows(app.keys(), loaded, |offset, entry, stored| {
            let Some(fate) = fates.next_if(|fate| fate.message().offset.0 == offset) else { return };
            let mut row = Vec::new();
            page::put_message(&mut row, &listed(fate, entry.map(|it| it.entry), stored), &PAYLOAD, entry);
            rows.push(row);
        });
        grow(&mut out, rows.iter().map(|row| row.len() + 1).sum::<usize>() + 256);
        for row in rows.iter().rev() {
            if total > 0 {
                out.push(b',');
            }
            out.extend_from_slice(row);
            total += 1;
        }
    }
    page::put_end(
        &mut out,
        &MessagePageInfo { mode: found.mode.into(), total, incomplete: found.is_incomplete, search: None },
    );
    let mut response = page::respond(out, room);
    if found.is_truncated {
        response.headers_mut().insert("x-comb-truncated", HeaderValue::from_static("true"));
    }
    Ok(response)
}

fn fields(fate: &Fate) -> MessageFields<'_> {
    let Hop { slice, offset, .. } = fate.message();
    let status = fate.status();
    MessageFields {
        entry: EntryFields::default(),
        partition_id: slice.partition_id.to_string(),
        queue: &slice.queue,
        partition: &slice.partition,
        queue_path: format!("{}/{}", slice.queue, slice.partition),
        namespace: &slice.namespace,
        task: &slice.task,
        offset: offset.0,
        status: word(status),
        caveats: if status == Status::Completed { Vec::new() } else { fate.caveats() },
        created_at: Timestamp(slice.created),
        lease_expires_at: slice.standing.leased_until(*offset).map(Timestamp),
        unresolved_operations: unresolved(&slice.standing, *offset),
    }
}

fn listed<'a>(fate: &'a Fate, entry: Option<&Entry<'_>>, stored: page::Stored) -> ListedMessageFields<'a> {
    let (Hop { slice, offset, .. }, mut message) = (fate.message(), fields(fate));
    let (consumed_by, groups) = slice.standing.read_by(*offset);
    // The piece is a copy if the message itself has been removed.
    let base = if slice.piece.run.partition == slice.partition_id { slice.piece.run.base } else { *offset };
    message.entry = entry.map(|entry| EntryFields::new(entry, stored.key)).unwrap_or_default();
    ListedMessageFields {
        txn_hash: entry.map(|entry| format!("{:032x}", entry.hash.0)),
        queue_status: message.status,
        message,
        bus_status: BusStatus { consumed_by, total_groups: groups },
        payload_available: entry.is_some() && stored.error.is_none(),
        payload_error: stored.error.map(|error| error.code()),
        segment: MessagePosition { seq: base.0, frame_idx: offset.0 - base.0 },
        progress: None,
    }
}

fn mode_of(found: &Message) -> Mode {
    let readers = &found.slice.standing.readers;
    let queue_mode = readers.iter().any(Reader::is_queue_mode);
    Mode { queue_mode, groups: readers.len() as u64 - u64::from(queue_mode) }
}

/// What each consumer group has done with a message, or with the replay that it received last.
async fn progress<'a>(
    app: &App,
    found: &Message,
    fate: &'a Fate,
    loaded: &[read::Loaded],
) -> Result<MessageProgress<'a>, ApiError> {
    let Hop { slice, offset, .. } = fate.message();
    let ends: Vec<_> =
        slice.standing.readers.iter().map(|it| (&it.group, fate.in_group(&it.group))).collect();
    let cursors = ends.iter().map(|(group, (hop, _))| match hop.slice.standing.reader(group) {
        Some(_) => (hop.slice.partition_id, Arc::clone(group)),
        None => (slice.partition_id, Arc::clone(group)),
    });
    let diagnoses = app.diagnose(cursors.collect()).await?;
    let letter = fate.replays().iter().rev().find_map(|hop| hop.letter.as_ref()).or(found.letter.as_ref());
    let (retry_count, error) = match letter {
        Some((reason, retries)) => (*retries, Some(&**reason)),
        None => {
            let own = ends
                .iter()
                .zip(&diagnoses)
                .filter(|((group, (hop, _)), _)| hop.slice.standing.reader(group).is_some());
            own.filter_map(|((_, (hop, _)), diagnosis)| diagnosis.failures_of(hop.offset))
                .max()
                .unwrap_or_default()
        }
    };
    let error_message = error.map(str::to_owned);
    let groups = ends.into_iter().zip(diagnoses).map(|((group, (hop, outcome)), diagnosis)| {
        let (standing, reader) = (&hop.slice.standing, hop.slice.standing.reader(group));
        let consumed = !matches!(outcome.status, Status::Pending | Status::Processing);
        let of_any_group = standing.letters.last().filter(|_| reader.is_none()).map(|(_, id)| *id);
        MessageReader {
            name: group,
            group,
            consumed,
            state: word(outcome.status),
            caveats: outcome.caveat.into_iter().collect(),
            replayed_as: Some(&*hop.transaction_id).filter(|id| !id.is_empty()),
            dead_letter_id: standing.letter_in(group).or(of_any_group).map(|id| id.text()),
            delivery: (!consumed && reader.is_some()).then_some(diagnosis),
            lease_expires_at: reader.and_then(|reader| reader.leased_until(hop.offset)).map(Timestamp),
        }
    });
    let replays = fate.replays().iter().map(|hop| MessageReplay {
        transaction_id: &hop.transaction_id,
        queue: &hop.slice.queue,
        partition: &hop.slice.partition,
        partition_id: hop.slice.partition_id.to_string(),
        offset: hop.offset.0,
        created_at: Timestamp(hop.slice.created),
        status: match hop.outcome().status {
            Status::Completed if hop.was_replayed() => "replayed",
            status => word(status),
        },
        inferred: hop.is_inferred,
    });
    let (consumer_groups, replays) = (groups.collect(), replays.collect());
    let operations = message_operations(app, &slice.queue, (slice.partition_id, *offset), loaded).await?;
    Ok(MessageProgress { retry_count, operations, error_message, consumer_groups, replays })
}

/// Appends a result of a search.
pub(super) async fn put_found(
    app: &App,
    found: &Message,
    fate: &Fate,
    out: &mut Vec<u8>,
) -> Result<Mode, ApiError> {
    let (loaded, _room) = page::load(app, vec![found.slice.piece.clone()], PAYLOAD.len() as u64).await?;
    let mut progress = Some(progress(app, found, fate, &loaded).await?);
    for loaded in &loaded {
        page::rows(app.keys(), loaded, |_, entry, stored| {
            let listed = listed(fate, entry.map(|it| it.entry), stored);
            let fields = ListedMessageFields { progress: progress.take(), ..listed };
            page::put_message(out, &fields, &PAYLOAD, entry);
        });
    }
    Ok(mode_of(found))
}

/// `GET /api/v1/messages/{partition}/{transaction}`
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (partition, transaction) = (&request.param("partition")?, &request.param("transaction")?);
    let DetailQuery { offset } = DetailQuery::read(&request.query()?)?;
    app.check_ready()?;
    let not_found = || ApiError::not_found("Message not found");
    let Reference::Id(id) = partition_reference(Some(partition)) else { return Err(not_found()) };
    let found = match offset {
        Some(offset) => app.message_at(id, Offset(offset)).await?,
        None => app.message(id, transaction).await?,
    };
    let found = found.ok_or_else(not_found)?;
    let fates = Box::pin(Tracker::new(app).fates(std::slice::from_ref(&found.slice))).await?;
    let fate = fates.first().ok_or_else(not_found)?;
    let (loaded, room) = page::load(app, vec![found.slice.piece.clone()], PAYLOAD.len() as u64).await?;
    let mut fields = MessageDetailFields {
        message: fields(fate),
        progress: progress(app, &found, fate, &loaded).await?,
        queue_config: QueueSettings::new(&found.slice.namespace, &found.slice.task, &found.options),
        mode: mode_of(&found).into(),
    };

    let mut out = Vec::new();
    for (piece, bytes) in loaded {
        let (bytes, mut stored) = (bytes?, page::Stored::default());
        read::stored_entries(&piece, &bytes, |_, entry| stored.key = KeyId::of_payload(entry.payload))?;
        read::entries(app.keys(), &piece, &bytes, |_, entry| {
            fields.message.entry = EntryFields::new(entry, stored.key);
            page::put_message(&mut out, &fields, &PAYLOAD, Some(entry));
        })?;
    }
    if offset.is_some() && fields.message.entry.transaction_id.as_ref() != Some(transaction) {
        return Err(not_found());
    }
    Ok(page::respond(out, room))
}
