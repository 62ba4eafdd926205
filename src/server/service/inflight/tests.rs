//! Admission rules of the pool.

#![expect(clippy::unwrap_used, reason = "tests")]

use futures_util::FutureExt as _;

use super::Priority::{Drain, Normal};
use super::*;

fn take(pool: &Arc<Pool>, bytes: u64, priority: Priority) -> Result<Charge, &'static str> {
    let charge = pool.charge(priority);
    charge.add(bytes).map(|()| charge).map_err(|error| error.code())
}

#[test]
fn a_charge_that_can_never_fit_is_too_large_and_one_that_must_wait_is_overloaded() {
    let pool = Pool::new(1600);
    assert_eq!(take(&pool, 1601, Normal).unwrap_err(), "body_too_large");
    let all = take(&pool, 1600, Normal).unwrap();
    assert_eq!(all.add(1).unwrap_err().code(), "body_too_large");
    assert_eq!(take(&pool, 1, Drain).unwrap_err(), "overloaded");
    all.shrink_to(10);
    assert_eq!(pool.used_bytes(), 10);
    drop(all);
    assert_eq!(pool.used_bytes(), 0);
}

#[test]
fn producers_large_requests_and_slow_uploads_leave_a_reserve() {
    let pool = Pool::new(1600);
    let _producer = take(&pool, 900, Normal).unwrap();
    assert_eq!([400, 401].map(|bytes| take(&pool, bytes, Drain).is_ok()), [true, false]);
    let _second = take(&pool, 300, Normal).unwrap();
    assert_eq!(take(&pool, 1, Normal).unwrap_err(), "overloaded");
    assert!(pool.charge(Drain).add_incomplete(101).is_err());
    let uploads = [(); 3].map(|()| pool.charge(Drain));
    assert_eq!(uploads.each_ref().map(|upload| upload.add_incomplete(100).is_ok()), [true, true, false]);
    let _ack = take(&pool, 100, Drain).unwrap();
    assert!(pool.wait_for(100, Normal).now_or_never().is_none());
    assert!(pool.wait_for(100, Drain).now_or_never().is_some());
}

#[test]
fn a_lower_ceiling_rejects_new_charges_and_keeps_the_old_ones() {
    let pool = Pool::new(1600);
    let held = take(&pool, 1000, Normal).unwrap();
    pool.set_available(800);
    assert_eq!(pool.used_bytes(), 1000);
    drop(held);
    let error = pool.charge(Normal).add(801).unwrap_err();
    assert!(error.code() == "overloaded" && error.to_string().contains("memory.limit"), "{error}");
    pool.set_available(u64::MAX);
    assert_eq!(take(&pool, 1600, Normal).unwrap().bytes(), 1600);
}

#[test]
fn a_waiting_pop_holds_back_producers_but_not_acks() {
    let pool = Pool::new(1600);
    let (first, _second) = (take(&pool, 600, Normal).unwrap(), take(&pool, 200, Normal).unwrap());
    let mut pop = Box::pin(pool.wait_for(1000, Drain));
    assert!(pop.as_mut().now_or_never().is_none());
    assert_eq!(take(&pool, 1, Normal).unwrap_err(), "overloaded");
    assert!(take(&pool, 1, Drain).is_ok());
    drop(first);
    assert_eq!(pop.now_or_never().unwrap().bytes(), 1000);
    assert!(take(&pool, 1000, Normal).is_ok());
}

#[test]
fn responses_that_wait_for_their_clients_shrink_and_do_not_hold_back_producers() {
    let pool = Pool::new(6400);
    let pop = |bytes| Some(pool.try_response(2 * bytes, Drain)?.for_sending(bytes));
    let unread: Vec<_> = (0..20).map(|_| pop(pool.message_bytes()).unwrap()).collect();
    let mut large = Box::pin(pool.wait_for(2000, Drain));
    assert!(large.as_mut().now_or_never().is_none());
    assert!(take(&pool, 1200, Normal).is_ok() && pop(pool.message_bytes()).is_some());
    drop(unread);
    assert!(large.now_or_never().is_some());
    assert_eq!(pool.message_bytes(), 1600);
}

#[test]
fn a_response_larger_than_the_pool_is_admitted_and_charged_in_full() {
    let pool = Pool::new(1600);
    let _ack = take(&pool, 50, Drain).unwrap();
    for priority in [Drain, Normal] {
        let _response = pool.wait_for(5000, priority).now_or_never().unwrap();
        assert_eq!(pool.used_bytes(), 5050);
        assert!(pool.wait_for(5000, priority).now_or_never().is_none());
    }
}

#[tokio::test]
async fn an_account_charges_both_buffers_of_a_growing_list_and_keeps_an_ignored_rejection() {
    let pool = Pool::new(1600);
    let work = pin!(async {
        let mut list = Vec::<u8>::new();
        account::reserve(&mut list, 600).unwrap();
        assert_eq!(account::reserve(&mut list, 601).unwrap_err().code(), "body_too_large");
        assert_eq!(list.capacity(), 600);
        assert!(account::temporarily(|| ()).is_err());
    });
    let ((), mut account) = account::Account::new(pool.charge(Normal), false, None).run(work).await;
    assert_eq!((pool.used_bytes(), account.take_rejection().is_some()), (600, true));
    drop(account);
    assert_eq!(pool.used_bytes(), 0);
}
