//! 32 workers for each of two limited groups, while the leader is killed.
//!
//! This asserts only what holds on a slow machine, and prints the utilisation, which the simulator asserts.
//! `LIMITS_SECONDS` sets the length of the run.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::*;

const RATE: usize = 100;
const CONCURRENCY: usize = 20;
const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(5);
const JOB: Duration = Duration::from_millis(500);
const STARVED: Duration = Duration::from_secs(120);

/// When a pop was sent, and when its message arrived.
type Deliveries = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// The results of the pops that delivered nothing.
type Failures = Arc<Mutex<Vec<String>>>;

/// Waits until a pop that was sent at `since` or later has delivered a message.
async fn wait_for_delivery((lane, deliveries, failures): &(Lane, Deliveries, Failures), since: Instant) {
    let Lane { api, queue, group, .. } = lane;
    let began = Instant::now();
    let has_delivered = || deliveries.lock().unwrap().iter().any(|(sent, _)| *sent >= since);
    while !has_delivered() {
        if began.elapsed() > STARVED {
            let last: Vec<String> = failures.lock().unwrap().iter().rev().take(5).cloned().collect();
            let route = format!("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/p0");
            let diagnosis = timeout(SECOND * 20, api.try_get(&route)).await;
            panic!(
                "group {group} got no message in {STARVED:?}\nlast pops: {last:#?}\ndiagnosis: {diagnosis:?}"
            );
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn work((lane, deliveries, failures): (Lane, Deliveries, Failures), job: Duration) {
    let Lane { api, queue, group, .. } = &lane;
    // `Api` validates each response against its schema, which would slow the workers down.
    let http = reqwest::Client::builder().tls_built_in_root_certs(false).no_proxy().build().unwrap();
    let url = api.daemon.url();
    let lease = LEASE.as_secs();
    let pop = format!(
        "{url}/api/v1/pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&batch=1&wait=true&leaseSeconds={lease}"
    );
    loop {
        let sent = Instant::now();
        let response = match http.get(&pop).send().await {
            Ok(response) if response.status() == 200 => response,
            other => {
                let result = match other {
                    Ok(response) => Ok((response.status(), response.text().await)),
                    Err(error) => Err(error),
                };
                failures.lock().unwrap().push(format!("{result:?} after {:?}", sent.elapsed()));
                sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        deliveries.lock().unwrap().push((sent, Instant::now()));
        sleep(job).await;
        let Ok(body) = response.json::<Value>().await else { continue };
        let message = &body["messages"][0];
        let ack = json!({"consumerGroup": group, "status": "completed", "transactionId": message["transactionId"],
            "partitionId": message["partitionId"], "leaseId": message["leaseId"]});
        let send = || http.post(format!("{url}/api/v1/ack")).json(&ack).send();
        while !send().await.is_ok_and(|response| response.status() == 200) {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The most periods that lie within any window of this length.
fn peak(periods: &[(Instant, Instant)], window: Duration) -> usize {
    let within = |from| periods.iter().filter(|(start, end)| *start >= from && *end < from + window).count();
    periods.iter().map(|(start, _)| within(*start)).max().unwrap_or(0)
}

#[tokio::test]
async fn limits_and_pauses_hold_across_a_failover() {
    let seconds: u32 = std::env::var("LIMITS_SECONDS").map_or(4, |text| text.parse().unwrap());
    let cluster = start(3, &[]).await;
    let [leader, follower, _] = cluster.roles().await;
    let queue = lane(follower);
    let message = |n| json!({"queue": queue.queue, "partition": format!("p{}", n % 200), "payload": n});
    queue.api.push_items((0..RATE * (seconds as usize + 30)).map(message).collect()).await;
    let route = |group, action| format!("/api/v1/consumer-groups/{group}/queues/{}/{action}", queue.queue);
    assert_eq!(queue.api.put(&route("rate", "limits"), &json!({"ratePerSecond": RATE})).await.status, 200);
    assert_eq!(
        queue.api.put(&route("slots", "limits"), &json!({"concurrency": CONCURRENCY})).await.status,
        200
    );
    assert_eq!(queue.api.post(&route("paused", "pause"), &json!({})).await.status, 200);

    let (mut workers, began) = (JoinSet::new(), Instant::now());
    let groups = [("rate", Duration::ZERO), ("slots", JOB)].map(|(group, job)| {
        let group = (queue.group(group), Deliveries::default(), Failures::default());
        (0..32).for_each(|_| drop(workers.spawn(work(group.clone(), job))));
        group
    });
    for group in &groups {
        wait_for_delivery(group, began).await;
    }
    sleep(SECOND * seconds / 2).await;
    leader.daemon.kill();
    let killed = Instant::now();
    sleep(SECOND * seconds / 2).await;
    for group in &groups {
        wait_for_delivery(group, killed).await;
    }
    workers.shutdown().await;
    let elapsed = began.elapsed().as_secs_f64();
    assert_eq!(queue.group("paused").partition("p0").ids().await, [""; 0]);

    let [rate, mut slots] = groups.map(|(_, deliveries, _)| deliveries.lock().unwrap().clone());
    let arrivals = |all: &[(Instant, Instant)]| all.iter().map(|(_, at)| (*at, *at)).collect::<Vec<_>>();
    let (per_second, jobs) = (rate.len() as f64 / elapsed, slots.len() as f64 * JOB.as_secs_f64() / elapsed);
    let in_second = |second| rate.iter().filter(|(_, at)| (*at - began).as_secs() == second).count();
    eprintln!("messages in each second: {:?}", (0..elapsed as u64).map(in_second).collect::<Vec<_>>());
    eprintln!("rate: mean {per_second:.1}, peak {}", peak(&arrivals(&rate), SECOND));
    eprintln!("concurrency: mean {jobs:.1}, peak {}", peak(&arrivals(&slots), JOB));
    assert!(peak(&rate, SECOND) <= RATE && rate.len() <= RATE * elapsed.ceil() as usize);
    // Only these jobs certainly ran within their leases.
    slots.retain(|(sent, arrived)| *arrived + JOB < *sent + LEASE);
    assert!(peak(&arrivals(&slots), JOB) <= CONCURRENCY);
}
