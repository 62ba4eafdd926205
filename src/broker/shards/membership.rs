//! Whether this log may act as its shard, and the tasks that change that (`docs/adr/0105`).

use std::sync::Arc;

use comb_storage::format::attribute::{
    Activity, Attribute, Owner, PeerAuthorities, PeerPosition, ShardHistory, StoredAssignment,
};
use comb_storage::shards::{Assignment, id_of_log};
use comb_storage::types::WallTime;

use crate::evidence::EvidenceKeeper;
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// A shard's place in its deployment.
#[derive(Debug)]
pub struct Membership {
    pub assignment: Arc<Assignment>,
    /// The id of this log, which the map names only if the shard is not restored, outdated or replaced.
    pub id: String,
    pub activity: Activity,
    /// What `id` and `activity` were derived from.
    source: (u64, Activity),
}

fn history_of(state: &State) -> Option<&ShardHistory> {
    state.attributes().get(Owner::Log)
}

fn source_of(state: &State) -> (u64, Activity) {
    history_of(state).map_or((0, Activity::Active), |history| (history.incarnation, history.activity))
}

/// The id that a map needs for this log.
pub(super) fn own_id(state: &State) -> String {
    format!("{:016x}", id_of_log(state.log(), source_of(state).0))
}

impl Membership {
    pub(crate) fn of(state: &State) -> Option<Membership> {
        let (assignment, id) = (Arc::clone(state.assignment()?), own_id(state));
        let stored = history_of(state).filter(|it| it.activity_of == id_of_log(state.log(), it.incarnation));
        let activity = match stored.map_or(Activity::Active, |history| history.activity) {
            ended @ (Activity::Outdated | Activity::Replaced) => ended,
            _ if assignment.id() != id => Activity::Restored,
            activity => activity,
        };
        Some(Membership { assignment, id, activity, source: source_of(state) })
    }

    /// Whether it still describes the state.
    pub(crate) fn describes(&self, state: &State) -> bool {
        state.assignment().is_some_and(|own| Arc::ptr_eq(own, &self.assignment))
            && self.source == source_of(state)
    }

    /// Whether it compares itself with the other shards. A restored copy may be for staging, and must not contact them.
    pub fn takes_part(&self) -> bool {
        matches!(self.activity, Activity::Active | Activity::Copy)
    }

    /// The cause and the remedy, unless it is active.
    pub fn inactivity(&self) -> Option<String> {
        let shard = self.assignment.shard;
        Some(match self.activity {
            Activity::Active => return None,
            Activity::Restored => format!(
                "this is a restored copy of shard {shard}, and its map may be outdated or lead to another deployment; run \
                 `combctl shards rejoin`"
            ),
            Activity::Joining => {
                format!(
                    "this daemon has not finished joining as shard {shard}; repeat `combctl shards add` or `rejoin`"
                )
            }
            Activity::Copy => format!(
                "this is a copy of shard {shard}, which no other shard has confirmed; if it has moved, run `combctl shards \
                 urls`, and otherwise stop it"
            ),
            Activity::Outdated => format!(
                "this is an outdated copy of shard {shard}, which has run on another directory since, or had not stopped \
                 cleanly when it was copied; export anything that only this copy has, and use the other directory. If that is \
                 lost, accept the loss with `combctl shards rejoin`"
            ),
            Activity::Replaced => format!(
                "this daemon was shard {shard}, and has been replaced or removed; stop it for good, unless \
                 `combctl status` of the deployment reports `shard_stray`. Its machine can be added again with an empty directory"
            ),
        })
    }
}

/// Stages a changed history.
pub(super) fn change_history(
    cx: &mut Staging<'_>,
    change: &dyn Fn(&mut ShardHistory),
    other_bytes: u64,
) -> Result<(), Interrupt> {
    let old = history_of(cx.state).cloned().unwrap_or_default();
    let (mut new, mut encoded) = (old.clone(), Vec::new());
    change(&mut new);
    new.encode(&mut encoded);
    cx.room(encoded.len() as u64 + DELTA_BYTES + other_bytes)?;
    if new != old {
        cx.set_attribute(Owner::Log, new);
    }
    Ok(())
}

/// The durable state of a daemon as a shard.
pub struct ShardState {
    pub id: String,
    pub membership: Option<Membership>,
    pub history: ShardHistory,
    pub authorities: Option<String>,
    /// This run, once the history lists it. No position may be issued before that.
    pub run: Option<WallTime>,
    pub has_queues: bool,
}

pub struct ReadShard;

/// A change of the history. A log without a map ignores it.
pub enum ChangeShard {
    /// Lists this run.
    Begin,
    /// Replaces the positions of the other shards.
    Saw(Vec<PeerPosition>),
    /// Another shard has seen this run at the URLs in the map.
    Confirmed,
    /// Forgets an unconfirmed start if nothing was written since.
    Settle,
    /// The data directory is a copy that may have been moved.
    Copied,
    /// Takes this incarnation, and with it another id, so that only `combctl shards rejoin` makes it a shard again.
    Outdated(u64),
    /// Takes a newer map that does not name this log, to which it then refers clients.
    Replaced(Arc<Assignment>),
}

impl ChangeShard {
    fn apply(&self, cx: &mut Staging<'_>, keeper: &EvidenceKeeper) -> Result<(), Interrupt> {
        if !Membership::of(cx.state).is_some_and(|own| own.takes_part()) {
            return Ok(());
        }
        let (log, stamp, mut map) = (cx.state.log(), cx.state.last_stamp().max(WallTime(1)), Vec::new());
        if let ChangeShard::Replaced(newer) = self {
            StoredAssignment(Arc::clone(newer)).encode(&mut map);
        }
        let change = |history: &mut ShardHistory| {
            history.activity = match self {
                ChangeShard::Begin => {
                    if history.was_confirmed && history.activity == Activity::Active {
                        history.unconfirmed_since.get_or_insert(stamp);
                    }
                    let unlisted = keeper.run.filter(|run| history.runs.list.last() != Some(run));
                    return unlisted.into_iter().for_each(|run| history.runs.push(run));
                }
                ChangeShard::Saw(peers) => return history.peers.clone_from(peers),
                ChangeShard::Confirmed => {
                    (history.was_confirmed, history.unconfirmed_since) = (true, None);
                    Activity::Active
                }
                ChangeShard::Settle => {
                    history.unconfirmed_since.take_if(|since| *since >= stamp);
                    return;
                }
                ChangeShard::Copied => Activity::Copy,
                ChangeShard::Outdated(incarnation) => {
                    history.incarnation = *incarnation;
                    Activity::Outdated
                }
                ChangeShard::Replaced(_) => Activity::Replaced,
            };
            history.activity_of = id_of_log(log, history.incarnation);
        };
        change_history(cx, &change, map.len() as u64 + DELTA_BYTES)?;
        if let ChangeShard::Replaced(newer) = self {
            cx.set_attribute(Owner::Log, StoredAssignment(Arc::clone(newer)));
        }
        Ok(())
    }
}

tasks! {
    impl Task for ReadShard => ShardState {
        |_, cx, keeper: EvidenceKeeper| {
            let history = history_of(cx.state).cloned().unwrap_or_default();
            Ok(ShardState {
                id: own_id(cx.state),
                membership: Membership::of(cx.state),
                authorities: cx.state.attributes().get::<PeerAuthorities>(Owner::Log).map(|it| it.0.clone()),
                run: keeper.run.filter(|run| history.runs.list.last() == Some(run)).map(|run| run.started),
                has_queues: !cx.state.queues().is_empty(),
                history,
            })
        };
        const READ_ONLY: bool = true;
    }
    impl Task for ChangeShard => () {
        |task, cx, keeper: EvidenceKeeper| task.apply(cx, keeper);
    }
}
