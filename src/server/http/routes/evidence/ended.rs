//! Reports the contracts that end because their consumer group or queue is deleted.

use crate::http::App;
use crate::service::Error;
use crate::service::evidence::contract::terms;
use crate::service::evidence::contracts::{ContractQuery, ContractView};
use crate::service::evidence::model::{EndedContract, EndedContracts};

/// The contracts that a deletion is about to end.
#[derive(Default)]
pub(crate) struct EndingContracts(Vec<ContractView>);

impl EndingContracts {
    /// Call before the deletion.
    pub(crate) async fn find(
        app: &App,
        queue: Option<&str>,
        group: Option<&str>,
    ) -> Result<EndingContracts, Error> {
        if !app.status.has_contracts() {
            return Ok(EndingContracts::default());
        }
        let query = ContractQuery { queue: queue.map(str::to_owned), group: group.map(str::to_owned) };
        app.contracts(query).await.map(EndingContracts)
    }

    /// Logs them and returns them for the response, each in the form that `PUT` accepts.
    pub(crate) fn report(&self) -> EndedContracts<'_> {
        for view in &self.0 {
            tracing::warn!(queue = ?view.queue, group = ?view.group, "a contract ended because its consumer group or queue was deleted");
        }
        let ended = self.0.iter().map(|view| EndedContract {
            queue: &view.queue,
            group: &view.group,
            version: view.version,
            contract: terms(&view.contract),
        });
        let warning = "the contracts in contractsEnded ended with this deletion: a new group of the same name accepts acks \
                       without evidence until you PUT its contract again";
        EndedContracts { contracts_ended: ended.collect(), warning: (!self.0.is_empty()).then_some(warning) }
    }
}
