//! Repairs corrupt segments with frames from other members or the archive (`docs/adr/0061`).
//!
//! While the data directory is open, the [`Mender`] does this in the background. If corruption stops recovery, the
//! replica runs a [`Repair`] itself.

mod mender;
mod session;

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_broker::query::LiveSegment;
use comb_broker::state::State;
use comb_storage::engine::{Engine, Suspect};
use comb_storage::io::Ring;

use self::mender::Job;
pub(super) use self::mender::{Mender, MenderInput};
pub(super) use self::session::{Progress, Repair};
use super::messages::{Context, Donors, OpenData};

/// On the storage thread: passes each suspect to the part that repairs it. The active segment waits until the leader
/// has ended it.
pub(super) fn begin<F>(
    cx: &Context<F>,
    state: &State,
    engine: &mut Engine<impl Ring>,
    data: &Arc<OpenData>,
    donors: Donors,
) {
    let (suspects, mut segments) = (&data.status.suspects, BTreeMap::new());
    for suspect in suspects.list() {
        match suspect {
            Suspect::State if engine.renew_state_files() => {
                tracing::warn!("new checkpoints have made a corrupt file obsolete; check the disk");
                cx.counters.repaired_files.add_shared(1);
                suspects.clear(suspect);
            }
            Suspect::State | Suspect::Table => {}
            Suspect::Segment(number) => {
                match LiveSegment::first_from(state, number).filter(|it| it.number == number) {
                    Some(segment) => segments.extend(segment.is_indexed.then_some((number, segment.runs))),
                    None => {
                        // Recovery reads a dropped segment until two checkpoints have removed it.
                        if engine.space().dropped_segments > 0 {
                            suspects.note(Suspect::State);
                        }
                        suspects.clear(suspect);
                    }
                }
            }
        }
    }
    (cx.outlets.mender)(MenderInput::Job(Job { data: Arc::clone(data), donors, log: state.log(), segments }));
}
