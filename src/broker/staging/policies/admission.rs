//! Checks the growth that a request asks for against the quotas of its teams.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use comb_storage::format::attribute::{ByQuota, Quota};
use comb_storage::format::row::Space;
use smallvec::SmallVec;

use super::{ActivePolicy, PolicyId, PolicyIds, owner_of};
use crate::protocol::BrokerError;
use crate::protocol::error::QuotaExceeded;
use crate::staging::Staging;
use crate::staging::rows::TableFull;

/// A request that finishes a team's own messages may exceed its quotas by this fraction, so that pipelines can drain.
const DRAIN_ALLOWANCE_DIVISOR: u64 = 10;

/// What a request adds to each team.
#[derive(Default)]
pub(crate) struct Demand {
    growth: SmallVec<[(PolicyId, ByQuota<u64>); 2]>,
    /// The teams whose messages it finishes.
    pub(crate) drained: PolicyIds,
}

impl Demand {
    pub(crate) fn add(&mut self, policies: &[PolicyId], quota: Quota, amount: u64) {
        for team in policies {
            if !self.growth.iter().any(|(id, _)| id == team) {
                self.growth.push((*team, ByQuota::default()));
            }
            self.growth
                .iter_mut()
                .filter(|(id, _)| id == team)
                .for_each(|(_, growth)| growth[quota] += amount);
        }
    }
}

/// Keeps admitted growth from other requests until it is dropped.
#[derive(Debug)]
pub(crate) struct QuotaHold(Arc<ByQuota<AtomicU64>>, ByQuota<u64>);

impl Drop for QuotaHold {
    fn drop(&mut self) {
        for quota in Quota::ALL.into_iter().filter(|quota| self.1[*quota] > 0) {
            self.0[quota].fetch_sub(self.1[quota], Ordering::Relaxed);
        }
    }
}

impl Staging<'_> {
    fn demanded<'d>(
        &'d self,
        demand: &'d Demand,
    ) -> impl Iterator<Item = (PolicyId, &'d ActivePolicy, &'d ByQuota<u64>)> {
        demand.growth.iter().filter_map(|(id, growth)| Some((*id, self.policies.policies.get(id)?, growth)))
    }

    fn first_exceeded<'d>(&'d self, demand: &'d Demand) -> Option<(&'d ActivePolicy, QuotaExceeded)> {
        self.demanded(demand).find_map(|(id, team, growth)| {
            Quota::ALL.into_iter().rev().filter(|quota| growth[*quota] > 0).find_map(|quota| {
                let (limit, incoming) = (team.limit(quota)?, growth[quota]);
                let used = match quota {
                    Quota::Contracts => self.policies.contracts(self.state).get(&id).copied().unwrap_or(0),
                    _ => team.used[quota] + team.reserved[quota].load(Ordering::Relaxed),
                };
                let is_draining = quota != Quota::Queues && demand.drained.contains(&id);
                let allowance = if is_draining { limit / DRAIN_ALLOWANCE_DIVISOR } else { 0 };
                (used + incoming > limit.saturating_add(allowance)).then(|| {
                    (
                        team,
                        QuotaExceeded { policy: team.rule.policy.name.clone(), quota, used, incoming, limit },
                    )
                })
            })
        })
    }

    pub(crate) fn fits_quotas(&self, demand: &Demand) -> bool {
        self.first_exceeded(demand).is_none()
    }

    /// Whether the request should yield until the usage of one of its teams is known.
    pub(crate) fn awaits_measurement(&self, demand: &Demand) -> bool {
        self.demanded(demand).any(|(_, team, _)| self.now < team.waits_until && team.is_measuring())
    }

    pub(crate) fn admit_demand(&self, demand: &Demand) -> Result<(), BrokerError> {
        let Some((team, exceeded)) = self.first_exceeded(demand) else { return Ok(()) };
        team.rejections.set(team.rejections.get() + 1);
        team.last_rejection[exceeded.quota].set(Some(self.now));
        team.is_watched.set(true);
        Err(BrokerError::QuotaExceeded(Box::new(exceeded)))
    }

    pub(crate) fn hold_quotas(&self, demand: &Demand) -> Vec<QuotaHold> {
        let hold = |(_, team, growth): (_, &ActivePolicy, &ByQuota<u64>)| {
            for quota in Quota::ALL.into_iter().filter(|quota| growth[*quota] > 0) {
                team.reserved[quota].fetch_add(growth[quota], Ordering::Relaxed);
            }
            QuotaHold(Arc::clone(&team.reserved), *growth)
        };
        self.demanded(demand).map(hold).collect()
    }

    /// Admits a new queue of this name, or a new contract in it.
    pub(crate) fn admit_one(&self, quota: Quota, queue: &str) -> Result<(), BrokerError> {
        let mut demand = Demand::default();
        demand.add(&self.policies.matching(queue), quota, 1);
        self.admit_demand(&demand)
    }

    /// Admits writes to distinct rows, each given as its key and its new memory size, which is 0 for a removal.
    pub(crate) fn check_row_quotas<'k>(
        &self,
        space: Space,
        writes: impl Iterator<Item = (&'k [u8], u64)>,
    ) -> Result<(), TableFull> {
        if self.policies.is_empty() {
            return Ok(());
        }
        let mut sums: BTreeMap<(PolicyId, Quota), (u64, u64)> = BTreeMap::new();
        for (key, bytes) in writes {
            let Some((quota, name)) = owner_of(space, key) else { continue };
            for team in self.policies.matching(name) {
                let (added, freed) = sums.entry((team, quota)).or_default();
                *added += bytes;
                *freed += self.state.rows(space).get(key).map_or(0, |row| row.memory_bytes());
            }
        }
        let mut demand = Demand::default();
        for ((team, quota), (added, freed)) in sums {
            demand.add(&[team], quota, added.saturating_sub(freed));
        }
        self.admit_demand(&demand).map_err(|error| TableFull {
            space,
            used: 0,
            limit: 0,
            process: Some(error),
        })
    }
}
