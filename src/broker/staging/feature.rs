//! Features: in-memory state and timed work on the storage thread, and how a task borrows that state.

use std::any::Any;

use comb_storage::types::LogTime;

use super::{Staging, View};
use crate::protocol::step::NoRoom;

/// The in-memory state of a feature. Register it in `runtime::features`.
pub(crate) trait Feature: Send + Sized + 'static {
    /// The other features that `maintain` needs; see [`Uses`].
    type Uses<'a>: Uses<'a>;

    /// Builds the feature from the recovered state.
    fn open(cx: View<'_>) -> Self;

    /// When an idle storage thread must wake up to call `maintain`.
    fn due(&self, _cx: View<'_>) -> Option<LogTime> {
        None
    }

    /// Does a bounded amount of timed work. It is called in every step, also before it is due. After `NoRoom`, all
    /// timed work waits for the next commit.
    fn maintain(&mut self, _cx: &mut Staging<'_>, _uses: Self::Uses<'_>) -> Result<(), NoRoom> {
        Ok(())
    }

    /// Shrinks at most one oversized table. Returns whether it did.
    fn give_back(&mut self) -> bool {
        false
    }
}

/// Implemented by `runtime::features`, so that using an unregistered feature does not compile.
#[diagnostic::on_unimplemented(note = "add `{Self}` to the list in src/broker/runtime/features.rs")]
pub(crate) trait Registered: Any {
    /// Its index in [`Slots`].
    const SLOT: usize;
}

/// The features that have not been borrowed in this step.
pub(crate) type Slots<'a> = [Option<&'a mut dyn Any>];

/// Borrowed features: `()`, `&mut A`, or a tuple of up to four different ones. Tuples can be nested.
pub trait Uses<'a> {
    fn take(slots: &mut Slots<'a>) -> Self;
}

impl<'a> Uses<'a> for () {
    fn take(_: &mut Slots<'a>) {}
}

impl<'a, F: Registered> Uses<'a> for &'a mut F {
    #[inline(always)]
    fn take(slots: &mut Slots<'a>) -> Self {
        let feature = slots.get_mut(F::SLOT).and_then(Option::take);
        feature.and_then(<dyn Any>::downcast_mut).expect("`Uses` names each feature at most once")
    }
}

impl<'a, A: Uses<'a>, B: Uses<'a>> Uses<'a> for (A, B) {
    #[inline(always)]
    fn take(slots: &mut Slots<'a>) -> Self {
        (A::take(slots), B::take(slots))
    }
}

impl<'a, A: Uses<'a>, B: Uses<'a>, C: Uses<'a>> Uses<'a> for (A, B, C) {
    #[inline(always)]
    fn take(slots: &mut Slots<'a>) -> Self {
        (A::take(slots), B::take(slots), C::take(slots))
    }
}

impl<'a, A: Uses<'a>, B: Uses<'a>, C: Uses<'a>, D: Uses<'a>> Uses<'a> for (A, B, C, D) {
    #[inline(always)]
    fn take(slots: &mut Slots<'a>) -> Self {
        (A::take(slots), B::take(slots), C::take(slots), D::take(slots))
    }
}
