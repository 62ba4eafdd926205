//! Builds operation steps in the form that the daemon supports.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::error::Error;
use crate::message::{Action, Delivery, Operation, Step};
use crate::subscription::{Session, Subscription};
use crate::transport::{escape, segment};

pub(crate) const UPGRADE: &str =
    "needs a daemon of version 0.3.0 or later, and in a cluster all members; upgrade, or do without it";

#[derive(Deserialize)]
pub(crate) struct Page<T = Operation> {
    pub(crate) operations: Vec<T>,
    pub(crate) next: Option<String>,
    #[serde(default)]
    warnings: Vec<IgnoredAny>,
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
        let Ok(id) = segment(&link.transaction_id) else { continue };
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
    is_current: AtomicBool,
}

impl Ledger {
    pub(crate) fn new(
        Subscription { queue, group, .. }: &Subscription,
        commits: bool,
        concludes: bool,
    ) -> Ledger {
        let list = format!("/api/v1/operations?queue={}&group={}", escape(queue), escape(group));
        Ledger { list, commits, concludes, is_current: AtomicBool::new(false) }
    }

    /// Whether the daemon has the steps that were added in 0.3.0.
    pub(crate) fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    pub(crate) async fn page(&self, session: &Session, query: &str) -> Result<Page, Error> {
        session.request(Method::GET, &format!("{}&{query}", self.list), ()).await
    }

    pub(crate) async fn detect(&self, session: &Session) -> Result<(), Error> {
        match self.page(session, "awaiting=recheck&limit=1").await {
            // An older daemon names the parameter in a warning.
            Ok(page) => self.is_current.store(page.warnings.is_empty(), Ordering::Relaxed),
            Err(Error::Rejected { code, .. }) if code == "cluster_upgrade_pending" => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(crate) async fn has_failure_step(&self, session: &Session) -> Result<bool, Error> {
        match self.page(session, "awaiting=failure_step&limit=1").await {
            Err(Error::Rejected { code, .. }) if code == "cluster_upgrade_pending" => Ok(false),
            Err(error) if error.status() == Some(400) => Ok(false),
            page => page.map(|_| self.is_current()),
        }
    }

    pub(crate) async fn await_upgrade(&self, session: &Session) -> Result<(), Error> {
        while !self.is_current() {
            tokio::time::sleep(Duration::from_secs(10)).await;
            self.detect(session).await?;
        }
        Ok(())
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
