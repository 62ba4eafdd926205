//! Delivery to consumer groups: ready lists, pops, long polls, leases and acks.

pub(crate) mod ack;
pub(crate) mod audience;
mod autopilot;
mod claim;
pub(crate) mod contracts;
pub(crate) mod controls;
pub(crate) mod deliveries;
pub(crate) mod former_names;
pub(crate) mod group_health;
pub(crate) mod groups;
pub(super) mod lease;
mod matching;
pub(super) mod metering;
mod parked;
pub(crate) mod poison;
mod pop;
pub(crate) mod positions;
mod read_ahead;
pub(super) mod ready;
pub(crate) mod registration;
mod remote;
pub(crate) mod rename;
mod repeats;
pub(crate) mod subscriptions;
pub(crate) mod tasks;
pub(crate) mod unreadable;

use hashbrown::HashSet;

use self::autopilot::GroupRates;
use self::controls::Controls;
use self::parked::ParkedPolls;
use self::poison::PoisonWatch;
use self::read_ahead::ReadAhead;
use self::ready::ReadyLists;
use crate::broker::protocol::RequestError;
use crate::broker::protocol::pop::PopReply;
use crate::broker::staging::View;
use crate::broker::staging::feature::Feature;
use crate::broker::state::cursors::CursorKey;
use crate::broker::state::slack::Slack;

/// What wakes a long poll.
pub(super) type PollResult = Result<PopReply, RequestError>;

/// The in-memory state of delivery. It is rebuilt from the durable state at startup.
#[derive(Default)]
pub(crate) struct Dispatcher {
    ready: ReadyLists,
    read_ahead: ReadAhead,
    parked: ParkedPolls,
    rates: GroupRates,
    poison: PoisonWatch,
    controls: Controls,
    deleted: repeats::DeletedGroups,
    /// Cursors with a pending `SkipForeign` task.
    skipping: HashSet<CursorKey>,
}

impl Feature for Dispatcher {
    type Uses<'a> = ();

    fn open(_: View<'_>) -> Dispatcher {
        Dispatcher::default()
    }

    fn give_back(&mut self) -> bool {
        self.ready.give_back() || self.parked.give_back() || self.controls.give_back()
    }
}

impl Dispatcher {
    /// The number of pops that are long-polling.
    pub(super) fn parked_pops(&self) -> usize {
        self.parked.len()
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    #[cfg(test)]
    pub(super) fn ready(&self) -> &ReadyLists {
        &self.ready
    }
}

#[cfg(test)]
pub(super) mod tests;
