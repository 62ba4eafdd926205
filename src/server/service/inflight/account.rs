//! The memory of the request that the current task serves.
//!
//! The router runs every handler inside an [`Account`]. Shared code calls [`charge`] before it allocates in proportion to
//! the request, so a handler needs no parameter for it. Outside a request, as in the embedded API, nothing is charged.
//!
//! Invariant: [`charge`] is called only before the request takes effect, because its rejection says that nothing was done.
//! The response to a change is therefore charged in advance, or with [`grow`].

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

use super::Charge;
use crate::service::Error;
use crate::service::ignored::{Judge, Remarks};

/// Maximum bytes that an account takes from the pool ahead of need, so that most charges touch no shared counter.
const CREDIT_MAX: u64 = 256 << 10;

tokio::task_local! {
    static CURRENT: Account;
}

/// What one request has been charged. Only one task uses it at a time.
pub(crate) struct Account {
    held: Charge,
    /// At most the bytes of `held`.
    spent: AtomicU64,
    /// The capacity that `grow` charged last.
    grown: AtomicUsize,
    /// The size of the largest JSON text that has been parsed.
    parsed: AtomicUsize,
    rejection: OnceLock<Error>,
    /// Shared with a detached account.
    remarks: OnceLock<Arc<Remarks>>,
    judge: Option<&'static dyn Judge>,
    /// The request changes nothing, so it can still be rejected while its response is made.
    is_read_only: bool,
}

impl Account {
    pub(crate) fn new(held: Charge, is_read_only: bool, judge: Option<&'static dyn Judge>) -> Account {
        Account {
            spent: AtomicU64::new(held.bytes()),
            held,
            grown: AtomicUsize::new(0),
            parsed: AtomicUsize::new(0),
            rejection: OnceLock::new(),
            remarks: OnceLock::new(),
            judge,
            is_read_only,
        }
    }

    /// Runs `work` with this account as the current one, and returns the account afterwards.
    pub(crate) async fn run<T>(self, work: impl Future<Output = T> + Unpin) -> (T, Account) {
        let mut scoped = pin!(CURRENT.scope(self, work));
        let output = scoped.as_mut().await;
        (output, scoped.take_value().expect("the scope keeps its value until it is taken"))
    }

    /// Takes the rejection of a charge, which replaces whatever error the handler made of it.
    pub(crate) fn take_rejection(&mut self) -> Option<Error> {
        self.rejection.take()
    }

    /// The request's warnings, if there may be any.
    #[inline]
    pub(crate) fn remarks(&self) -> Option<&Remarks> {
        self.remarks.get().map(|remarks| &**remarks)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.held.bytes()
    }

    pub(crate) fn into_charge(self) -> Charge {
        self.held
    }

    #[inline]
    fn spend(&self, bytes: u64, add: impl Fn(&Charge, u64) -> Result<(), Error>) -> Result<(), Error> {
        let spent = self.spent.load(Relaxed).saturating_add(bytes);
        if spent > self.held.bytes() {
            self.cover(spent, &add)?;
        }
        self.spent.store(spent, Relaxed);
        Ok(())
    }

    fn cover(&self, spent: u64, add: &dyn Fn(&Charge, u64) -> Result<(), Error>) -> Result<(), Error> {
        let (missing, credit) = (spent - self.held.bytes(), (spent / 4).min(CREDIT_MAX));
        if credit > missing && add(&self.held, credit).is_ok() {
            return Ok(());
        }
        add(&self.held, missing).inspect_err(|error| drop(self.rejection.set(error.clone())))
    }

    /// Lowers the bytes spent to at most `spent`.
    pub(crate) fn keep(&self, spent: u64) {
        let spent = spent.min(self.spent.load(Relaxed));
        self.spent.store(spent, Relaxed);
        if self.held.bytes() - spent > spent.min(CREDIT_MAX) {
            self.held.shrink_to(spent);
        }
    }
}

/// Charges memory that the current request is about to allocate. It stays charged until the request ends.
///
/// # Errors
/// See [`Charge::add`].
#[inline]
pub(crate) fn charge(bytes: usize) -> Result<(), Error> {
    CURRENT.try_with(|account| account.spend(bytes as u64, Charge::add)).unwrap_or(Ok(()))
}

/// Like [`charge`], for a part of a body whose end has not arrived.
pub(crate) fn charge_upload(bytes: usize) -> Result<(), Error> {
    CURRENT.try_with(|account| account.spend(bytes as u64, Charge::add_incomplete)).unwrap_or(Ok(()))
}

/// Charges the response to a read. Does nothing for a request that may have changed something.
pub(crate) fn charge_read(bytes: usize) -> Result<(), Error> {
    if CURRENT.try_with(|account| account.is_read_only).unwrap_or(false) { charge(bytes) } else { Ok(()) }
}

/// Notes the size of a JSON text before it is parsed.
pub(crate) fn note_parsed(bytes: usize) {
    let _ = CURRENT.try_with(|account| account.parsed.fetch_max(bytes, Relaxed));
}

/// The largest size that [`note_parsed`] got in this request.
pub(crate) fn parsed_bytes() -> Option<usize> {
    CURRENT.try_with(|account| account.parsed.load(Relaxed)).ok().filter(|bytes| *bytes > 0)
}

/// Calls `work` with the remarks and the judge of the current request, if there is one.
pub(in crate::service) fn with_remarks<T>(work: impl FnOnce(&Remarks, Option<&dyn Judge>) -> T) -> Option<T> {
    CURRENT.try_with(|account| work(account.remarks.get_or_init(Arc::default), account.judge)).ok()
}

/// What the current request holds of the pool.
pub(super) fn held_bytes() -> u64 {
    CURRENT.try_with(Account::bytes).unwrap_or(0)
}

/// Returns the charge for memory that has been freed.
pub(crate) fn refund(bytes: usize) {
    let _ =
        CURRENT.try_with(|account| account.keep(account.spent.load(Relaxed).saturating_sub(bytes as u64)));
}

/// Returns everything except `bytes`. Call it before a long wait, when the body and what was parsed have been dropped.
pub(crate) fn keep_only(bytes: usize) {
    let _ = CURRENT.try_with(|account| account.keep(bytes as u64));
}

/// Runs `work`, whose result must not hold what it was charged for, and returns those charges.
///
/// # Errors
/// The rejection of a charge, even if `work` ignored it.
pub(crate) fn temporarily<T>(work: impl FnOnce() -> T) -> Result<T, Error> {
    let before = CURRENT.try_with(|account| account.spent.load(Relaxed));
    let output = work();
    let rejection = CURRENT.try_with(|account| {
        account.keep(before.unwrap_or_default());
        account.rejection.get().cloned()
    });
    rejection.ok().flatten().map_or(Ok(output), Err)
}

/// Moves the charges of the current request to a new account, for work on another thread.
pub(crate) fn detach() -> Option<Account> {
    let detach = |account: &Account| {
        account.spent.store(0, Relaxed);
        let remarks = Arc::clone(account.remarks.get_or_init(Arc::default)).into();
        Account { remarks, ..Account::new(account.held.take(), account.is_read_only, account.judge) }
    };
    CURRENT.try_with(detach).ok()
}

/// Like `Vec::reserve`, and charges the new buffer first.
#[inline]
pub(crate) fn reserve<T>(list: &mut Vec<T>, additional: usize) -> Result<(), Error> {
    if list.capacity() - list.len() >= additional {
        return Ok(());
    }
    reallocate(list, (list.len() + additional).max(2 * list.capacity()), charge)
}

/// Like [`reserve`], for a response that outgrows its estimate. The charge cannot be rejected.
#[inline]
pub(crate) fn grow(response: &mut Vec<u8>, additional: usize) {
    if response.capacity() - response.len() < additional {
        regrow(response, additional);
    }
}

#[cold]
fn regrow(response: &mut Vec<u8>, additional: usize) {
    let old = response.capacity();
    let new = (response.len() + additional).max(old + old / 2);
    let add = |held: &Charge, bytes| {
        held.resize(held.bytes() + bytes);
        Ok(())
    };
    let charged = CURRENT.try_with(|account| {
        let _ = account.spend(new as u64, add);
        account.grown.swap(new, Relaxed)
    });
    response.reserve_exact(new - response.len());
    // A buffer that did not come from here was part of an estimate, which stays charged.
    if charged.is_ok_and(|last| last == old) {
        refund(old);
    }
}

/// Both buffers exist while the elements are copied.
pub(crate) fn reallocate<T>(
    list: &mut Vec<T>,
    capacity: usize,
    charge: fn(usize) -> Result<(), Error>,
) -> Result<(), Error> {
    let old = list.capacity();
    charge(capacity.saturating_mul(size_of::<T>()))?;
    list.reserve_exact(capacity - list.len());
    if old > 0 {
        refund(old * size_of::<T>());
    }
    Ok(())
}
