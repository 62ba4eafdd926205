//! `GET /api/v1/messages` with `transactionId` or `pointer`: a bounded search that can be continued.

use std::sync::Arc;

use comb_storage::types::{Offset, PartitionId, QueueId};
use hyper::StatusCode;

use super::messages::put_found;
use crate::http::App;
use crate::http::codec::page;
use crate::http::codec::parameters::{Verbatim, parameters};
use crate::http::codec::response::{Reply, json_response};
use crate::http::model::messages::{MessagePageInfo, SearchProgress};
use crate::http::model::timers::TimerRow;
use crate::http::routing::ApiError;
use crate::service::evidence::canonical;
use crate::service::inflight::account::grow;
use crate::service::messages::{BrowseQuery, Mode, Position, SearchStage, end_of_minute};
use crate::service::pop::Piece;
use crate::service::replay_trail::Tracker;

/// Payloads that one request reads by default, and at most.
const SCAN_DEFAULT: u64 = 100_000;
const SCAN_MAX: u64 = 1_000_000;

/// Matches whose fates are found together.
const MATCHES_AT_ONCE: usize = 64;

const POINTER_BYTES: usize = 1024;

parameters!(SearchQuery<'a> {
    /// Find the messages with this transaction id. A search has no default time window.
    "transactionId" transaction_id: Option<&'a str>,
    /// Find the messages whose payload has `value` at this JSON pointer, such as `/order/id`.
    "pointer" pointer: Verbatim<'a>,
    /// The text of a string, or a number, boolean or null as the payload spells it.
    "value" value: Verbatim<'a>,
    /// Maximum number of payloads that a search reads, up to 1,000,000. The default is 100,000.
    "scanLimit" scan_limit: Option<u64>,
    /// Continues a search: the `search.next` of the previous response.
    "cursor" cursor: Option<&'a str>,
});

impl<'a> SearchQuery<'a> {
    pub(super) fn is_search(&self) -> bool {
        self.transaction_id.or(self.pointer.0).or(self.value.0).is_some()
    }

    /// The pointer and the value.
    fn field(&self) -> Result<(&'a str, &'a str), ApiError> {
        let is_pointer = |text: &str| {
            (text.is_empty() || text.starts_with('/'))
                && text.len() <= POINTER_BYTES
                && text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']))
        };
        match (self.transaction_id, self.pointer.0, self.value.0) {
            (Some(_), None, None) => Ok(("", "")),
            (None, Some(pointer), Some(value)) if is_pointer(pointer) => Ok((pointer, value)),
            (None, Some(_), Some(_)) => Err(ApiError::bad_request(format!(
                "pointer must be a JSON pointer of at most {POINTER_BYTES} bytes, such as /order/id or /items/0/sku"
            ))),
            _ => Err(ApiError::bad_request("a search takes either transactionId, or both pointer and value")),
        }
    }

    fn start(&self) -> Result<Position, ApiError> {
        let numbers = self
            .cursor
            .unwrap_or("0-0-0")
            .splitn(3, '-')
            .map(|part| u64::try_from(part.parse::<i64>().ok()?).ok());
        match numbers.collect::<Option<Vec<_>>>().as_deref() {
            Some(&[queue, partition, offset]) => Ok(Position {
                queue: QueueId(queue),
                partition: PartitionId(partition),
                offset: Offset(offset),
            }),
            _ => Err(ApiError::bad_request("cursor must be the search.next of a previous response")),
        }
    }
}

fn has_value(payload: &[u8], (pointer, value): (&str, &str)) -> bool {
    let place = std::str::from_utf8(payload)
        .ok()
        .and_then(|text| canonical::find(text, std::iter::once(pointer)).pop());
    let Some(Ok(Some(json))) = place else { return false };
    // An escape has at most six bytes for each byte that it stands for.
    json == value
        || (json.starts_with('"')
            && json.len() <= 6 * value.len() + 2
            && serde_json::from_str::<String>(json).is_ok_and(|text| text == value))
}

struct Search<'a> {
    app: &'a App,
    query: BrowseQuery,
    field: (&'a str, &'a str),
    scan_limit: u64,
    /// Started with the request. Each batch of matches gets a tracker of its own.
    clock: Tracker<'a>,
    progress: SearchProgress<'a>,
    mode: Mode,
    rows: usize,
    /// While the matches are replays: those that an earlier row lists.
    listed: Option<Vec<(PartitionId, Offset)>>,
    out: Vec<u8>,
}

impl Search<'_> {
    /// The candidates that match, and the first message that was not read because of a limit.
    async fn filter(
        &mut self,
        candidates: Vec<(Position, Option<Piece>)>,
    ) -> Result<(Vec<Position>, Option<Position>), ApiError> {
        let (positions, pieces): (Vec<_>, Vec<_>) = candidates.into_iter().unzip();
        let Some(pieces) = pieces.into_iter().collect() else { return Ok((positions, None)) };
        let (loaded, _room) = page::load(self.app, pieces, 0).await?;
        let (mut matches, mut unread) = (Vec::new(), None);
        for (mut at, loaded) in positions.into_iter().zip(&loaded) {
            page::rows(self.app.keys(), loaded, |_, entry, stored| {
                if self.progress.scanned >= self.scan_limit || matches.len() >= self.query.limit as usize {
                    unread.get_or_insert(at);
                    return;
                }
                self.progress.scanned += 1;
                match entry.filter(|_| stored.error.is_none()) {
                    Some(entry) => matches.extend(has_value(entry.payload, self.field).then_some(at)),
                    None => self.progress.unreadable += 1,
                }
                at.offset = at.offset.next();
            });
            if unread.is_some() {
                break;
            }
        }
        Ok((matches, unread))
    }

    fn has_no_space(&self) -> bool {
        self.rows >= self.query.limit as usize
            || (self.rows > 0 && self.out.len() >= self.app.config.limits.page_bytes as usize)
    }

    fn is_full(&self) -> bool {
        self.has_no_space() || self.clock.is_late()
    }

    /// Adds the matches that pass the other filters. Returns the first one that the page has no space for.
    async fn render(&mut self, matches: Vec<Position>) -> Result<Option<Position>, ApiError> {
        let (BrowseQuery { status, from, to, limit, .. }, first) = (self.query.clone(), matches.first());
        for batch in matches.chunks(MATCHES_AT_ONCE.min(limit as usize)) {
            if batch.first() != first && self.is_full() {
                return Ok(batch.first().copied());
            }
            let (mut found, mut rest, mut bytes) = (Vec::new(), None, 0);
            for at in batch {
                if !found.is_empty() && bytes >= u64::from(self.app.config.limits.page_bytes) {
                    rest = Some(*at);
                    break;
                }
                let message = self.app.message_at(at.partition, at.offset).await?;
                let Some(message) = message.filter(|it| {
                    from.is_none_or(|from| from <= it.slice.created)
                        && to.is_none_or(|to| it.slice.created <= to)
                }) else {
                    continue;
                };
                bytes += message.slice.piece.run.read_bytes();
                found.push((*at, message));
            }
            let slices: Vec<_> = found.iter().map(|(_, message)| Arc::clone(&message.slice)).collect();
            let mut tracker = Tracker::new(self.app);
            let fates = tracker.fates(&slices).await?;
            self.progress.replays_incomplete |= !tracker.is_complete();
            for ((at, message), fate) in found.iter().zip(&fates) {
                if self.has_no_space() {
                    return Ok(Some(*at));
                }
                if let Some(listed) = &mut self.listed {
                    if listed.contains(&(at.partition, at.offset)) {
                        continue;
                    }
                    listed.extend(fate.hops().map(|hop| (hop.slice.partition_id, hop.offset)));
                }
                if status.is_none_or(|status| status == fate.status()) {
                    if self.rows > 0 {
                        grow(&mut self.out, 1);
                        self.out.push(b',');
                    }
                    let mode = put_found(self.app, message, fate, &mut self.out).await?;
                    self.mode = Mode {
                        queue_mode: self.mode.queue_mode || mode.queue_mode,
                        groups: self.mode.groups.max(mode.groups),
                    };
                    self.rows += 1;
                }
            }
            if rest.is_some() {
                return Ok(rest);
            }
        }
        Ok(None)
    }
}

pub(super) async fn search(app: &App, asked: SearchQuery<'_>, mut query: BrowseQuery) -> Reply {
    if query.offset > 0 {
        return Err(ApiError::bad_request("a search does not take offset; continue it with cursor"));
    }
    query.to = query.to.map(end_of_minute);
    let (field, start) = (asked.field()?, asked.start()?);
    let hash = asked.transaction_id.map(|id| app.id_hash(id)).transpose()?;
    // Timers come first, so that one that fires during the search is found as a message.
    let timers = match hash.filter(|_| asked.cursor.is_none_or(str::is_empty) && query.status.is_none()) {
        Some(hash) => app.timers_with_id(query.clone(), hash).await?,
        None => Vec::new(),
    };
    let timers = timers.iter().map(TimerRow::new).collect::<Result<_, _>>()?;
    let mut search = Search {
        app,
        query,
        field,
        scan_limit: asked.scan_limit.unwrap_or(SCAN_DEFAULT).clamp(1, SCAN_MAX),
        clock: Tracker::new(app),
        progress: SearchProgress { timers, ..SearchProgress::default() },
        mode: Mode::default(),
        rows: 0,
        listed: None,
        out: b"{\"messages\":[".to_vec(),
    };
    let mut next = Some(start);
    while let Some(at) = next {
        let stage = app.search(SearchStage::new(search.query.clone(), hash, at)).await?;
        search.progress.scanned += stage.probed;
        let (matches, unread) = search.filter(stage.candidates).await?;
        next = search.render(matches).await?.or(unread).or(stage.next);
        if search.is_full() || (hash.is_none() && search.progress.scanned >= search.scan_limit) {
            break;
        }
    }
    // The original may have expired, or be outside the filters, while a replay of it is stored.
    if let Some(id) = asked.transaction_id.filter(|_| next.is_none() && search.rows == 0) {
        let mut tracker = Tracker::new(app);
        let replays = tracker.replays_of(id, &search.query).await;
        search.listed = Some(Vec::new());
        let omitted = search.render(replays).await?;
        search.progress.replays_incomplete |= !tracker.is_complete() || omitted.is_some();
    }
    let Search { mut out, mut progress, mode, rows, .. } = search;
    progress.complete = next.is_none();
    progress.next = next.map(|at| format!("{}-{}-{}", at.queue, at.partition, at.offset));
    grow(&mut out, 512 + 1024 * progress.timers.len());
    page::put_end(
        &mut out,
        &MessagePageInfo { mode: mode.into(), total: rows, incomplete: false, search: Some(progress) },
    );
    Ok(json_response(StatusCode::OK, out))
}
