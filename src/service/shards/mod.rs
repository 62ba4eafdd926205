//! A shard's map, and the checks of ownership that run before a request reaches the storage thread.

pub(crate) mod peers;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Error, ErrorKind, Service};
pub(crate) use crate::broker::delivery::registration::{GroupStart, RegisterGroup};
use crate::broker::evidence::request::{Action, AnyStep};
use crate::broker::operation::steps::Step;
use crate::broker::protocol::{RequestError, WrongShard};
pub(crate) use crate::broker::runtime::shard_status::{Stray, Verdict};
pub(crate) use crate::broker::shards::Assign;
use crate::broker::shards::membership::ReadShard;
pub(crate) use crate::broker::shards::membership::{Membership, ShardState};
pub(crate) use crate::broker::staging::ownership::Parts;
use crate::format::attribute::shards::Activity;
use crate::format::delta::StartPolicy;

/// How long a pop under a contract waits for another shard's confirmation, before it returns nothing.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);

impl Service {
    /// Differs between two running copies of one directory, which have the same id.
    pub(crate) fn instance(&self) -> Result<String, Error> {
        let ids = self.handle()?.ids();
        Ok(format!("{:016x}", self.status.instance.get_or_init(|| ids.random_u64())))
    }

    /// The durable state, once this run has compared it with the other shards.
    pub(crate) async fn shard_state(&self) -> Result<ShardState, Error> {
        self.check_ready()?;
        let compared = self.status.shard.wait_for(|verdict| *verdict != Verdict::Checking);
        self.in_time(tokio::time::timeout(self.patience(), compared).await.map(Ok::<_, Error>))?;
        self.run(ReadShard).await
    }

    /// Stores a map.
    pub(crate) async fn assign(&self, task: Assign) -> Result<(), Error> {
        task.new.map.validate().map_err(Error::bad_request)?;
        let is_current = self.run(task).await?;
        if is_current {
            self.status.shard.contradicted_until_us.store(0, Ordering::Release);
        }
        self.status.shard.decide(Verdict::Current, |_| is_current);
        // The certificates to trust may have changed.
        self.status.shard.peers.lock().iter_mut().for_each(|peer| peer.has_restarted = true);
        self.status.shard.changed.notify_one();
        Ok(())
    }

    pub(crate) async fn register_group(&self, task: RegisterGroup) -> Result<Option<StartPolicy>, Error> {
        super::names::check_names(&task.queue, "", &task.group, self.config.limits.name_bytes)?;
        self.run(task).await
    }

    /// Rejects a name that is not pinned to this shard. The error has no map, which may not be durable yet.
    pub(crate) fn check_pinned(&self, name: &str, feature: &str) -> Result<(), Error> {
        let Some(own) = self.status.shard.membership() else { return Ok(()) };
        Parts::check(&own.assignment, |parts| parts.pinned(name, feature))
            .map_err(|error| Error::from(error).without("map"))
    }

    /// Whether messages under a contract may be delivered. It waits briefly, so that workers do not poll in a tight loop.
    pub(super) async fn may_deliver_operations(&self) -> bool {
        let confirmed = self.status.shard.wait_for(|verdict| *verdict == Verdict::Current);
        let _ = tokio::time::timeout(CONFIRMATION_WAIT, confirmed).await;
        !self.status.shard.holds_attempts()
    }

    /// Rejects steps that would allow an effect, unless this daemon is known to be its shard.
    pub(super) fn check_may_attempt(&self, steps: &[AnyStep]) -> Result<(), Error> {
        let is_attempt = |step: &AnyStep| matches!(step.action, Action::Transition(Step::Attempt { .. }));
        if !self.status.shard.holds_attempts() || !steps.iter().any(is_attempt) {
            return Ok(());
        }
        let text = "no other shard has confirmed that this one is current, so nothing was recorded; see `combctl status`";
        Err(Error::new(ErrorKind::Unavailable, "shard_unconfirmed", text).retry_in(Some(1)))
    }

    /// Rejects a request for another shard. `expected` is its `Comb-Shard` header.
    pub(crate) fn check_addressee(
        &self,
        own: Option<&Membership>,
        expected: Option<&[u8]>,
        writes: bool,
    ) -> Result<(), Error> {
        let named = expected.and_then(|header| {
            let (id, version) = str::from_utf8(header).ok()?.split_once('/')?;
            Some((id, version.parse::<u64>().ok()?))
        });
        let assignment = own.map(|own| &own.assignment);
        let redirect = |text| {
            let wrong = WrongShard { text, own: assignment.map(Arc::clone), owner: None };
            Err(RequestError::WrongShard(Box::new(wrong)).into())
        };
        if (writes || expected.is_some())
            && let Some(cause) = self.status.shard.inactivity(own)
        {
            match own.map(|own| (own.activity, named.is_some_and(|(id, _)| id == own.id))) {
                // Only `combctl` knows the id so far.
                Some((Activity::Joining, true)) => {}
                // Its map is the one that has replaced it.
                Some((Activity::Replaced, _)) if expected.is_some() => return redirect(cause),
                _ => {
                    return Err(Error::new(ErrorKind::Unavailable, "shard_inactive", cause).retry_in(Some(5)));
                }
            }
        }
        let Some(expected) = expected else { return Ok(()) };
        redirect(match (assignment, named) {
            (_, None) if expected != b"none" => {
                return Err(Error::bad_request("the header Comb-Shard must be `none` or ID/VERSION"));
            }
            (None, None) => return Ok(()),
            (Some(own), Some((id, version))) if id == own.id() && version >= own.map.version => return Ok(()),
            (None, Some((id, _))) => format!(
                "the client expects the shard with the id {id:?}, but this daemon is not a shard; check its data directory \
                 and run `combctl shards status`"
            ),
            (Some(own), Some((id, _))) if id != own.id() => format!(
                "the client expects the shard with the id {id:?}, but this is shard {} of the deployment {}; run \
                 `combctl shards status`",
                own.shard, own.map.deployment
            ),
            (Some(own), _) => format!("route the request with version {} of the shard map", own.map.version),
        })
    }
}
