//! Segments that hold little: what stays of a stream of single messages is packed later, and what others had in the files of
//! a deleted queue moves on when the disk is full.

use comb_broker::protocol::{Configure, OptionsPatch, Patch};
use comb_storage::io::sim::Faults;
use combsim::requests::{Reply, Request};

use super::Bench;

#[test]
fn messages_that_stay_are_packed_once_and_only_once() {
    let mut bench = Bench::new(Faults::none(), 0);
    // One message of about 1,300 bytes fills a block: 63 of them a segment, which is not sparse by that.
    for number in 0..600 {
        assert!(bench.push("q", number));
    }
    let disk = bench.disk.clone();
    let segments = || {
        disk.files()
            .iter()
            .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
            .count()
    };
    let before = segments();
    assert!(before >= 10, "{before}");
    for _ in 0..5_000 {
        bench.hands.advance_us(200_000);
        bench.turn();
    }
    let packed = segments();
    assert!(packed <= 6, "{before} segments became {packed}");
    let operations = disk.operations();
    for _ in 0..1_000 {
        bench.hands.advance_us(2_000_000);
        bench.turn();
    }
    let idle = disk.operations() - operations;
    assert_eq!(segments(), packed);
    assert!(idle < 100, "nothing is rewritten again: {idle} operations");
    let popped: u64 = (0..600).map(|_| bench.pop()).sum();
    assert_eq!(popped, 600);
}

#[test]
fn a_deleted_queue_makes_room_on_a_full_disk_though_others_are_in_its_files() {
    let mut bench = Bench::new(Faults { capacity_bytes: 6 << 20, ..Faults::none() }, 1 << 20);
    // Every second message stays: more than fits the part of the last segment that dead letters have.
    let mut pushed = 0;
    while bench.push(if pushed % 2 == 0 { "q" } else { "gone" }, pushed) {
        pushed += 1;
    }
    assert!(pushed > 300, "{pushed}");
    for _ in 0..100 {
        bench.hands.advance_us(1_000_000);
        bench.turn();
    }
    assert!(!bench.push("more", 0), "time alone makes no space");
    // Everything else goes on: these take more blocks than the disk has.
    for priority in 0..2000 {
        let options = OptionsPatch { priority: Patch::Set(priority), ..OptionsPatch::default() };
        let configure = Configure { queue: "q".to_owned(), options, ..Configure::default() };
        assert!(matches!(bench.call(Request::configure(configure)), Reply::Configure));
    }

    assert!(matches!(bench.call(Request::delete_queue("gone", false)), Reply::DeleteQueue(true)));
    for _ in 0..100 {
        bench.hands.advance_us(1_000_000);
        bench.turn();
    }
    for number in 0..pushed / 2 {
        assert!(bench.push("more", number), "no space after {number} of {pushed}");
    }
    let popped: u64 = (0..pushed).map(|_| bench.pop()).sum();
    assert_eq!(popped, pushed.div_ceil(2));
}
