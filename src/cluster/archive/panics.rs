//! Turns a panic of the store's client into an error. The client unwraps values that a server sends.
//!
//! The daemon's panic hook aborts the process. It is skipped only inside [`contain`], where no state is shared with requests.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use super::{ArchiveError, Result};

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn contain<T>(call: impl FnOnce() -> T) -> Result<T> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |panic| match cfg!(panic = "unwind") && IS_CONTAINED.get() {
            true => tracing::debug!(%panic, "the archive's client failed"),
            false => previous(panic),
        }));
    });
    IS_CONTAINED.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    IS_CONTAINED.set(false);
    result.map_err(|_| ArchiveError::unexpected_response())
}
