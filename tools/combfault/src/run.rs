//! The schedule: rounds of faults under load, each followed by a crash of all nodes and a check of the history.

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
use tokio::time::sleep;

use crate::clients::{contend_for_lock, push_until_confirmed};
use crate::cluster::{Cluster, Leader};
use crate::fault::Fault;
use crate::network::name;
use crate::{Args, disk, gate, storage};

const FAILOVERS_PER_ROUND: usize = 21;

/// A light load purges a Raft log of this size.
const RETAINED_BYTES: u64 = 1 << 20;

/// Slows the workload under a contract, so that the load does not distort the failover times.
pub(crate) const STORM_PACE: Duration = Duration::from_millis(200);

/// Returns the report.
pub(crate) async fn run(args: &Args, bin: &Path, home: &Path) -> Value {
    let mut chance = Chance::new(args.seed);
    let faults = if args.faults.is_empty() { Fault::value_variants() } else { &args.faults };
    let is_on_tmpfs = faults.iter().any(|fault| matches!(fault, Fault::FullFollower | Fault::FullLeader));
    if is_on_tmpfs {
        disk::mount(home, args.nodes);
    }
    let mut cluster = Cluster::create(bin, home, args.nodes, RETAINED_BYTES).await;
    let nodes = cluster.nodes.clone();
    let mut check = Check::new(&nodes[0]);
    check.prepare().await;
    storage::store_samples(&nodes[0]).await;
    let schedule: Vec<(u32, Fault)> = (1..=args.failovers).zip(faults.iter().copied().cycle()).collect();
    let (fences, mut results, mut effects, mut rounds) = (Fences::default(), Vec::new(), 0, 0);
    for round in schedule.chunks(FAILOVERS_PER_ROUND) {
        let load = Load::start_on_cluster(&nodes, check.history(), rounds, &mut chance);
        let storm = Storm::start(&nodes, STORM_PACE, &mut chance).await;
        let lockers: JoinSet<()> =
            nodes.iter().map(|api| contend_for_lock(api.clone(), fences.clone())).collect();
        for &(number, fault) in round {
            results.push(run_fault(&mut cluster, check.history(), number, fault, &mut chance).await);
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
        storage::check_samples(&nodes[0]).await;
        rounds += 1;
        eprintln!(
            "checked {} messages, {effects} effects and {} lock grants",
            check.stored(),
            fences.count()
        );
    }
    check.check_everything_again().await;
    assert!(check.stored() > results.len() && effects > 0 && fences.count() > 0, "a workload did nothing");
    cluster.verify();

    eprintln!("no violation in {} faults", results.len());
    let (failovers, storage_faults): (Vec<Value>, Vec<Value>) =
        results.into_iter().partition(|result| result["seconds"].is_number());
    json!({
        "nodes": args.nodes,
        "seed": args.seed,
        "full_restarts": rounds,
        "messages": check.stored(),
        "effects": effects,
        "lock_grants": fences.count(),
        "tmpfs": is_on_tmpfs,
        "failovers": failovers,
        "storage_faults": storage_faults,
    })
}

/// Injects and repairs one fault, and then tests the health check. Returns its entry in the report.
async fn run_fault(
    cluster: &mut Cluster,
    history: &History,
    number: u32,
    fault: Fault,
    chance: &mut Chance,
) -> Value {
    sleep(Duration::from_millis(chance.between(100, 400))).await;
    let (leader, size) = (cluster.wait_until_healthy().await, cluster.nodes.len());
    let follower = (leader.node + 1 + chance.index(size - 1)) % size;
    cluster.mark(&format!(
        "fault {number}: {}; {} leads term {}",
        fault.name(),
        name(leader.node),
        leader.term
    ));
    let (began, mut result) = (Instant::now(), json!({"fault": fault.name()}));
    match fault {
        Fault::FlipBits | Fault::FlipBitsAndWipe => {
            let wipes = matches!(fault, Fault::FlipBitsAndWipe);
            result["repair_bytes"] = storage::flip_bits(cluster, wipes, chance).await.into();
        }
        Fault::FullFollower => storage::fill_disk(cluster, follower, chance).await,
        Fault::FullLeader => storage::fill_disk(cluster, leader.node, chance).await,
        Fault::RejoinUnderLoad => storage::rejoin_under_load(cluster, follower, leader.node).await,
        _ => result["seconds"] = fail_over(cluster, history, leader, fault, chance).await.into(),
    }
    gate::kill_when_healthy(cluster, history, chance).await;
    eprintln!("fault {number} took {:.1?}: {result}", began.elapsed());
    result
}

/// Injects a fault into the leader, and repairs it. Returns the seconds until a surviving node confirmed a push.
async fn fail_over(
    cluster: &mut Cluster,
    history: &History,
    leader: Leader,
    fault: Fault,
    chance: &mut Chance,
) -> f64 {
    let mut survivors: Vec<usize> = (0..cluster.nodes.len()).filter(|node| *node != leader.node).collect();
    let mut victims = vec![leader.node];
    if survivors.len() > 2 && chance.one_in(2) {
        victims.push(survivors.remove(chance.index(survivors.len())));
    }
    let names: Vec<String> = victims.iter().copied().map(name).collect();
    cluster.mark(&format!("the fault hits {}", names.join(" and ")));
    let began = Instant::now();
    victims.iter().for_each(|node| fault.inject(cluster, *node, &survivors));

    let survivor = survivors[chance.index(survivors.len())];
    push_until_confirmed(&cluster.nodes[survivor], history).await;
    let seconds = began.elapsed().as_millis() as f64 / 1000.0;
    let status = cluster.nodes[survivor].get("/api/v1/raft/status").await.json();
    assert!(
        status["term"].as_u64() > Some(leader.term),
        "{fault:?}: a write was confirmed without an election: {status}"
    );
    gate::expect_degraded(cluster, survivor);

    // The old leader gets time to serve outdated state, if it would.
    sleep(Duration::from_millis(chance.between(0, 500))).await;
    cluster.mark("the fault is repaired");
    victims.iter().for_each(|node| fault.repair(cluster, *node));
    seconds
}
