//! Waits that make a test independent of the machine's speed.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::api::Api;
use crate::cluster::metric;

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The longest time limit that `in_time` tries. A long poll can still outlast it.
const LIMIT_SECONDS_MAX: u64 = 16;

/// The pause before the next check. It grows with the wait, so that checks leave the CPU to the daemon.
fn pause(began: Instant, caller: &Location<'_>) -> Duration {
    assert!(began.elapsed() < TIMEOUT, "the condition at {caller} was not met within {TIMEOUT:?}");
    (began.elapsed() / 10).clamp(Duration::from_millis(10), Duration::from_millis(200))
}

/// Repeats a check until it returns something.
#[track_caller]
pub fn eventually<T>(mut check: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    let (began, caller) = (Instant::now(), Location::caller());
    async move {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            tokio::time::sleep(pause(began, caller)).await;
        }
    }
}

/// Waits until a condition holds.
#[track_caller]
pub fn until(mut condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    eventually(async move || condition().await.then_some(()))
}

/// Blocks the thread until a condition holds.
#[track_caller]
pub fn block_until(mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        std::thread::sleep(pause(began, Location::caller()));
    }
}

/// Waits until exactly `count` long polls are parked. The daemon must not be shared with other tests.
#[track_caller]
pub fn for_polls(api: &Api, count: usize) -> impl Future<Output = ()> {
    until(async move || metric(api, "queen_long_polls").await == count as f64)
}

/// Runs steps that must finish within a time limit, such as a lease, which the test later lets expire.
///
/// The steps receive the limit in seconds, initially 1, and must create their own queue. If they fail after the limit
/// has passed, the machine may have been too slow, so they run again with four times the limit. A failure within the
/// limit, or with the longest limit, fails the test.
pub async fn in_time<T>(steps: impl AsyncFn(u64) -> T) -> T {
    let mut seconds = 1;
    loop {
        let (began, mut run) = (Instant::now(), pin!(steps(seconds)));
        let outcome = poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| run.as_mut().poll(cx))) {
            Ok(poll) => poll.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        });
        match outcome.await {
            Ok(result) => return result,
            Err(_) if began.elapsed().as_secs() >= seconds && seconds < LIMIT_SECONDS_MAX => {
                eprintln!("the steps exceeded their limit of {seconds} s; repeating them with a longer one");
                seconds *= 4;
            }
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Like [`in_time`], and returns when a lease or window that the steps started with that limit has expired.
pub async fn in_time_then_expire<T>(steps: impl AsyncFn(u64) -> T) -> T {
    let (result, seconds) = in_time(async |seconds| (steps(seconds).await, seconds)).await;
    tokio::time::sleep(Duration::from_secs(seconds) + Duration::from_millis(250)).await;
    result
}
