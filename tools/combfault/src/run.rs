//! The schedule: rounds of failovers under load, each followed by a crash of all nodes and a check of the history.

use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum as _;
use serde_json::{Value, json};
use testkit::chance::Chance;
use testkit::fences::Fences;
use testkit::history::History;
use testkit::history::check::Check;
use testkit::history::load::Load;
use testkit::storm::Storm;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Args;
use crate::clients::{contend_for_lock, push_until_confirmed};
use crate::cluster::{Cluster, RECOVERY_TIMEOUT};
use crate::fault::Fault;
use crate::network::name;

const FAILOVERS_PER_ROUND: usize = 21;

/// A light load purges a Raft log of this size.
const RETAINED_BYTES: u64 = 1 << 20;

/// Slows the workload under a contract, so that the load does not distort the failover times.
pub(crate) const STORM_PACE: Duration = Duration::from_millis(200);

/// Returns the report.
pub(crate) async fn run(args: &Args, bin: &Path, home: &Path) -> Value {
    let mut chance = Chance::new(args.seed);
    let mut cluster = Cluster::create(bin, home, args.nodes, RETAINED_BYTES);
    let nodes = cluster.nodes.clone();
    let mut check = Check::new(&nodes[0]);
    check.prepare().await;
    let faults = if args.faults.is_empty() { Fault::value_variants() } else { &args.faults };
    let schedule: Vec<(u32, Fault)> = (1..=args.failovers).zip(faults.iter().copied().cycle()).collect();
    let (fences, mut failovers, mut effects, mut rounds) = (Fences::default(), Vec::new(), 0, 0);
    for round in schedule.chunks(FAILOVERS_PER_ROUND) {
        let load = Load::start_on_cluster(&nodes, check.history(), rounds, &mut chance);
        let storm = Storm::start(&nodes, STORM_PACE, &mut chance).await;
        let lockers: JoinSet<()> =
            nodes.iter().map(|api| contend_for_lock(api.clone(), fences.clone())).collect();
        for &(number, fault) in round {
            let seconds = fail_over(&mut cluster, check.history(), number, fault, &mut chance).await;
            failovers.push((fault, seconds));
        }
        cluster.mark("all nodes are killed");
        (0..nodes.len()).for_each(|node| cluster.kill(node));
        (0..nodes.len()).for_each(|node| cluster.start(node));
        cluster.wait_until_healthy().await;
        drop(lockers);
        load.expect_the_end();
        load.join().await;
        effects += storm.finish().await;
        check.check(&mut chance).await;
        rounds += 1;
        eprintln!(
            "checked {} messages, {effects} effects and {} lock grants",
            check.stored(),
            fences.count()
        );
    }
    check.check_everything_again().await;
    assert!(check.stored() > failovers.len() && effects > 0 && fences.count() > 0, "a workload did nothing");
    cluster.verify();

    let mut times: Vec<f64> = failovers.iter().map(|(_, seconds)| *seconds).collect();
    times.sort_by(f64::total_cmp);
    let [p50, p99, max] = [50, 99, 100].map(|percent| times[(times.len() * percent).div_ceil(100) - 1]);
    eprintln!("no violation; writes resumed after {p50:.2} s (p50), {p99:.2} s (p99), {max:.2} s (maximum)");
    let failovers =
        failovers.iter().map(|(fault, seconds)| json!({"fault": fault.name(), "seconds": seconds}));
    json!({
        "nodes": args.nodes,
        "seed": args.seed,
        "full_restarts": rounds,
        "messages": check.stored(),
        "effects": effects,
        "lock_grants": fences.count(),
        "failovers": failovers.collect::<Vec<_>>(),
    })
}

/// Injects a fault into the leader, and repairs it. Returns the seconds until a surviving node confirmed a push.
async fn fail_over(
    cluster: &mut Cluster,
    history: &History,
    number: u32,
    fault: Fault,
    chance: &mut Chance,
) -> f64 {
    cluster.wait_until_healthy().await;
    sleep(Duration::from_millis(chance.between(100, 600))).await;
    let leader = cluster.wait_until_healthy().await;
    let mut survivors: Vec<usize> = (0..cluster.nodes.len()).filter(|node| *node != leader.node).collect();
    let mut victims = vec![leader.node];
    if survivors.len() > 2 && chance.one_in(2) {
        victims.push(survivors.remove(chance.index(survivors.len())));
    }
    let names: Vec<String> = victims.iter().copied().map(name).collect();
    let title =
        format!("failover {number}: {} {} in term {}", fault.name(), names.join(" and "), leader.term);
    cluster.mark(&title);
    let began = Instant::now();
    victims.iter().for_each(|node| fault.inject(cluster, *node, &survivors));

    let survivor = &cluster.nodes[survivors[chance.index(survivors.len())]];
    let pushed = timeout(RECOVERY_TIMEOUT, push_until_confirmed(survivor, history, number)).await;
    let seconds = began.elapsed().as_millis() as f64 / 1000.0;
    assert!(pushed.is_ok(), "{title}: writes did not resume");
    let status = survivor.get("/api/v1/raft/status").await.json();
    assert!(
        status["term"].as_u64() > Some(leader.term),
        "{title}: a write was confirmed without an election: {status}"
    );

    // The old leader gets time to serve outdated state, if it would.
    sleep(Duration::from_millis(chance.between(0, 500))).await;
    cluster.mark("the fault is repaired");
    let repaired = Instant::now();
    victims.iter().for_each(|node| fault.repair(cluster, *node));
    cluster.wait_until_healthy().await;
    eprintln!(
        "{title}: writes resumed after {seconds:.2} s; healthy {:.2?} after the repair",
        repaired.elapsed()
    );
    seconds
}
