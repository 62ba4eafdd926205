//! Where a group without a stated start begins.

use crate::protocol::Patch;
use crate::protocol::pop::{Pop, StartRequest};
use crate::tests::bench::{Bench, discovery, forget_group, named, pinned, pop, span, spans, waiting};

fn unstated(group: &str, pop: Pop) -> Pop {
    Pop { start: StartRequest::Unfinished(None), partitions: 64, ..named(group, pop) }
}

impl Bench {
    fn finish(&mut self, group: &str, partition: &str, batch: u32) {
        let reply = self.pop(Pop { batch, ..named(group, pinned("q", partition)) });
        self.complete(group, &reply);
    }

    /// Leaves one message unfinished in each of 700 partitions, and runs only the first step of a new group's start.
    fn begin_long_start(&mut self) {
        for number in 0..700 {
            self.push("q", &format!("p{number}"), 2);
            self.finish("old", &format!("p{number}"), 1);
        }
        let mut first = unstated("new", pop("q"));
        self.core.with(|cx, features| {
            first.start = StartRequest::Unfinished(Some(cx.stamp()));
            assert!(features.dispatcher.groups_of(cx, &mut features.keeper, &first).is_err());
        });
    }

    /// Completes everything that a group receives, and counts it.
    fn drain_unstated(&mut self, group: &str) -> u64 {
        let mut count = 0;
        loop {
            let reply = self.pop(unstated(group, pop("q")));
            if reply.claims.is_empty() {
                return count;
            }
            count += spans(&reply).iter().map(|(_, first, last)| last + 1 - first).sum::<u64>();
            self.complete(group, &reply);
        }
    }
}

#[test]
fn the_first_group_skips_nothing() {
    for target in [pop("q"), pinned("q", "p"), discovery(Some("shop"), None)] {
        let mut bench = Bench::new();
        bench.options("q", |change| change.namespace = Patch::Set("shop".into()));
        bench.push("q", "p", 3);
        assert_eq!(bench.spans(unstated("first", target)), span("p", 0, 2));
    }
}

#[test]
fn a_later_group_skips_only_what_every_other_group_has_finished() {
    let mut bench = Bench::new();
    for partition in ["done", "partly", "leased"] {
        bench.push("q", partition, 4);
    }
    for (group, partly) in [("fast", 3), ("slow", 1)] {
        bench.finish(group, "done", 4);
        bench.finish(group, "partly", partly);
    }
    bench.finish("fast", "leased", 4);
    bench.pop(named("slow", pinned("q", "leased")));
    assert!(bench.spans(unstated("new", pinned("q", "done"))).is_empty());
    // The positions were decided at that pop.
    bench.finish("slow", "partly", 3);
    bench.run_task(forget_group("slow", None));
    let mut bench = bench.recover();
    let mut received = bench.spans(unstated("new", pop("q")));
    received.sort();
    assert_eq!(received, [span("leased", 0, 3), span("partly", 1, 3)].concat());
}

#[test]
fn a_long_poll_gets_the_backlog_at_once() {
    let mut bench = Bench::new();
    bench.push("q", "p", 2);
    bench.finish("old", "p", 1);
    assert_eq!(bench.spans(waiting(unstated("new", pop("q")))), span("p", 1, 1));
}

#[test]
fn before_a_cluster_is_upgraded_a_long_start_leaves_no_mark_in_the_log() {
    let mut bench = Bench::new();
    bench.core.state.set_format_version(6);
    bench.begin_long_start();
    assert!(!bench.core.state.groups()[&bench.registered("q", "new").unwrap()].is_starting());
    assert_eq!(bench.drain_unstated("new"), 700);
}

#[test]
fn a_start_that_a_crash_interrupts_skips_nothing() {
    for is_alone_afterwards in [false, true] {
        let mut bench = Bench::new();
        bench.begin_long_start();
        let mut bench = bench.recover();
        assert!(bench.core.state.groups()[&bench.registered("q", "new").unwrap()].is_starting());
        if is_alone_afterwards {
            bench.run_task(forget_group("old", None));
        }
        let received = bench.drain_unstated("new");
        // Without the other group, nothing shows what it had finished in the remaining partitions.
        assert!(if is_alone_afterwards { received > 700 } else { received == 700 }, "{received}");
    }
}
