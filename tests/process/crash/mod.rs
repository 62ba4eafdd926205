//! The real daemon under load, killed at random instants, with the history of all clients as the judge.
//!
//! Every client writes down what it asked and what it was answered, and when. `history::judge` has the promises that must
//! hold over all lives of the daemon; `keepsakes` looks at what single clients had before a kill: leases still hold,
//! attempts and retry charges are remembered, duplicates are known by id and offset.
//!
//! SIGKILL leaves the kernel's page cache alone: these tests show that the process may die at any instant, not that
//! the machine may. `COMB_CRASH_ROUNDS` sets the number of rounds (10), `COMB_CRASH_SEED` repeats a run's choices.

mod judge_tests;

mod keepsakes;
mod upgrade;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use testkit::api::Api;
use testkit::chance::Chance;
use testkit::history::check::Check;
use testkit::history::load::Load;
use testkit::{Daemon, SMALL_FILES, wait};

use keepsakes::Keepsakes;

/// Rounds before a new data directory, so that a long run is not spent on reading an ever longer log.
const ROUNDS_PER_LIFE: u64 = 20;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

fn chance() -> Chance {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let seed = setting("COMB_CRASH_SEED").unwrap_or(u64::from(now.subsec_nanos()));
    println!("COMB_CRASH_SEED={seed}");
    Chance::new(seed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_answered_is_lost_or_changed_by_sigkill() {
    let rounds = setting("COMB_CRASH_ROUNDS").unwrap_or(10);
    let mut chance = chance();
    // Both back ends have their turn, in the shortest run too.
    let per_life = ROUNDS_PER_LIFE.min(rounds.div_ceil(2));
    let mut backends = ["auto", "threads"].into_iter().cycle();
    let mut done = 0;
    while done < rounds {
        let some = per_life.min(rounds - done);
        kill_again_and_again(done..done + some, backends.next().unwrap(), &mut chance).await;
        done += some;
    }
}

/// Rounds on one data directory.
async fn kill_again_and_again(rounds: Range<u64>, backend: &str, chance: &mut Chance) {
    let backend = format!("--io-backend={backend}");
    let daemon =
        Arc::new(Daemon::start(&[SMALL_FILES, &[backend.as_str(), "--log-compression=eager"]].concat()));
    let api = Api::of(Arc::clone(&daemon));
    let mut check = Check::new(&api);
    check.prepare().await;
    for round in rounds {
        let keepsakes = Keepsakes::make(&api, round).await;
        let load = Load::start(&api, check.history(), round, chance);
        if check.stored() == 0 {
            load.wait_for_messages(100).await;
        }
        // In some rounds clients that paused past their leases have the time to come back.
        let longer = if round % 3 == 2 { 1500 } else { 0 };
        tokio::time::sleep(Duration::from_millis(longer + chance.between(50, 1200))).await;
        load.expect_the_end();
        daemon.kill();
        load.join().await;
        while chance.one_in(3) {
            // Recovery may be killed as well, any number of times.
            daemon.start_and_kill(Duration::from_millis(chance.between(0, 120)));
        }
        daemon.restart();
        keepsakes.check(&api).await;
        check.check(chance).await;
        println!("round {round}: {} pushes answered", check.stored());
    }
    check.check_everything_again().await;
    assert!(check.stored() > 100, "the load stored next to nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_under_load_answers_parked_polls_and_ends_in_time_with_nothing_lost() {
    const POLLS: usize = 50;
    let mut chance = chance();
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let mut check = Check::new(&api);
    check.prepare().await;
    for round in 0..3 {
        let keepsakes = Keepsakes::make(&api, round).await;
        let polls: Vec<_> = (0..POLLS)
            .map(|n| {
                let api = api.clone();
                tokio::spawn(async move {
                    api.try_get(&format!("/api/v1/pop/queue/quiet-{n}?wait=true&timeout=60000")).await
                })
            })
            .collect();
        wait::for_polls(&api, POLLS).await;
        let load = Load::start(&api, check.history(), round, &mut chance);
        load.wait_for_messages(1000).await;
        load.expect_the_end();
        let stopping = Arc::clone(&daemon);
        let (status, _) =
            tokio::task::spawn_blocking(move || stopping.terminate(Duration::from_secs(20))).await.unwrap();
        assert_eq!(status.code(), Some(0), "exit status after SIGTERM\n{}", daemon.log_tail());
        for poll in polls {
            let answer = poll.await.unwrap().expect("a parked poll gets an answer");
            assert_eq!(answer.status, 204, "{answer:?}");
        }
        load.join().await;
        daemon.restart();
        keepsakes.check(&api).await;
        check.check(&mut chance).await;
    }
    check.check_everything_again().await;
}

#[tokio::test]
async fn a_second_daemon_on_the_same_directory_is_refused() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let data = daemon.data();
    let output = testkit::run(&["--data", data.to_str().unwrap(), "--port", "0"], &std::env::temp_dir());
    assert!(!output.status.success());
    let said =
        String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    assert!(said.contains(data.to_str().unwrap()), "{said}");
    // The first one never noticed.
    assert_eq!(Api::of(daemon).get("/health").await.status, 200);
}
