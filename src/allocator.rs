//! The allocator of `combd`. No library names it, so a program that embeds Comb does not link it.

use std::ffi::c_long;
use std::sync::OnceLock;

use comb_storage::io::{Allocator, set_allocator};
use mimalloc::sys::{mi_option_allow_thp, mi_option_arena_purge_immediate_size, mi_option_purge_delay};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// After its purge delay, mimalloc returns all free memory of the process on whichever thread allocates next. That can
/// stall requests for tens of milliseconds. With a longer delay, the daemon's periodic release always comes first.
const PURGE_DELAY_MS: c_long = 30_000;

/// The pages of small blocks are smaller than this.
const RELEASED_KIB: c_long = 128;

pub(crate) fn configure() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mi_option_purge_delay, PURGE_DELAY_MS);
    }
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        disable_huge_pages();
    }
    set_allocator(Allocator { release: || mimalloc::collect(true), release_when_freed });
}

/// One live block keeps a whole huge page resident. mimalloc's feature `no_thp` would do the same as this function, but
/// Cargo would also apply it to the mimalloc of a program that embeds Comb.
fn disable_huge_pages() {
    mimalloc::option_set(mi_option_allow_thp, 0);
    // If a sandbox rejects the call, the daemon only uses more memory.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

fn release_when_freed(is_wanted: bool) {
    static USUAL_KIB: OnceLock<c_long> = OnceLock::new();
    let usual = *USUAL_KIB.get_or_init(|| mimalloc::option_get(mi_option_arena_purge_immediate_size));
    mimalloc::option_set(mi_option_arena_purge_immediate_size, if is_wanted { RELEASED_KIB } else { usual });
}
