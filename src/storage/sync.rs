//! A mutex that ignores poisoning.
//!
//! The daemon aborts on a panic. A program that embeds the library may continue, and must still be able to close it.
//! Code that holds a lock must therefore keep the data valid wherever it can panic.

use std::sync::{MutexGuard, PoisonError, TryLockResult};

#[derive(Debug, Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Mutex<T> {
        Mutex(std::sync::Mutex::new(value))
    }

    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unlike `lock`, this fails if the mutex is poisoned.
    pub fn try_lock(&self) -> TryLockResult<MutexGuard<'_, T>> {
        self.0.try_lock()
    }
}
