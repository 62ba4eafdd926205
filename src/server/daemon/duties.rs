//! The background work that accompanies a serving broker: for the life of a single node, or for one term in a cluster.

use comb_broker::config::Config;
use comb_broker::runtime::handle::relay;
use comb_broker::runtime::{Handle, origin};
use comb_broker::tasks;
use futures_util::FutureExt as _;
use tokio::task::JoinSet;

use super::{memory, peers};

/// Dropping this ends the tasks. The relay ends with the broker.
pub(super) struct Duties {
    _tasks: JoinSet<()>,
}

impl Duties {
    pub(super) fn start(settings: &Config, handle: &Handle) -> Duties {
        tasks::spawn(relay::run(handle.clone(), settings.spin_us()));
        let mut tasks = JoinSet::new();
        tasks.spawn(memory::release_periodically(Some(handle.clone())).boxed());
        tasks.spawn(peers::start(settings, handle));
        if settings.archive().is_some() {
            let handle = handle.clone();
            tasks.spawn(async move { origin::follow_archive(&handle, true).await }.boxed());
        }
        Duties { _tasks: tasks }
    }
}
