//! A history as a value and as a word of text, so that one that fails can be made short and kept.
//!
//! A word is a seed (`44`), what is done to the files at the end, if anything (`37+FlipBit`), and the steps, if they are
//! not those that the seed draws (`44@1f.2e,33.4a`). Each step is where the chances of clients and disk begin, so it does
//! much the same without the steps before it. The last one is the end's.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;

use crate::damage::Hurt;
use crate::failure::{Failure, Invariant};
use crate::profile::{FEW_PARTITIONS, SMALL_MEMORY};
use crate::world::{Finished, World};

/// Where the chances of a step begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// Those of everything but the disk.
    pub clients: u64,
    /// Those of the disk.
    pub disk: u64,
}

/// A history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// What it is drawn from.
    pub seed: u64,
    /// What is done to its files.
    pub hurt: Option<Hurt>,
    /// Its steps and its end; `None`: as drawn.
    pub steps: Option<Vec<Step>>,
}

/// A history that fails.
#[derive(Clone, Debug)]
pub struct Broken {
    /// The history, with the steps up to the failure.
    pub history: History,
    /// What it is guilty of.
    pub failure: Failure,
}

impl History {
    /// What is played for a seed: its history, and for one in eleven what comes of every kind of damage.
    pub fn of(seed: u64) -> impl Iterator<Item = History> {
        let hurts = Hurt::ALL.into_iter().filter(move |_| seed.is_multiple_of(11)).map(Some);
        std::iter::once(None).chain(hurts).map(move |hurt| History { seed, hurt, steps: None })
    }

    /// Runs it.
    ///
    /// # Errors
    /// It fails.
    pub fn run(&self) -> Result<Finished, Box<Broken>> {
        if !(FEW_PARTITIONS..SMALL_MEMORY).contains(&self.seed) {
            return self.run_world();
        }
        let resident = if self.seed % 8 == 4 { 3 } else { 1 + self.seed as usize % 2 };
        match comb_broker::sim::with_few_partitions(resident, || self.run_world()) {
            (Ok(_), loads) if loads.blocking > 0 => {
                let failure = Failure::new(Invariant::Progress, "the storage thread waited for a partition");
                Err(Box::new(Broken { history: self.clone(), failure }))
            }
            (result, _) => result,
        }
    }

    fn run_world(&self) -> Result<Finished, Box<Broken>> {
        let mut world = World::new(self.seed);
        world.given.clone_from(&self.steps);
        let ended = catch_unwind(AssertUnwindSafe(|| match self.hurt {
            None => world.run(),
            Some(hurt) => world.run_damaged(hurt).map(|_| world.finished()),
        }));
        let failure = match ended {
            Ok(Ok(finished)) => return Ok(finished),
            Ok(Err(failure)) => failure,
            Err(panic) => Failure::new(Invariant::Panic, said(panic.as_ref())),
        };
        let steps = Some(std::mem::take(&mut world.taken));
        Err(Box::new(Broken { history: History { steps, ..self.clone() }, failure }))
    }
}

pub(crate) fn said(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without words")
}

impl Broken {
    /// Leaves out steps as long as the same line of the oracle finds the same rule broken: halves first, then ever
    /// smaller stretches, and all of that until nothing can go any more. `run`: mostly `History::run`.
    #[must_use]
    pub fn shrunk(mut self, run: impl Fn(&History) -> Result<Finished, Box<Broken>>) -> Broken {
        let mut before = usize::MAX;
        while self.len() < before {
            before = self.len();
            let mut stretch = self.len().div_ceil(2);
            while stretch > 0 {
                let mut from = 0;
                while from < self.len() {
                    match self.without(from, stretch, &run) {
                        Some(shorter) => self = shorter,
                        None => from += stretch.div_ceil(4),
                    }
                }
                stretch /= 2;
            }
        }
        self
    }

    /// Steps before its end.
    #[must_use]
    pub fn len(&self) -> usize {
        self.history.steps.as_ref().map_or(0, |steps| steps.len().saturating_sub(1))
    }

    /// Whether it fails without any step.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn without(
        &self,
        from: usize,
        stretch: usize,
        run: impl Fn(&History) -> Result<Finished, Box<Broken>>,
    ) -> Option<Broken> {
        let mut history = self.history.clone();
        let end = (from + stretch).min(self.len());
        history.steps.as_mut()?.drain(from..end);
        let shorter = run(&history).err()?;
        let alike = |one: &Failure| (one.invariant, one.place);
        (alike(&shorter.failure) == alike(&self.failure) && shorter.len() < self.len()).then_some(*shorter)
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.seed)?;
        if let Some(hurt) = self.hurt {
            write!(f, "+{hurt:?}")?;
        }
        for (index, step) in self.steps.iter().flatten().enumerate() {
            write!(f, "{}{:x}.{:x}", if index == 0 { '@' } else { ',' }, step.clients, step.disk)?;
        }
        Ok(())
    }
}

impl FromStr for History {
    type Err = String;

    fn from_str(word: &str) -> Result<History, String> {
        let (head, steps) = word.split_once('@').map_or((word, None), |(head, steps)| (head, Some(steps)));
        let (seed, hurt) = head.split_once('+').map_or((head, None), |(seed, hurt)| (seed, Some(hurt)));
        let known = |name: &str| Hurt::ALL.into_iter().find(|hurt| format!("{hurt:?}") == name);
        let hurt = hurt
            .map(|name| known(name).ok_or_else(|| format!("{name:?} is not a kind of corruption")))
            .transpose()?;
        let hex = |text: &str| u64::from_str_radix(text, 16).map_err(|error| format!("{text:?}: {error}"));
        let step = |text: &str| {
            let (clients, disk) = text.split_once('.').ok_or_else(|| format!("{text:?} is not a step"))?;
            Ok::<_, String>(Step { clients: hex(clients)?, disk: hex(disk)? })
        };
        let steps = steps.map(|steps| steps.split(',').map(step).collect()).transpose()?;
        let seed = seed.parse().map_err(|error| format!("{seed:?} is not a seed: {error}"))?;
        Ok(History { seed, hurt, steps })
    }
}
