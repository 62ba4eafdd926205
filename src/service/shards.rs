//! A shard's map, and the checks of ownership that run before a request reaches the storage thread.

use std::sync::Arc;

use super::{Error, ErrorKind, Service};
pub(crate) use crate::broker::delivery::registration::{GroupStart, RegisterGroup};
use crate::broker::protocol::{RequestError, WrongShard};
use crate::broker::shards::{Assign, ReadAssignment};
pub(crate) use crate::broker::staging::ownership::Parts;
use crate::format::delta::StartPolicy;
use crate::shards::{Assignment, id_of_log};

impl Service {
    /// The id that a map needs for this log.
    pub(crate) fn shard_id(&self) -> Result<String, Error> {
        Ok(id_of_log(self.handle()?.log()))
    }

    /// Differs between two running copies of one directory, which have the same id.
    pub(crate) fn instance(&self) -> Result<String, Error> {
        let ids = self.handle()?.ids();
        Ok(format!("{:016x}", self.status.instance.get_or_init(|| ids.random_u64())))
    }

    /// The durable number and map.
    pub(crate) async fn assignment(&self) -> Result<Option<Arc<Assignment>>, Error> {
        self.run(ReadAssignment).await
    }

    /// Stores a map. `ephemeral` names the ephemeral queues in memory.
    pub(crate) async fn assign(&self, new: Assignment, ephemeral: Vec<String>) -> Result<(), Error> {
        new.map.validate().map_err(Error::bad_request)?;
        self.run(Assign { new: Arc::new(new), ephemeral }).await
    }

    pub(crate) async fn register_group(&self, task: RegisterGroup) -> Result<Option<StartPolicy>, Error> {
        super::names::check_names(&task.queue, "", &task.group, self.config.limits.name_bytes)?;
        self.run(task).await
    }

    /// Rejects a name that is not pinned to this shard. The error has no map, which may not be durable yet.
    pub(crate) fn check_pinned(&self, name: &str, feature: &str) -> Result<(), Error> {
        let Some(own) = self.status.assignment() else { return Ok(()) };
        Parts::check(&own, |parts| parts.pinned(name, feature))
            .map_err(|error| Error::from(error).without("map"))
    }

    /// Rejects a request for another shard. `expected` is its `Comb-Shard` header.
    pub(crate) fn check_addressee(
        &self,
        own: Option<&Arc<Assignment>>,
        expected: Option<&[u8]>,
        writes: bool,
    ) -> Result<(), Error> {
        if let Some(own) = own.filter(|_| writes || expected.is_some())
            && !own.is_active(self.handle()?.log())
        {
            let text = format!(
                "this is a restored copy of shard {}, and its map may be outdated or lead to another deployment; run \
                 `combctl shards rejoin`",
                own.shard
            );
            return Err(Error::new(ErrorKind::Unavailable, "shard_inactive", text).retry_in(Some(5)));
        }
        let Some(expected) = expected else { return Ok(()) };
        let named = str::from_utf8(expected).ok().and_then(|text| text.split_once('/'));
        let text = match (own, named.and_then(|(id, version)| Some((id, version.parse::<u64>().ok()?)))) {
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
        };
        Err(RequestError::WrongShard(Box::new(WrongShard { text, own: own.cloned(), owner: None })).into())
    }
}
