//! The events of an operation's history and their encoding.

use std::fmt::Write as _;
use std::sync::Arc;

use smol_str::SmolStr;

use super::Evidence;
use crate::enum_table;
use crate::types::WallTime;

enum_table! {
    /// What happened to an operation. `docs/features/EVIDENCE.md` describes each kind.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum EventKind {
        #[default]
        Received => "received",
        Reserved => "reserved",
        Claimed => "claimed",
        HandedOff => "handed_off",
        Attempted => "attempted",
        Confirmed => "confirmed",
        Denied => "denied",
        Indeterminate => "indeterminate",
        Failed => "failed",
        ReconciledHappened => "reconciled_happened",
        ReconciledDidNotHappen => "reconciled_did_not_happen",
        ContraryResult => "contrary_result",
        Terminated => "terminated",
        Reopened => "reopened",
        Released => "released",
        Parked => "parked",
        DeadLettered => "dead_lettered",
        Replayed => "replayed",
        Compensated => "compensated",
        Heartbeat => "heartbeat",
        AckAttempted => "ack_attempted",
        Acknowledged => "acknowledged",
        Settled => "settled",
        Redelivered => "redelivered",
        Postponed => "postponed",
        LocalCommitted => "local_committed",
        Concluded => "concluded",
    }

    #[cfg(test)]
    pub(super) const ALL;
    /// Returns the name of this kind of event, both on disk and in the API.
    pub fn name(self) -> &'static str;
    fn from_name(&str) -> Option<Self>;
}

/// One event in the history of an operation. A field that does not apply is empty or 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    pub at: WallTime,
    pub fence: u64,
    /// When the client saw the result.
    pub observed: WallTime,
    pub attempt: SmolStr,
    /// The id of a result at the provider.
    pub result: SmolStr,
    /// The reference of a handoff. Only the kind `HandedOff` has one, and it has no result.
    pub reference: SmolStr,
    /// The external system that the client named as the source of the result.
    pub source: SmolStr,
    pub reason: SmolStr,
    /// The person or system that made the decision, as the client named it.
    pub by: SmolStr,
    /// The authenticated subject of the request.
    pub subject: SmolStr,
}

impl Event {
    /// Upper bound on the encoded size of an event without its texts.
    pub const FIXED_BYTES: usize = 120;

    pub fn new(kind: EventKind, at: WallTime) -> Event {
        Event { kind, at, ..Event::default() }
    }

    /// Creates an event with the result, source and times of this evidence.
    pub fn reporting(kind: EventKind, evidence: &Evidence) -> Event {
        let Evidence { result, source, observed, recorded } = evidence.clone();
        Event { result, source, observed, ..Event::new(kind, recorded) }
    }

    /// Sets who made the decision that the event records, and why.
    pub fn decided(self, by: &str, reason: &str) -> Event {
        Event { by: by.into(), reason: reason.into(), ..self }
    }

    fn texts(&self) -> [&SmolStr; 6] {
        let id = if self.kind == EventKind::HandedOff { &self.reference } else { &self.result };
        [&self.attempt, id, &self.source, &self.reason, &self.by, &self.subject]
    }

    pub fn texts_mut(&mut self) -> [&mut SmolStr; 6] {
        let id = if self.kind == EventKind::HandedOff { &mut self.reference } else { &mut self.result };
        [&mut self.attempt, id, &mut self.source, &mut self.reason, &mut self.by, &mut self.subject]
    }
}

/// A list of events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    /// The number of events that were dropped to limit the size of the list.
    pub omitted: u64,
    pub list: Vec<Event>,
}

impl Events {
    /// The total length of the events' texts.
    pub fn text_bytes(&self) -> usize {
        self.list.iter().flat_map(Event::texts).map(SmolStr::len).sum()
    }
}

/// Returns the text before the next `end`, and advances `rest` past that character.
fn take<'a>(rest: &mut &'a str, end: char) -> Option<&'a str> {
    let (word, after) = rest.split_once(end)?;
    *rest = after;
    Some(word)
}

/// A list of events in its stored form, which takes a fraction of the memory of [`Events`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedEvents(Arc<str>);

impl PackedEvents {
    pub(super) fn from_text(text: &str) -> PackedEvents {
        PackedEvents(text.into())
    }

    pub(super) fn text(&self) -> &str {
        &self.0
    }

    /// Returns the events, or none if the text is malformed.
    pub fn unpack(&self) -> Events {
        Events::decode(&self.0).unwrap_or_default()
    }
}

impl Events {
    pub fn pack(&self) -> PackedEvents {
        let mut out = String::with_capacity(self.text_bytes() + self.list.len() * Event::FIXED_BYTES);
        let _ = write!(out, "{} ", self.omitted);
        for event in &self.list {
            let _ = write!(out, "{} {} {} {} ", event.kind.name(), event.at.0, event.fence, event.observed.0);
            for text in event.texts() {
                let _ = write!(out, "{}:{text}", text.len());
            }
        }
        PackedEvents(out.into())
    }

    pub(super) fn decode(mut rest: &str) -> Option<Events> {
        let mut events = Events { omitted: take(&mut rest, ' ')?.parse().ok()?, list: Vec::new() };
        while !rest.is_empty() {
            let kind = EventKind::from_name(take(&mut rest, ' ')?)?;
            let mut number = || take(&mut rest, ' ')?.parse().ok();
            let (at, fence, observed) = (WallTime(number()?), number()?, WallTime(number()?));
            let mut event = Event { fence, observed, ..Event::new(kind, at) };
            for field in event.texts_mut() {
                let length = take(&mut rest, ':')?.parse().ok()?;
                let (text, after) = rest.split_at_checked(length)?;
                (*field, rest) = (text.into(), after);
            }
            events.list.push(event);
        }
        Some(events)
    }
}
