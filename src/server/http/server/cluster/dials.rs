//! Limits the number of concurrent TLS handshakes with the leader to what both nodes can complete in time.
//!
//! Concurrent handshakes share the CPU and finish together. With too many, all of them time out, and so do their
//! retries. However, a leader with a long round-trip time needs many at once. The limit therefore adapts: each quick
//! handshake raises it by one, and each slow one lowers it by one.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use comb_broker::tasks;
use comb_storage::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

const LIMIT_MIN: usize = 2;
const LIMIT_MAX: usize = 64;
/// A handshake that takes this long counts as slow. The value is below every connection timeout.
const SLOW: Duration = Duration::from_millis(500);

pub(super) struct HandshakeLimiter {
    permits: Arc<Semaphore>,
    /// The number of permits, including those in use.
    limit: Mutex<usize>,
}

/// Allows one handshake to run.
pub(super) struct HandshakePermit {
    dials: Arc<HandshakeLimiter>,
    permit: OwnedSemaphorePermit,
}

impl HandshakeLimiter {
    pub(super) fn new() -> Arc<HandshakeLimiter> {
        Arc::new(HandshakeLimiter {
            permits: Arc::new(Semaphore::new(LIMIT_MIN)),
            limit: Mutex::new(LIMIT_MIN),
        })
    }

    pub(super) async fn turn(self: &Arc<Self>) -> io::Result<HandshakePermit> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(io::Error::other)?;
        Ok(HandshakePermit { dials: Arc::clone(self), permit })
    }
}

impl HandshakePermit {
    /// Runs the handshake in its own task, so that it completes even if the caller is cancelled. Permits go to the
    /// oldest requests, which are the most likely to time out meanwhile.
    pub(super) async fn run<T: Send + 'static>(
        self,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let began = Instant::now();
        let task = tasks::spawn(async move {
            let result = handshake.await;
            self.finish(began.elapsed(), result.is_ok());
            result
        });
        task.await.map_err(io::Error::other)?
    }

    fn finish(self, elapsed: Duration, has_succeeded: bool) {
        let HandshakePermit { dials, permit } = self;
        let mut limit = dials.limit.lock();
        if elapsed >= SLOW && *limit > LIMIT_MIN {
            *limit -= 1;
            permit.forget();
        } else if elapsed < SLOW && has_succeeded && *limit < LIMIT_MAX {
            *limit += 1;
            dials.permits.add_permits(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    /// Runs as many handshakes as are allowed, on one CPU and with a timeout of 3 s. Returns how many succeed.
    fn burst(dials: &Arc<HandshakeLimiter>, cost_ms: u64) -> usize {
        let turns: Vec<HandshakePermit> = std::iter::from_fn(|| dials.turn().now_or_never()?.ok()).collect();
        let count = turns.len();
        let elapsed = Duration::from_millis(cost_ms * count as u64);
        let is_in_time = elapsed < Duration::from_secs(3);
        for turn in turns {
            turn.finish(elapsed, is_in_time);
        }
        if is_in_time { count } else { 0 }
    }

    #[test]
    fn handshakes_succeed_again_after_the_machine_has_become_slow() {
        let dials = HandshakeLimiter::new();
        assert_eq!([1; 7].map(|cost_ms| burst(&dials, cost_ms)), [2, 4, 8, 16, 32, 64, 64]);
        assert_eq!([100; 5].map(|cost_ms| burst(&dials, cost_ms)), [0, 2, 4, 8, 2]);
        assert_eq!([1000; 3].map(|cost_ms| burst(&dials, cost_ms)), [0, 2, 2]);
    }

    #[tokio::test]
    async fn a_handshake_outlives_its_request_and_keeps_its_turn() {
        let dials = HandshakeLimiter::new();
        let (finish, finished) = oneshot::channel();
        let turn = dials.turn().await.expect("a free turn");
        let request = turn.run(async move { Ok(finish.send(())) });
        assert!(request.now_or_never().is_none());
        assert_eq!(dials.permits.available_permits(), LIMIT_MIN - 1);
        finished.await.expect("the handshake was completed");
    }
}
