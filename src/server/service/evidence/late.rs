//! Evidence that comes with a refused acknowledgement.
//!
//! Its message may be out of reach of the lease by now: passed, in the lane, or somebody else's. What happened is known all the same,
//! and whoever says that it did not must be contradicted. So the operation is found by what the message asks for.

use comb_broker::evidence::TakeSteps;
use comb_broker::operation::Step;
use comb_broker::protocol::{AckItem, ContractQuery, Reference, StepRequest};
use comb_broker::query::MessageWork;

use super::identity::{Asker, Asking};
use crate::service::{Error, Service, read};

/// Records the evidence of these acknowledgements of a group, each with its transaction id. What was recorded already stays as it is.
///
/// # Errors
/// Nobody knows whether it was recorded.
pub(crate) async fn keep(service: &Service, group: &str, refused: Vec<(&str, AckItem)>) -> Result<(), Error> {
    let (mut steps, mut last_contract) = (Vec::new(), None);
    for (transaction_id, item) in refused {
        // One that names its operation was found by that.
        let sent = item.evidence.filter(|sent| sent.operation.is_none());
        let (Some(sent), Some(hash), Reference::Id(partition)) = (sent, item.hash, item.partition) else {
            continue;
        };
        let Some(known) = service.run(MessageWork::new(partition, hash)).await? else {
            continue;
        };
        let known = known.slice;
        let contract = match last_contract.take().filter(|(queue, _)| *queue == known.queue) {
            Some((_, contract)) => contract,
            None => {
                let query =
                    ContractQuery { queue: Some(known.queue.to_string()), group: Some(group.to_owned()) };
                service.run(query).await?.into_iter().next()
            }
        };
        if let Some(view) = &contract {
            let active = service.active_version((view.ids.0, view.changed)).await?;
            let mut asker = Asker::new(&active.version);
            let intent = read::one(service, known.piece.clone(), |entry| {
                let (offset, payload) = (known.first, entry.payload);
                asker.identify(&Asking { partition, offset, transaction_id: &transaction_id.into(), payload })
            });
            match intent.await {
                // What a damaged message asks for nobody can tell; the log names it.
                Err(error) if error.is_internal() => {}
                intent => {
                    let step = Step::Confirm { evidence: sent.evidence };
                    steps.push(StepRequest::new(intent?.operation, step, sent.owner));
                }
            }
        }
        last_contract = Some((known.queue.clone(), contract));
    }
    if !steps.is_empty() {
        service.run(TakeSteps::new(steps)).await?;
    }
    Ok(())
}
