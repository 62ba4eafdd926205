//! Lets the simulator keep list queries on its own thread. This is not a stable API.

use std::cell::Cell;

thread_local! {
    pub(super) static HAS_INLINE_LISTS: Cell<bool> = const { Cell::new(false) };
}

/// While `run` polls requests on this thread, list queries run like any other handler, so that a seed repeats its history.
pub fn with_inline_lists<T>(run: impl FnOnce() -> T) -> T {
    let outer = HAS_INLINE_LISTS.replace(true);
    let result = run();
    HAS_INLINE_LISTS.set(outer);
    result
}
