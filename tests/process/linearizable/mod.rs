//! Concurrent key-value and lock histories are linearizable across SIGKILL.

mod history;
mod kv;
mod locks;

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use serde_json::json;
use testkit::api::Api;
use testkit::chance::Chance;
use testkit::{Daemon, SMALL_FILES};
use tokio::task::JoinSet;

use history::{Call, Request, is_linearizable};
use kv::Batch;
use locks::Lock;

const OBJECTS: usize = 3;
/// The checker's work is exponential in this number.
const CLIENTS_PER_OBJECT: u64 = 4;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// A daemon and the calls made to it.
struct Run<R> {
    api: Api,
    clock: AtomicU64,
    /// Calls until the next kill.
    remaining: AtomicI64,
    histories: [Mutex<Vec<Call<R>>>; OBJECTS],
}

impl<R: Request> Run<R> {
    async fn call(&self, object: usize, request: R) {
        let (path, body) = request.encode(&format!("object{object}"));
        let start = self.clock.fetch_add(1, SeqCst);
        let response = self.api.try_post(path, &body).await;
        let end = self.clock.fetch_add(1, SeqCst);
        match &response {
            Some(response) => assert_eq!(response.status, 200, "{body}: {response:?}"),
            None => assert!(self.remaining.load(SeqCst) <= 0, "{body} got no response from a running daemon"),
        }
        let response = response.map(|response| response.json());
        self.histories[object].lock().unwrap().push(Call { start, end, request, response });
    }

    async fn client(self: Arc<Self>, object: usize, client: u64, mut chance: Chance) {
        while self.remaining.load(SeqCst) > 0 {
            let request = R::random(&mut chance, client, &self.histories[object].lock().unwrap());
            self.call(object, request).await;
            // Directly after a response, when a write that was confirmed too early is most likely to be lost.
            if self.remaining.fetch_sub(1, SeqCst) == 1 {
                self.api.daemon.kill();
            }
        }
    }

    /// Writes large values elsewhere, to cause rollovers and checkpoints.
    async fn fill_log(self: Arc<Self>) {
        let body = json!({"value": "x".repeat(30_000), "forever": true});
        while self.remaining.load(SeqCst) > 0 {
            let response = self.api.try_put("/api/v1/kv/filler/key", &body).await;
            assert!(response.is_none_or(|response| response.status == 200));
        }
    }

    async fn load_until_killed(self: &Arc<Self>, chance: &mut Chance) {
        self.remaining.store(chance.between(100, 400) as i64, SeqCst);
        let mut clients = JoinSet::new();
        clients.spawn(Arc::clone(self).fill_log());
        for object in 0..OBJECTS {
            for client in 0..CLIENTS_PER_OBJECT {
                clients.spawn(Arc::clone(self).client(object, client, chance.split()));
            }
        }
        clients.join_all().await;
    }

    async fn restart_and_read(&self) {
        self.api.daemon.restart();
        self.remaining.store(i64::MAX, SeqCst);
        for object in 0..OBJECTS {
            self.call(object, R::read()).await;
        }
    }

    async fn record(kills: u64) -> Arc<Run<R>> {
        let mut chance = Chance::new(setting("COMB_LINEARIZABLE_SEED", 1));
        let api = Api::of(Arc::new(Daemon::start(SMALL_FILES)));
        let run = Arc::new(Run { api, clock: 0.into(), remaining: 0.into(), histories: Default::default() });
        for _ in 0..kills {
            run.load_until_killed(&mut chance).await;
            run.restart_and_read().await;
        }
        run
    }
}

async fn check<R: Request>() {
    let run = Run::<R>::record(setting("COMB_LINEARIZABLE_KILLS", 8)).await;
    for history in &run.histories {
        let calls = history.lock().unwrap();
        let interrupted = calls.iter().filter(|call| call.response.is_none()).count();
        println!("{} calls, {interrupted} interrupted", calls.len());
        if !is_linearizable(&calls) {
            for Call { start, end, request, response } in calls.iter() {
                println!("{start}..{end} {request:?} {}", json!(response));
            }
            panic!("the history above is not linearizable");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_linearizable_across_kills() {
    check::<Batch>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_linearizable_across_kills() {
    check::<Lock<1>>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn semaphores_are_linearizable_across_kills() {
    check::<Lock<2>>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_history_with_one_corrupted_response_is_rejected() {
    let run = Run::<Batch>::record(1).await;
    let mut calls = run.histories[0].lock().unwrap();
    assert!(is_linearizable(&calls));
    let read = calls.last_mut().unwrap().response.as_mut().unwrap();
    read["results"][0]["value"] = json!(u64::MAX);
    assert!(!is_linearizable(&calls));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_a_daemon_that_lost_its_data_is_rejected() {
    let run = Run::<Lock<1>>::record(1).await;
    // The lock is held afterwards, whether or not this succeeds.
    run.call(0, Lock::Acquire { owner: 0 }).await;
    assert!(is_linearizable(&run.histories[0].lock().unwrap()));
    run.api.daemon.kill();
    std::fs::remove_dir_all(run.api.daemon.data()).unwrap();
    run.restart_and_read().await;
    assert!(!is_linearizable(&run.histories[0].lock().unwrap()));
}
