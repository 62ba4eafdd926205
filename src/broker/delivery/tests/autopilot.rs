//! What is chosen for a pop that leaves its size to the broker.

use crate::delivery::tasks::ReturnLease;
use crate::protocol::pop::{Autopilot, Open, Pop, PopReply};
use crate::tests::bench::{Bench, GROUP, discovery, named, pinned, pop, waiting};

const OPEN: Open = Open { batch: true, partitions: true, autopilot: true };

/// A pop as a client sends it that sets neither of the two, with the defaults that HTTP puts there.
fn auto(pop: Pop) -> Pop {
    Pop { batch: 200, partitions: 1, open: OPEN, ..pop }
}

fn chosen(reply: &PopReply) -> Option<(u32, u32)> {
    reply.autopilot.map(|autopilot| (autopilot.partitions, autopilot.batch))
}

fn partitions(bench: &mut Bench, count: usize, messages: usize) {
    for partition in 0..count {
        bench.push("q", &partition.to_string(), messages);
    }
}

#[test]
fn a_cold_group_gets_a_hundred_messages_and_all_ready_partitions() {
    let mut bench = Bench::new();
    partitions(&mut bench, 5, 3);
    let reply = bench.pop(auto(pop("q")));
    assert_eq!(reply.autopilot, Some(Autopilot { partitions: 5, batch: 100, wait_ms: 100 }));
    assert_eq!(reply.claims.len(), 5);
}

#[test]
fn what_a_client_says_is_never_changed() {
    let mut bench = Bench::new();
    partitions(&mut bench, 5, 3);
    let one = Pop { open: Open { partitions: false, ..OPEN }, ..auto(pop("q")) };
    assert_eq!(chosen(&bench.pop(one)), Some((1, 100)));
    let small = Pop { batch: 4, open: Open { batch: false, ..OPEN }, ..auto(pop("q")) };
    let reply = bench.pop(small);
    assert_eq!((chosen(&reply), reply.claims.len()), (Some((2, 4)), 2), "4 partitions for two consumers");
    let both = Pop { open: Open { autopilot: true, ..Open::default() }, ..pop("q") };
    assert_eq!(chosen(&bench.pop(both)), None, "nothing is left to choose");
    let off = Pop { open: Open { autopilot: false, ..OPEN }, ..auto(pop("q")) };
    let reply = bench.pop(off);
    assert_eq!((chosen(&reply), reply.claims.len()), (None, 1), "the defaults hold");
}

#[test]
fn a_pinned_pop_has_one_partition_and_an_open_batch() {
    let mut bench = Bench::new();
    partitions(&mut bench, 2, 3);
    assert_eq!(chosen(&bench.pop(auto(pinned("q", "0")))), Some((1, 100)));
    let sent = Pop { open: Open { batch: false, ..OPEN }, ..auto(pinned("q", "1")) };
    assert_eq!(chosen(&bench.pop(sent)), None);
}

#[test]
fn ready_partitions_are_shared_with_those_who_wait_or_are_busy() {
    let mut bench = Bench::new();
    let waiters: Vec<_> = (0..3).map(|_| bench.park(waiting(auto(pop("q"))))).collect();
    partitions(&mut bench, 3, 1);
    assert_eq!(bench.served().len(), waiters.len(), "one each");
    partitions(&mut bench, 12, 1);
    let widths: Vec<usize> = (0..4).map(|_| bench.pop(auto(pop("q"))).claims.len()).collect();
    assert_eq!(widths, [3, 2, 1, 1], "9 were ready, and three consumers are busy");
    assert_eq!(bench.pop(auto(named("other", pop("q")))).claims.len(), 12, "other groups do not count");
}

#[test]
fn nobody_gets_more_than_sixty_four_partitions() {
    let mut bench = Bench::new();
    partitions(&mut bench, 100, 1);
    assert_eq!(bench.pop(auto(pop("q"))).claims.len(), 64);
}

#[test]
fn the_batch_follows_what_the_group_gets_done() {
    let mut bench = Bench::new();
    partitions(&mut bench, 1, 20_000);
    let mut sizes = Vec::new();
    for pause_ms in [100, 100, 100, 100, 10, 10, 10, 10, 10, 10, 5_000, 0] {
        let reply = bench.pop(auto(pop("q")));
        sizes.push(reply.autopilot.unwrap().batch);
        bench.pass_ms(pause_ms);
        bench.complete(GROUP, &reply);
    }
    let (steady, quick) = sizes.split_at(5);
    assert_eq!(steady, [100; 5], "up to 500 messages a second");
    assert!(quick[..6].is_sorted() && quick[5] > 200, "{sizes:?}");
    assert_eq!(quick[6], 100, "one batch in five seconds");
}

#[test]
fn a_group_that_commits_at_delivery_has_a_rate_too_and_it_goes_with_the_group() {
    let mut bench = Bench::new();
    partitions(&mut bench, 1, 20_000);
    let blind = || Pop { auto_ack: true, ..auto(pop("q")) };
    let mut last = bench.pop(blind());
    for _ in 0..100 {
        last = bench.pop(blind());
    }
    assert_eq!(last.autopilot, Some(Autopilot { partitions: 1, batch: 1000, wait_ms: 10 }));
    assert_eq!(bench.core.features.dispatcher.rates.len(), 1);
    bench.delete("q");
    assert_eq!(bench.core.features.dispatcher.rates.len(), 0);
}

#[test]
fn a_discovery_is_sized_over_all_of_its_queues() {
    let mut bench = Bench::new();
    for queue in ["n.a", "n.b", "n.c"] {
        bench.push(queue, "p", 1);
        bench.push(queue, "r", 1);
    }
    assert_eq!(bench.pop(auto(discovery(Some("n"), None))).claims.len(), 6);
}

#[test]
fn a_consumer_is_busy_until_its_last_partition_is_done() {
    let mut bench = Bench::new();
    partitions(&mut bench, 4, 1);
    let holders = |bench: &Bench| bench.core.state.groups()[&bench.registered("q", GROUP).unwrap()].holders;
    let wide = bench.pop(Pop { partitions: 3, ..pop("q") });
    let other = bench.pop(pop("q"));
    assert_eq!(holders(&bench), 2);
    bench.complete(GROUP, &other);
    assert_eq!(holders(&bench), 1);
    bench.run_task(ReturnLease(wide.lease.unwrap(), None));
    assert_eq!(holders(&bench), 0);
}
