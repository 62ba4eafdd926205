//! A scrape is served while memory is full, so it must not copy the history of queues more than once.

use std::sync::Arc;

use comb_storage::io::Clock;
use comb_storage::meters::{Event, History, Meters, Window};

use crate::HEAP;
use crate::harness::isolated;

#[test]
fn reading_the_history_of_many_queues_takes_little_more_than_its_result() {
    const QUEUES: usize = 100_000;
    isolated(|_| {
        let meters = Arc::new(Meters::default());
        let mut history = History::new(Arc::clone(&meters), Clock::manual(0, 1 << 50).0, 10, 1 << 20);
        for number in 0..QUEUES {
            meters.queue(&format!("q{number}").into(), 1).flow.add(Event::PushMessages, 1);
        }
        history.tick();
        let before = HEAP.current_usage();
        HEAP.reset_peak_usage();
        let points = history.queues(Window::new(history.now(), history.now()), |_| true);
        let (taken, result) = (HEAP.peak_usage() - before, size_of_val(points.as_slice()));
        assert_eq!(points.len(), QUEUES);
        assert!(taken < result * 3 / 2, "{taken} bytes for a result of {result}");
    });
}
