//! Starts background tasks behind a trait object, so that they share one instance of tokio's task code (`docs/adr/0104`).

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use tokio::task::{JoinError, JoinHandle};

/// Like `tokio::spawn`, at the cost of one more allocation.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Like `tokio::task::spawn_blocking`, at the cost of two more allocations. The work starts at once, and continues if the
/// future is dropped.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingResult<T> {
    let work: Box<dyn FnOnce() -> AnyResult + Send> = Box::new(|| Box::new(work()));
    BlockingResult(tokio::task::spawn_blocking(work), PhantomData)
}

type AnyResult = Box<dyn Any + Send>;

pub struct BlockingResult<T>(JoinHandle<AnyResult>, PhantomData<fn() -> T>);

impl<T: 'static> Future for BlockingResult<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map_ok(|result| *result.downcast().expect("the work returns this type"))
    }
}
