//! Leases, delays and expiry across restarts.

use comb_broker::delivery::ExtendLease;
use comb_broker::protocol::{Configure, OptionsPatch, Patch, Reference};
use comb_storage::io::sim::Faults;
use combsim::requests::{Reply, Request};

use super::Bench;

impl Bench {
    /// A daemon with one message in a queue with these options.
    fn with_message(options: OptionsPatch) -> Bench {
        let mut bench = Bench::new(Faults::none(), 0);
        let configure = Configure { queue: "q".to_owned(), options, ..Configure::default() };
        assert!(matches!(bench.call(Request::configure(configure)), Reply::Configure));
        assert!(bench.push("q", 1));
        bench.rest(1);
        assert!(bench.push("later", 1), "a later commit records that time has passed");
        bench
    }

    /// Lets time pass in which nothing else happens.
    fn rest(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            self.hands.advance_us(100_000);
            self.turn();
        }
    }
}

#[test]
fn a_lease_that_ended_stays_ended_after_a_start() {
    for cleanly in [true, false] {
        let mut bench = Bench::new(Faults::none(), 0);
        assert!(bench.push("q", 1));
        let lease = bench.take(Some(2)).lease.unwrap();
        bench.rest(3);
        for restarted in [false, true] {
            let extend = Request::task(ExtendLease::new(Reference::Id(lease), 60), Reply::Extend);
            let Reply::Extend(reply) = bench.call(extend) else { panic!("an extension is answered by one") };
            assert_eq!(reply.renewed, 0, "cleanly {cleanly}, restarted {restarted}");
            if !restarted {
                bench.restart(cleanly);
            }
        }
    }
}

#[test]
fn a_delay_ends_however_often_the_daemon_starts_meanwhile() {
    for cleanly in [true, false] {
        let mut bench = Bench::with_message(OptionsPatch {
            delayed_processing_seconds: Patch::Set(60),
            ..OptionsPatch::default()
        });
        let mut seconds = 0;
        while bench.pop() == 0 {
            bench.rest(5);
            seconds += 5;
            bench.restart(cleanly);
            assert!(seconds <= 62, "cleanly {cleanly}: not there after {seconds} s");
        }
        assert!(seconds >= 60, "cleanly {cleanly}: there after {seconds} s");
    }
}

#[test]
fn downtime_counts_towards_expiry_across_any_number_of_crashes() {
    for (crashes, delivered) in [(45, 1), (50, 0)] {
        let mut bench = Bench::with_message(OptionsPatch {
            max_wait_seconds: Patch::Set(500),
            ..OptionsPatch::default()
        });
        for number in 0..crashes {
            bench.hands.advance_us(10_000_000);
            bench.restart(false);
            assert!(bench.push("other", number));
        }
        assert_eq!(bench.pop(), delivered, "after {crashes} crashes");
    }
}
