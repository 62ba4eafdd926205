//! The list of features that have in-memory state or timed work.

use std::any::Any;

use comb_storage::types::LogTime;

use super::clock_watch::ClockWatch;
use super::step_timer::StepTimer;
use super::traces::TraceExpiry;
use crate::delivery::Dispatcher;
use crate::delivery::subscriptions::expiry::SubscriptionExpiry;
use crate::evidence::EvidenceKeeper;
use crate::kv::expiry::KeyExpiry;
use crate::policies::upkeep::PolicyUpkeep;
use crate::protocol::step::NoRoom;
use crate::query::evidence_bytes::EvidenceShares;
use crate::query::reads::fetch::Waiting;
use crate::reclaim::retention::Retention;
use crate::reclaim::rounds::Rounds;
use crate::staging::feature::{Feature, Registered, Uses};
use crate::staging::{Staging, View};
use crate::streams::races::Races;
use crate::streams::sweep::StreamSweep;
use crate::timers::Timers;

macro_rules! features {
    ($($name:ident: $feature:ty,)*) => {
        /// One instance of every feature. Tasks borrow only the features that they name in `Task::Uses`.
        pub(crate) struct Features {
            $(pub(crate) $name: $feature,)*
        }

        #[expect(non_camel_case_types, reason = "numbers the fields of `Features`")]
        enum FeatureSlot {
            $($name,)*
            Count,
        }

        $(impl Registered for $feature {
            const SLOT: usize = FeatureSlot::$name as usize;
        })*

        impl Features {
            pub(super) fn open(cx: View<'_>) -> Features {
                Features { $($name: Feature::open(cx),)* }
            }

            #[inline(always)]
            pub(super) fn slots(&mut self) -> [Option<&mut dyn Any>; FeatureSlot::Count as usize] {
                [$(Some(&mut self.$name),)*]
            }

            pub(super) fn due(&self, cx: View<'_>) -> Option<LogTime> {
                let mut first = None;
                $(if let Some(due) = Feature::due(&self.$name, cx) {
                    first = Some(first.map_or(due, |first| due.min(first)));
                })*
                first
            }

            pub(super) fn maintain(&mut self, cx: &mut Staging<'_>, timer: &mut StepTimer) -> Result<(), NoRoom> {
                $(
                    let (feature, uses) = Uses::take(&mut self.slots());
                    let result = <$feature as Feature>::maintain(feature, cx, uses);
                    timer.end_part(|| stringify!($name));
                    result?;
                )*
                Ok(())
            }

            pub(super) fn give_back(&mut self) -> bool {
                $(Feature::give_back(&mut self.$name))||*
            }
        }
    };
}

// Timed work runs in this order.
features! {
    clock_watch: ClockWatch,
    dispatcher: Dispatcher,
    fetches: Waiting,
    policies: PolicyUpkeep,
    timers: Timers,
    retention: Retention,
    rounds: Rounds,
    traces: TraceExpiry,
    keeper: EvidenceKeeper,
    streams: StreamSweep,
    stream_races: Races,
    key_expiry: KeyExpiry,
    subscriptions: SubscriptionExpiry,
    evidence_shares: EvidenceShares,
}
