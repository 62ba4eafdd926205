//! Starts background tasks behind a trait object, so that they share one instance of tokio's task code (`docs/adr/0104`).

use futures_util::FutureExt as _;
use tokio::task::JoinHandle;

/// Like `tokio::spawn`, at the cost of one more allocation.
pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Like `tokio::task::spawn_blocking`, at the cost of one more allocation.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
}
