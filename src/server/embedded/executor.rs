//! Runs the service's futures on the calling thread.
//!
//! Tokio panics if `Runtime::block_on` is called, or a runtime is dropped, inside another runtime. This type does neither.

use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll, Wake, Waker};

use tokio::runtime::{Builder, Handle, Runtime};

/// A private runtime for timers, file reads and the storage thread's replies.
pub(super) struct Executor {
    pub(super) handle: Handle,
    runtime: Option<Runtime>,
}

impl Executor {
    pub(super) fn new() -> std::io::Result<Executor> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("comb-embedded")
            .enable_time()
            .build()?;
        Ok(Executor { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub(super) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let _context = self.handle.enter();
        let (sender, woken) = sync_channel(1);
        let waker = Waker::from(Arc::new(Signal(sender)));
        // If the caller is a Tokio task, its scheduler cannot refill the task's budget while this call blocks.
        let mut future = pin!(tokio::task::unconstrained(future));
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            woken.recv().expect("the waker holds the sender");
        }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

struct Signal(SyncSender<()>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        // A full channel already holds a wake-up.
        let _ = self.0.try_send(());
    }
}
