//! Reads the operations of a consumer group, and marks their steps.

use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::message::{Action, Delivery, Operation, Step};
use crate::subscription::{Session, Subscription};
use crate::transport::{escape, segment};

#[derive(Deserialize)]
pub(crate) struct Page<T = Operation> {
    pub(crate) operations: Vec<T>,
    pub(crate) next: Option<String>,
}

#[derive(Deserialize)]
struct Links {
    queue: String,
    #[serde(default)]
    messages: Vec<Link>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Link {
    partition_id: String,
    transaction_id: String,
    message_id: String,
}

async fn read<T: DeserializeOwned>(session: &Session, path: &str) -> Result<Option<T>, Error> {
    match session.request(Method::GET, path, ()).await {
        Err(Error::Rejected { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// Reads a message of the operation without a lease. `None` if the daemon retains none.
pub(crate) async fn message_of(session: &Session, operation: &Operation) -> Result<Option<Delivery>, Error> {
    let Some(Links { queue, messages }) =
        read(session, &format!("/api/v1/operations/{}", operation.id)).await?
    else {
        return Ok(None);
    };
    for link in messages {
        let id = segment(&link.transaction_id);
        let stored =
            read::<Delivery>(session, &format!("/api/v1/messages/{}/{id}", link.partition_id)).await?;
        // A later message can have the same transaction id.
        if let Some(mut stored) = stored.filter(|stored| stored.id == link.message_id) {
            (stored.queue, stored.delivery_attempt) = (queue, 1);
            return Ok(Some(stored));
        }
    }
    Ok(None)
}

/// The operations of one consumer group.
pub(crate) struct Ledger {
    list: String,
    /// The effect has a `confirmed` step.
    pub(crate) commits: bool,
    /// The effect has a `failed` step.
    pub(crate) concludes: bool,
}

impl Ledger {
    pub(crate) fn new(
        Subscription { queue, group, .. }: &Subscription,
        commits: bool,
        concludes: bool,
    ) -> Ledger {
        let list = format!("/api/v1/operations?queue={}&group={}", escape(queue), escape(group));
        Ledger { list, commits, concludes }
    }

    pub(crate) async fn page(&self, session: &Session, query: &str) -> Result<Page, Error> {
        session.request(Method::GET, &format!("{}&{query}", self.list), ()).await
    }

    /// Makes the operation wait for the `confirmed` and `failed` steps, whatever its contract says.
    pub(crate) fn marked(&self, step: Step) -> Step {
        let is_denial = matches!(step.action, Action::Deny { .. } | Action::Postpone { .. });
        let may_fail = is_denial || matches!(step.action, Action::Attempt { .. } | Action::Lookup { .. });
        Step {
            require_local_commit: self.commits && !is_denial,
            require_failure_step: self.concludes && may_fail,
            ..step
        }
    }
}
