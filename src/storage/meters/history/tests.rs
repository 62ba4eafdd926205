#![expect(clippy::indexing_slicing, reason = "tests")]

use super::*;
use crate::io::ManualClock;

/// The beginning of a minute that also begins an hour.
const BEGIN: u64 = 1_800_000_000;

struct Bench {
    history: History,
    meters: Arc<Meters>,
    hands: ManualClock,
}

impl Bench {
    fn new(minutes: u32, bytes: u64) -> Bench {
        let (clock, hands) = Clock::manual(5_000_000, BEGIN * 1_000_000);
        let meters = Arc::new(Meters::default());
        Bench { history: History::new(Arc::clone(&meters), clock, minutes, bytes), meters, hands }
    }

    fn pass(&mut self, seconds: u64) {
        self.hands.advance_us(seconds * 1_000_000);
        self.history.tick();
    }

    /// Messages pushed by bucket: (minutes since the begin, measured seconds, messages).
    fn pushed(&mut self, from: u64, to: u64) -> Vec<(u64, u64, u64)> {
        let window = Window::new(at(from), at(to));
        let bucket = |(start, minutes): &(WallTime, Vec<Minute>)| {
            let pushed = minutes.iter().map(|minute| minute.sums().get(Event::PushMessages)).sum();
            let measured: u64 = minutes.iter().map(|minute| minute.measured_us).sum();
            (start.0 / MINUTE_US - BEGIN / 60, measured / 1_000_000, pushed)
        };
        self.history.process(window).iter().map(bucket).collect()
    }

    /// The same of queues: (minutes since the begin, queue, messages).
    fn queues(&mut self) -> Vec<(u64, String, u64)> {
        let window = Window { from: at(0), to: at(100_000), bucket_minutes: 1 };
        let points = self.history.queues(window, |_| true);
        let row = |point: &QueuePoint| {
            let minute = point.start.0 / MINUTE_US - BEGIN / 60;
            (minute, point.queue.to_string(), point.sums.get(Event::PushMessages))
        };
        points.iter().map(row).collect()
    }
}

fn at(second: u64) -> WallTime {
    WallTime((BEGIN + second) * 1_000_000)
}

#[test]
fn a_minute_holds_what_was_counted_in_it() {
    let mut bench = Bench::new(100, 1 << 20);
    bench.meters.flow.add(Event::PushMessages, 5);
    assert_eq!(bench.pushed(0, 60), [(0, 0, 5)], "the open minute is there");
    bench.pass(61);
    bench.meters.flow.add(Event::PushMessages, 7);
    bench.pass(9);
    assert_eq!(bench.pushed(0, 70), [(0, 61, 5), (1, 9, 7)]);
    bench.pass(3 * 60);
    // Nobody looked for three minutes: what was counted is there, and so is the time that it took.
    assert_eq!(bench.pushed(0, 300), [(0, 61, 5), (1, 189, 7), (4, 0, 0)]);
    assert_eq!(bench.pushed(0, 7200), [(0, 250, 12)], "buckets of a quarter of an hour");
    assert_eq!(bench.pushed(5000, 6000), [], "not measured is not 0");
}

#[test]
fn queues_take_room_for_busy_minutes_only_and_the_oldest_go_first() {
    let mut bench = Bench::new(100, 2 * size_of::<Row>() as u64);
    let (a, b) = (bench.meters.queue(&"a".into(), 1), bench.meters.queue(&"b".into(), 1));
    a.flow.add(Event::PushMessages, 1);
    bench.pass(60);
    bench.pass(60);
    assert_eq!(bench.queues(), [(0, "a".to_owned(), 1)]);
    b.flow.add(Event::PushMessages, 2);
    b.gone.store(true, Ordering::Release);
    assert_eq!(bench.queues(), [(0, "a".to_owned(), 1)], "what is deleted takes no room");
    assert_eq!(bench.history.meters().count(), 1);
    for messages in [2, 3] {
        a.flow.add(Event::PushMessages, messages);
        bench.pass(60);
    }
    assert_eq!(bench.queues(), [(2, "a".to_owned(), 2), (3, "a".to_owned(), 3)]);
    assert_eq!(bench.history.queues_since(), at(60));
    assert_eq!(bench.pushed(0, 240).len(), 5, "the process has room of its own");
    assert!(bench.history.row_bytes <= 2 * size_of::<Row>());
}

#[test]
fn minutes_are_kept_as_long_as_told() {
    let mut bench = Bench::new(3, 1 << 20);
    for _ in 0..10 {
        bench.pass(60);
    }
    let kept: Vec<u64> = bench.pushed(0, 600).iter().map(|(minute, ..)| *minute).collect();
    assert_eq!(kept, [7, 8, 9, 10]);
    assert!(bench.history.rows.len() <= 3);
}

#[test]
fn a_wall_clock_that_is_set_back_loses_nothing() {
    let mut bench = Bench::new(100, 1 << 20);
    bench.pass(120);
    bench.meters.flow.add(Event::PushMessages, 1);
    bench.pass(60);
    bench.hands.set_wall_us(at(120).0);
    bench.history.tick();
    bench.meters.flow.add(Event::PushMessages, 1);
    bench.pass(60);
    assert_eq!(bench.pushed(120, 179), [(2, 120, 2)]);
}

#[test]
fn lag_is_a_mean_over_messages_and_a_peak_of_the_minute() {
    let mut bench = Bench::new(100, 1 << 20);
    let queue = bench.meters.queue(&"q".into(), 1);
    assert_eq!(Sums::default().lag_ms(), None);
    for (messages, lag_us) in [(3, 10_000), (1, 50_000)] {
        queue.flow.add(Event::PopMessages, messages);
        queue.flow.lagged(messages, lag_us);
    }
    bench.pass(60);
    queue.flow.add(Event::PopMessages, 1);
    queue.flow.lagged(1, 1000);
    bench.pass(1);
    let window = Window::new(at(0), at(120));
    let lags: Vec<_> = bench.history.queues(window, |_| true).iter().map(|p| p.sums.lag_ms()).collect();
    assert_eq!(lags, [Some((20, 50)), Some((1, 1))]);
    let whole = bench.history.queues(Window { bucket_minutes: 60, ..window }, |_| true);
    assert_eq!(whole[0].sums.lag_ms(), Some((16, 50)));
    assert!(bench.history.queues(window, |name| name != "q").is_empty());
}

#[test]
fn buckets_suit_the_window() {
    for (minutes, bucket) in
        [(0, 1), (60, 1), (61, 5), (360, 5), (361, 15), (1440, 15), (1441, 60), (10_080, 60)]
    {
        assert_eq!(Window::new(at(0), at(minutes * 60)).bucket_minutes, bucket, "{minutes}");
    }
    assert_eq!(Window::new(at(0), at(10_081 * 60)).bucket_minutes, 360);
    assert_eq!(Window::new(at(60), at(0)).bucket_minutes, 1);
    let hour = Window::new(at(0), at(3600));
    assert_eq!(hour.bucket(at(3600).0 / MINUTE_US), Some((BEGIN + 3600) / 60));
    assert_eq!(hour.bucket(at(3660).0 / MINUTE_US), None);
    assert!(Window::new(WallTime(0), WallTime(u64::MAX)).bucket(u64::MAX / MINUTE_US).is_some());
}
