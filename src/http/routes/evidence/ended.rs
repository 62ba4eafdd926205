//! Reports the contracts that end because their consumer group or queue is deleted.

use std::time::Duration;

use serde_json::{Value, json};

use crate::broker::protocol::evidence::{ContractQuery, ContractView};
use crate::http::App;
use crate::service::Error;

/// The contracts that a deletion is about to end.
#[derive(Default)]
pub(crate) struct EndingContracts(Vec<(ContractView, Value)>);

impl EndingContracts {
    /// Call before the deletion.
    pub(crate) async fn find(
        app: &App,
        queue: Option<&str>,
        group: Option<&str>,
    ) -> Result<EndingContracts, Error> {
        if app.meters().contracts.get() == 0 {
            return Ok(EndingContracts::default());
        }
        let query = ContractQuery { queue: queue.map(str::to_owned), group: group.map(str::to_owned) };
        let views = app.within(Duration::ZERO, app.handle()?.contracts(query)).await?;
        let documents = app.contract_documents(&views).await?;
        Ok(EndingContracts(views.into_iter().zip(documents).collect()))
    }

    /// Logs them and adds them to the response, each in the form that `PUT` accepts.
    pub(crate) fn report(&self, response: &mut Value) {
        let Some(response) = response.as_object_mut().filter(|_| !self.0.is_empty()) else { return };
        for (view, _) in &self.0 {
            tracing::warn!(queue = ?view.queue, group = ?view.group, "a contract ended because its consumer group or queue was deleted");
        }
        let ended = self.0.iter().map(|(view, document)| {
            json!({"queue": &*view.queue, "group": &*view.group, "version": view.version, "contract": document})
        });
        response.insert("contractsEnded".to_owned(), ended.collect());
        let warning = "the contracts in contractsEnded ended with this deletion: a new group of the same name accepts acks \
                       without evidence until you PUT its contract again";
        response.insert("warning".to_owned(), warning.into());
    }
}
