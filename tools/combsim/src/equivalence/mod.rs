//! Plays one seeded history on two brokers, whose responses must be equal.
//!
//! One broker keeps everything in memory. The other moves partitions to disk, compresses, offloads and restarts.
//!
//! They need different numbers of steps, so their clocks drift apart during an action. Each action therefore begins at a
//! multiple of `TICK` on both, and every configured duration ends halfway between two actions. `compare` lists what
//! may differ.

mod actions;
mod broker;
mod compare;
mod wide;

use comb_storage::io::sim::Crash;

use self::actions::Action;
pub use self::broker::{Broker, Placement};
use crate::chance::Chance;
use crate::failure::Failure;
use crate::sequential::unexpected;

/// Seconds between two actions. None of the daemon's fixed periods is close to a multiple of it.
const TICK: u64 = 140;
/// The possible numbers of random actions in a history.
const LENGTHS: [u64; 4] = [8, 12, 16, 32];

/// Runs the history of a seed, and returns the broker that keeps its state on disk.
///
/// # Errors
/// The first responses that differ, with the actions that led to them.
pub fn run(seed: u64) -> Result<Broker, Failure> {
    run_history(seed, |_, actions| actions)
}

/// Like [`run`], with further queues and groups, a contract, postponements and timers.
///
/// # Errors
/// As `run`.
pub fn run_wide(seed: u64) -> Result<Broker, Failure> {
    run_history(seed, wide::widen)
}

fn run_history(seed: u64, extend: fn(&mut Chance, Vec<Action>) -> Vec<Action>) -> Result<Broker, Failure> {
    let mut random = Chance::new(seed, 53);
    let placement = Placement {
        partitions: Some(random.pick(&[1, 3, 8, 12])),
        compresses: !seed.is_multiple_of(3),
        offloads: seed % 2 == 1,
        ..Placement::default()
    };
    // All messages fit the active segment, whose index stays in memory.
    let in_memory = Placement { segment_bytes: Some(1 << 20), ..Placement::default() };
    let (mut resident, mut paged) = (Broker::new(seed, in_memory)?, Broker::new(seed, placement)?);
    let mut history = vec![format!("{placement:?}")];
    let (length, mut exempt) = (random.pick(&LENGTHS), Vec::new());
    exempt.extend(compare::ESTIMATED.into_iter().filter(|_| placement.offloads));
    let actions = actions::draw(&mut random, length);
    for (tick, action) in (1..).zip(extend(&mut random, actions)) {
        if random.one_in(12) {
            history.push("restart".to_owned());
            let crash = random.pick(&[Crash::Kill, Crash::Power]);
            paged.restart(crash)?;
            exempt.extend(compare::FORGOTTEN);
        }
        history.push(format!("{tick}: {action}"));
        play(&action, tick, &exempt, [&mut resident, &mut paged])
            .map_err(|failure| unexpected(format!("{failure}\nafter\n  {}", history.join("\n  "))))?;
    }
    Ok(paged)
}

fn play(action: &Action, tick: u64, exempt: &[&str], brokers: [&mut Broker; 2]) -> Result<(), Failure> {
    let [expected, actual] = brokers.map(|broker| {
        // A sweep can miss a partition that moves to or from disk meanwhile, so several run before each action.
        for early in [30, 15, 0] {
            broker.settle(tick * TICK - early);
        }
        let seen = action.play(broker)?;
        match broker.second() - tick * TICK {
            ..10 => Ok(seen),
            seconds => Err(unexpected(format!("the action and the work before it took {seconds} s"))),
        }
    });
    let differences = compare::differences(expected?, actual?, exempt);
    if differences.is_empty() { Ok(()) } else { Err(unexpected(differences.join("\n"))) }
}
