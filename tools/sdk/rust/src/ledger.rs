//! Builds operation steps in the form that the daemon supports.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::error::Error;
use crate::message::{Operation, Step};
use crate::subscription::{Session, Subscription};
use crate::transport::escape;

pub(crate) const UPGRADE: &str =
    "needs a daemon of version 0.3.0 or later, and in a cluster all members; upgrade, or do without it";

#[derive(Deserialize)]
pub(crate) struct Page<T = Operation> {
    pub(crate) operations: Vec<T>,
    pub(crate) next: Option<String>,
    #[serde(default)]
    warnings: Vec<IgnoredAny>,
}

/// The operations of one consumer group.
pub(crate) struct Ledger {
    list: String,
    /// The effect has a `confirmed` step.
    pub(crate) commits: bool,
    is_current: AtomicBool,
}

impl Ledger {
    pub(crate) fn new(Subscription { queue, group, .. }: &Subscription, commits: bool) -> Ledger {
        let list = format!("/api/v1/operations?queue={}&group={}", escape(queue), escape(group));
        Ledger { list, commits, is_current: AtomicBool::new(false) }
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

    pub(crate) async fn await_upgrade(&self, session: &Session) -> Result<(), Error> {
        while !self.is_current() {
            tokio::time::sleep(Duration::from_secs(10)).await;
            self.detect(session).await?;
        }
        Ok(())
    }

    /// Makes the operation wait for the `confirmed` step, whatever its contract says.
    pub(crate) fn marked(&self, step: Step) -> Step {
        Step { require_local_commit: self.commits, ..step }
    }
}
