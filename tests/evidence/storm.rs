//! The workload of `testkit::storm` on a daemon that is killed repeatedly.
//!
//! `COMB_EVIDENCE_ROUNDS` sets the number of kills (3), `COMB_EVIDENCE_SEED` repeats a run's choices.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use testkit::api::Api;
use testkit::chance::Chance;
use testkit::storm::Storm;
use testkit::{Daemon, SMALL_FILES};

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_books_of_provider_and_ledger_agree_after_a_storm() {
    let rounds = setting("COMB_EVIDENCE_ROUNDS").unwrap_or(3);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let seed = setting("COMB_EVIDENCE_SEED").unwrap_or(u64::from(now.subsec_nanos()));
    println!("COMB_EVIDENCE_SEED={seed}");
    let mut chance = Chance::new(seed);
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let storm = Storm::start(&[Api::of(Arc::clone(&daemon))], Duration::ZERO, &mut chance).await;
    for _ in 0..rounds {
        tokio::time::sleep(Duration::from_millis(chance.between(300, 2500))).await;
        daemon.kill();
        daemon.restart();
    }
    storm.wait_for_effects(10).await;
    assert!(storm.finish().await > 10, "next to nothing happened");
}
