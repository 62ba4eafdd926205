//! Gives the fuzz targets in `tools/fuzz` and `tests/allocation` access to private items. This is not a stable API.

use std::sync::LazyLock;

use bytes::Bytes;
use comb_broker::config::{Config, Limits};
use comb_broker::timers::{Calendar, split_zone};
use comb_storage::format::recurrence::Rule;
use comb_storage::types::WallTime;

use super::codec::binary::Room;
use super::codec::binary::push::Push;
use super::codec::binary::transaction::Transaction;
use super::codec::query::Query;
use super::routes::ROUTER;
use super::routing::{ApiError, mistakes};
use super::wire::head::HeadScanner;
use crate::service::batch::Part;
use crate::service::evidence::canonical;
use crate::service::time::{deadline, instant, time_or_age};

/// The maximum bytes charged to `limits.inflight_bytes` since the last call.
pub fn take_peak_charge() -> u64 {
    crate::service::inflight::PEAK.swap(0, std::sync::atomic::Ordering::Relaxed)
}

/// Scans a connection in reads of `read_size` bytes. For each head, returns the bytes read so far and whether it is ambiguous.
pub fn scan_heads(connection: &[u8], read_size: usize) -> Vec<(usize, bool)> {
    let (mut scan, mut heads, mut position) = (HeadScanner::default(), Vec::new(), 0);
    for read in connection.chunks(read_size) {
        position += read.len();
        scan.feed(read, |ambiguous| heads.push((position, ambiguous)));
    }
    heads
}

/// A message of a binary request body.
#[derive(Debug, PartialEq, Eq)]
pub struct BinaryMessage {
    pub queue: String,
    pub partition: String,
    pub id: Option<u128>,
    pub transaction_id: String,
    pub payload: String,
}

/// Decodes a binary push or transaction under small memory limits.
///
/// # Errors
/// The HTTP status of the rejection.
pub fn read_binary(body: &[u8]) -> Result<Vec<BinaryMessage>, u16> {
    static LIMITS: LazyLock<Limits> =
        LazyLock::new(|| Limits { inflate_bytes: 1 << 16, ..Config::defaults().limits });
    let room = Room::new(&LIMITS);
    messages(&Bytes::copy_from_slice(body), room).map_err(|error| error.into_response().status().as_u16())
}

fn messages(body: &Bytes, room: Room<'_>) -> Result<Vec<BinaryMessage>, ApiError> {
    let section = match body.starts_with(b"QTB1") {
        true => Transaction::read(body, room)?.section,
        false => Push::read(body, room)?.section,
    };
    let mut messages = Vec::new();
    section.each(|part, _| {
        if let Part::Message(item) = part {
            messages.push(BinaryMessage {
                queue: item.queue.to_owned(),
                partition: item.partition.to_owned(),
                id: item.id.map(|id| id.0),
                transaction_id: item.transaction_id.to_owned(),
                payload: item.payload.to_owned(),
            });
        }
        Ok(())
    })?;
    Ok(messages)
}

/// The calendar of a cron expression.
pub struct CronCalendar(Calendar);

impl CronCalendar {
    /// Reads an expression with an optional zone, and returns it with its description and warnings.
    pub fn read(text: &str, now: WallTime) -> Option<(CronCalendar, Vec<String>)> {
        let (cron, zone) = split_zone(text.trim());
        let rule = Rule { cron, timezone: zone.unwrap_or("UTC"), ..Rule::default() };
        let calendar = Calendar::of(&rule).ok()?;
        let texts = [vec![calendar.describe()], calendar.warnings(&rule, now)].concat();
        Some((CronCalendar(calendar), texts))
    }

    pub fn first_after(&self, time: WallTime) -> Option<WallTime> {
        self.0.after(time).next()
    }

    pub fn last_until(&self, time: WallTime) -> Option<WallTime> {
        self.0.last_until(time)
    }
}

/// A request's text as an absolute time, as a time or an age, and as a deadline.
pub fn read_times(text: &str, now: WallTime) -> [Option<WallTime>; 3] {
    [instant(text), time_or_age("time", text, now).ok(), deadline("time", text, now).ok()]
}

/// The canonical form of valid JSON, or `None` if it has a duplicate key.
pub fn canonical_json(document: &str) -> Option<String> {
    let mut text = Vec::new();
    canonical::put(document, &mut text).ok()?;
    Some(String::from_utf8(text).expect("canonical JSON is UTF-8"))
}

/// The value at a JSON pointer, or `None` if it is missing or ambiguous.
pub fn find_pointer<'a>(document: &'a str, pointer: &str) -> Option<&'a str> {
    canonical::find(document, std::iter::once(pointer)).pop()?.ok()?
}

/// The mistakes in the query string of the route with this index, modulo their number. `None` if the query is malformed.
pub fn query_mistakes(route: usize, query: &str) -> Option<Vec<String>> {
    let route = ROUTER.routes().get(route % ROUTER.routes().len())?;
    Some(mistakes::about_query(route, &Query::parse(Some(query)).ok()?))
}
