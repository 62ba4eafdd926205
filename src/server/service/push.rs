//! Stores a push batch, and compares its duplicates with their originals.

use std::collections::BTreeMap;
use std::pin::pin;

use comb_broker::protocol::{ItemPosition, Pushed};
pub(crate) use comb_broker::protocol::{PushGroup, PushVerdict};
use comb_broker::queue::{BatchHandling, CheckPush, CombinedPush};
pub(crate) use comb_storage::types::is_automatic;
use smol_str::SmolStr;
use tokio::time::Instant;

use super::batch::{Place, PushBatch};
use super::duplicates::{Differences, has_duplicates};
use super::{Error, Service};

/// The result of a push.
#[derive(Default)]
pub(crate) struct Stored {
    /// By group and item; see [`verdict`].
    pub(crate) verdicts: Vec<Vec<PushVerdict>>,
    pub(crate) differences: Differences,
    pub(crate) chosen: BTreeMap<ItemPosition, SmolStr>,
}

impl Stored {
    /// The partition that holds a message, if `autoPartitions` chose it.
    pub(crate) fn partition(&self, place: &Place<'_>) -> Option<&str> {
        self.chosen.get(&(place.group, place.item)).map(SmolStr::as_str)
    }
}

impl Service {
    /// Stores a finished `PushBatch`. `payloads` lists all payloads in request order, and is called only to compare duplicates.
    /// A caller that has freed them returns none, which suffices if the request repeats none of its own ids.
    pub(crate) async fn push<'a>(
        &self,
        groups: Vec<PushGroup>,
        places: &[Place<'_>],
        payloads: impl FnOnce() -> Result<Vec<&'a str>, Error>,
    ) -> Result<Stored, Error> {
        if groups.is_empty() {
            return Ok(Stored::default());
        }
        let storing = pin!(self.handle()?.store(groups));
        let Pushed { verdicts, chosen, duplicates } =
            self.timed(&self.meters().requests.push_us, storing).await?;
        if !has_duplicates(&verdicts) {
            return Ok(Stored { verdicts, differences: Differences::default(), chosen });
        }
        let decoded: Vec<String>;
        let mut payloads: Vec<&str> = payloads()?;
        if payloads.is_empty() {
            let decode = |place: &Place<'_>| self.payload_of(duplicates.get(&(place.group, place.item))?);
            decoded =
                places.iter().map(|place| decode(place).map(|(_, it)| it).unwrap_or_default()).collect();
            payloads = decoded.iter().map(String::as_str).collect();
        }
        drop(duplicates);
        // Boxed, so that this rare case does not enlarge the future of every push.
        let differences = Box::pin(self.compare_pushes(places, &verdicts, &payloads)).await?;
        Ok(Stored { verdicts, differences, chosen })
    }

    /// Compares a finished `PushBatch` with the stored messages as `push` does, but stores no message.
    pub(crate) async fn check_push(
        &self,
        groups: Vec<PushGroup>,
        places: &[Place<'_>],
        payloads: &[&str],
    ) -> Result<(Vec<BatchHandling>, Stored), Error> {
        let (handling, verdicts) = self.run(CheckPush::new(groups)).await?;
        let differences = self.compare_pushes(places, &verdicts, payloads).await?;
        Ok((handling, Stored { verdicts, differences, chosen: BTreeMap::new() }))
    }

    /// Queues the pushes of several requests at once. Those without a result were not stored.
    pub(crate) fn push_combined(
        &self,
        pushes: CombinedPush,
    ) -> impl Future<Output = Result<CombinedPush, Error>> + use<> {
        let storing = self.handle().and_then(|handle| Ok(handle.push_combined(pushes)?));
        let (service, began) = (self.clone(), Instant::now());
        async move {
            match tokio::time::timeout_at(began + service.patience(), storing?).await {
                Ok(Err(error)) if error.is_storage_full() => Ok(CombinedPush::default()),
                result => {
                    let stored = service.in_time(result)?;
                    let took = began.elapsed();
                    for _ in stored.results.iter().filter(|result| !matches!(result, Ok(None))) {
                        service.note_latency(&service.meters().requests.push_us, took);
                    }
                    Ok(stored)
                }
            }
        }
    }

    pub(crate) fn push_batch(&self) -> Result<PushBatch<'_>, Error> {
        Ok(PushBatch::new(self.handle()?, &self.config.limits))
    }
}

/// The verdict of one item.
///
/// # Errors
/// An internal error when the broker answered fewer verdicts than there are items, which is a fault of the daemon.
pub(crate) fn verdict(verdicts: &[Vec<PushVerdict>], place: &Place<'_>) -> Result<PushVerdict, Error> {
    verdicts
        .get(place.group)
        .and_then(|group| group.get(place.item))
        .copied()
        .ok_or_else(|| Error::internal("the broker did not return a result for every item"))
}
