//! Registers, resets, lists and deletes queries.

use comb_storage::format::row::Space;
use comb_storage::format::stream::{QUERIES, Query, STREAM_GROUP_PREFIX, StateId, name_key, query_key};
use comb_storage::types::WallTime;

use super::sweep::StreamSweep;
use crate::protocol::step::Interrupt;
use crate::rules::create::options_on_use;
use crate::staging::Staging;
use crate::staging::rows::TableFull;
use crate::staging::task::Task;
use crate::state::rows::Row;

/// Bounds the steps that walk over all queries.
pub const QUERIES_MAX: usize = 10_000;

/// The row of a query that the caller may see.
pub struct Stream(Row);

impl Stream {
    fn of(cx: &Staging<'_>, row: &Row) -> Option<Stream> {
        cx.sees(Query::decode(row.value()).ok()?.source).then(|| Stream(row.clone()))
    }

    pub(crate) fn named(cx: &Staging<'_>, name: &[u8]) -> Option<Stream> {
        Stream::of(cx, cx.state.rows(Space::Streams).get(&query_key(name))?)
    }

    pub(super) fn with_id(cx: &Staging<'_>, id: u128) -> Option<Stream> {
        Stream::named(cx, cx.state.rows(Space::Streams).get(&name_key(id))?.value())
    }

    pub fn name(&self) -> &str {
        str::from_utf8(self.0.key().split_at(QUERIES.len()).1).unwrap_or_default()
    }

    pub fn query(&self) -> Query<'_> {
        Query::decode(self.0.value()).expect("`Stream::of` has decoded it")
    }

    pub fn updated(&self) -> WallTime {
        WallTime(self.0.version())
    }

    /// The consumer group that the clients use by default.
    pub(super) fn group(&self) -> String {
        format!("{STREAM_GROUP_PREFIX}{}", self.name())
    }
}

pub struct Register {
    pub name: String,
    pub source: String,
    pub sink: String,
    pub config_hash: String,
    pub reset: bool,
}

pub enum Registration {
    Done {
        id: u128,
        is_fresh: bool,
    },
    HashDiffers {
        id: u128,
    },
    /// The name belongs to a query outside the caller's scope.
    Foreign,
    TooMany,
    Full(TableFull),
}

impl Task for Register {
    type Output = Registration;
    type Uses<'a> = &'a mut StreamSweep;

    fn step(&mut self, cx: &mut Staging<'_>, sweep: Self::Uses<'_>) -> Result<Registration, Interrupt> {
        cx.check_owner(|parts| {
            parts.transaction(std::iter::empty(), false);
            let queues = [&self.source, &self.sink].into_iter().filter(|queue| !queue.is_empty());
            queues.for_each(|queue| parts.pinned(queue, "a stream"));
        })?;
        let (table, key) = (cx.state.rows(Space::Streams), query_key(self.name.as_bytes()));
        let known = Stream::named(cx, self.name.as_bytes());
        let before = known.as_ref().map(Stream::query);
        let state = match before {
            None if table.get(&key).is_some() => return Ok(Registration::Foreign),
            None if table.scan(QUERIES, None).count() >= QUERIES_MAX => return Ok(Registration::TooMany),
            None => StateId { query: cx.ids.message_id().0, resets: 0 },
            Some(Query { state, .. }) if self.reset => {
                StateId { resets: state.resets.wrapping_add(1), ..state }
            }
            Some(query) if query.config_hash == self.config_hash => query.state,
            Some(query) => return Ok(Registration::HashDiffers { id: query.state.query }),
        };
        let query = Query { state, source: &self.source, sink: &self.sink, config_hash: &self.config_hash };
        let done = Registration::Done { id: state.query, is_fresh: known.is_none() };
        if before == Some(query) {
            return Ok(done);
        }
        let row = Row::new(&key, &query.encode(), cx.moment().0, None);
        if let Some(Stream(old)) = &known {
            // A reset is a remedy for a full table, so it is never rejected.
            if !self.reset
                && let Err(full) = cx.check_row_memory(Space::Streams, row.memory_bytes(), old.memory_bytes())
            {
                return Ok(Registration::Full(full));
            }
            cx.room(row.record_bytes())?;
            sweep.start_soon();
        } else {
            let name = Row::new(&name_key(state.query), self.name.as_bytes(), 0, None);
            if let Err(full) =
                cx.check_row_memory(Space::Streams, row.memory_bytes() + name.memory_bytes(), 0)
            {
                return Ok(Registration::Full(full));
            }
            cx.reserve(row.record_bytes() + name.record_bytes())?;
            cx.put_row(Space::Streams, name);
        }
        cx.put_row(Space::Streams, row);
        Ok(done)
    }
}

/// The warning for a queue that has both `maxDeliveries` and a query.
pub const GATE_WARNING: &str = "maxDeliveries can dead-letter messages that a stream's gate holds back, until Comb has \
    recognized the gate by a partial ack or by its state; if the query has a gate with its own key or consumer group, \
    remove maxDeliveries from its source queue";

/// Returns whether a query reads this queue, and the queue has `maxDeliveries` or will be created with it.
pub struct LimitsStream(pub String);

impl Task for LimitsStream {
    type Output = bool;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<bool, Interrupt> {
        let stored = cx.state.queue_named(&self.0).map(|queue| queue.options.sets_delivery_limit());
        let is_limited = stored.unwrap_or_else(|| options_on_use(cx, &self.0).sets_delivery_limit());
        let mut queries = cx.state.rows(Space::Streams).scan(QUERIES, None);
        Ok(is_limited
            && queries.any(|row| Query::decode(row.value()).is_ok_and(|query| query.source == self.0)))
    }
}

/// Deletes the query with this name, and returns whether it existed.
pub struct DeleteStream(pub String);

impl Task for DeleteStream {
    type Output = bool;
    type Uses<'a> = &'a mut StreamSweep;

    fn step(&mut self, cx: &mut Staging<'_>, sweep: Self::Uses<'_>) -> Result<bool, Interrupt> {
        let Some(stream) = Stream::named(cx, self.0.as_bytes()) else { return Ok(false) };
        cx.room(2 * stream.0.record_bytes())?;
        cx.remove_row(Space::Streams, &name_key(stream.query().state.query));
        cx.remove_row(Space::Streams, stream.0.key());
        sweep.start_soon();
        Ok(true)
    }
}

/// Reads queries in name order.
pub struct ListStreams {
    pub prefix: String,
    pub after: Option<String>,
    pub limit: usize,
}

impl Task for ListStreams {
    type Output = Vec<Stream>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Vec<Stream>, Interrupt> {
        let prefix = query_key(self.prefix.as_bytes());
        let after = self.after.as_ref().map(|name| query_key(name.as_bytes()));
        let rows = cx.state.rows(Space::Streams).scan(&prefix, after.as_deref());
        Ok(rows.filter_map(|row| Stream::of(cx, row)).take(self.limit).collect())
    }
}
