//! Renamed groups, and the ids of contracts that began in an older format.

use comb_storage::format::attribute::{IdOrigin, LostInterval};
use comb_storage::format::contract::Contract;
use comb_storage::types::WallTime;

use crate::delivery::contracts::PutContract;
use crate::delivery::rename::{RenameGroup, Renamed};
use crate::tests::bench::{Bench, GROUP, discovery, named, pop, span, waiting};
use crate::tests::harness::put_contract;

fn rename() -> RenameGroup {
    RenameGroup::new(GROUP.to_owned(), "new".to_owned(), None)
}

fn put(group: &str, horizon_seconds: u32) -> PutContract {
    put_contract("q", group, Contract { horizon_seconds, ..Contract::default() })
}

fn origin(bench: &Bench, group: &str) -> IdOrigin {
    let state = &bench.core.state;
    state.id_origin(state.current_version(bench.registered("q", group).unwrap()).unwrap())
}

#[test]
fn a_renamed_group_continues_at_its_cursor_and_keeps_its_subscriptions() {
    let mut bench = Bench::new();
    bench.push("shop.orders", "p", 1);
    let first = bench.pop(discovery(Some("shop"), None));
    bench.complete(GROUP, &first);
    bench.push("shop.orders", "p", 1);
    bench.push("shop.refunds", "r", 1);
    assert_eq!(bench.run_task(rename()), Ok(Renamed { queues: 1, contracts: 0, subscriptions: 1 }));
    assert_eq!(bench.spans(named("new", pop("shop.orders"))), span("p", 1, 1));
    let poll = bench.park(waiting(named("new", pop("shop.orders"))));
    bench.push("shop.orders", "other", 1);
    assert_eq!(bench.served(), [(poll, span("other", 0, 0))]);
    let bench = bench.recover();
    let state = &bench.core.state;
    let since = |group| state.subscribed_since(group, state.queue_named("shop.refunds").unwrap());
    assert!(since("new").is_some() && since(GROUP).is_none());
    assert_eq!(bench.registered("shop.orders", GROUP), None);
}

#[test]
fn a_contract_of_an_older_format_keeps_its_ids() {
    let mut bench = Bench::new();
    let queue = bench.run_task(put(GROUP, 10)).unwrap().0.ids.0;
    // Such a contract has no stored origin.
    let (key, _) = bench.core.state.attributes().range::<IdOrigin>(..).next().unwrap();
    bench.core.with(|cx, _| cx.remove_attribute::<IdOrigin>(key));
    let numbered = IdOrigin { queue: Some(queue), group: GROUP.into() };
    bench.run_task(put(GROUP, 20)).unwrap();
    assert_eq!(origin(&bench, GROUP), numbered);

    bench.core.with(|cx, _| cx.set_attribute(LostInterval::key(queue, GROUP), LostInterval(WallTime(1))));
    bench.run_task(rename()).unwrap();
    assert_eq!(origin(&bench, "new"), numbered);
    assert!(bench.core.state.attributes().get::<LostInterval>(LostInterval::key(queue, "new")).is_some());
    bench.delete("q");
    let mut bench = bench.recover();
    for group in ["new", "other"] {
        bench.run_task(put(group, 10)).unwrap();
    }
    assert_eq!(origin(&bench, "new"), numbered);
    assert_eq!(origin(&bench, "other"), IdOrigin { queue: None, group: "other".into() });
}
