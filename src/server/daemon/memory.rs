//! Returns freed memory to the operating system at intervals (`docs/adr/0015`).

use std::time::Duration;

use comb_broker::runtime::Handle;
use comb_broker::tasks;
use comb_storage::io::background::sleep;
use comb_storage::io::{release_thread_memory, trim_heap};

const INTERVAL: Duration = Duration::from_secs(10);

/// Each thread must release its own memory, but a task cannot choose its worker. Tasks that block for this long make
/// the idle workers take the others. A worker that is missed has its turn in a later interval.
const HOLD: Duration = Duration::from_micros(300);

/// `handle` is `None` on a cluster node that does not lead.
pub(super) async fn release_periodically(handle: Option<Handle>) {
    let workers = tokio::runtime::Handle::current().metrics().num_workers();
    loop {
        tokio::time::sleep(INTERVAL).await;
        comb_broker::queue::push::spare::clear();
        // This comes first, so that little is left for the threads that serve requests. It fails only while the runtime
        // shuts down.
        let _ = tasks::spawn_blocking(trim_heap).await;
        handle.iter().for_each(Handle::release_memory);
        release_thread_memory();
        for _ in 0..2 * (workers - 1) {
            tasks::spawn(async {
                release_thread_memory();
                sleep(HOLD);
            });
        }
    }
}
