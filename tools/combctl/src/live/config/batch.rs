//! The request that changes policies and existing queues in one commit.

use serde::Serialize;
use serde_json::{Value, json};

use super::file::Table;
use super::{warn_once, warnings_about};
use crate::failure::Failure;
use crate::live::print::{rows, text};
use crate::live::{Client, Route};

const QUEUES_PER_PREVIEW: usize = 2000;

#[derive(Default, Serialize)]
pub(super) struct Batch {
    /// Null deletes a policy.
    pub(super) policies: Table,
    pub(super) queues: Vec<Value>,
}

fn route() -> Route {
    Route::api(&["configure", "batch"])
}

impl Batch {
    /// The effect, with its `queues` by name. `None` if there are no policies.
    pub(super) fn preview(&self, client: &Client) -> Result<Option<Value>, Failure> {
        if self.policies.is_empty() {
            return Ok(None);
        }
        let mut by_name = Table::new();
        let (mut rest, mut listed) = (self.queues.as_slice(), Vec::new());
        // A long list is previewed in parts. The queues that change stay listed, so the last part has the whole effect.
        loop {
            let (part, later) = rest.split_at(rest.len().min(QUEUES_PER_PREVIEW));
            listed.extend(part);
            let body = json!({"policies": self.policies, "queues": listed});
            let mut effect: Value = client.query(&route().with("dryRun", true), &body)?;
            by_name
                .extend(rows(&effect["queues"]).iter().map(|it| (text(&it["queue"]).to_owned(), it.clone())));
            if later.is_empty() {
                effect["queues"] = by_name.into();
                return Ok(Some(effect));
            }
            let is_changed =
                |queue: &Value| queue["exists"] == true && !rows(&queue["ownChanges"]).is_empty();
            listed.retain(|body: &&Value| by_name.get(text(&body["queue"])).is_some_and(is_changed));
            rest = later;
        }
    }

    pub(super) fn apply(&self, client: &Client) -> Result<(), Failure> {
        let response = client.post(&route(), json!(self)).map_err(|failure| {
            failure
                .note("the policies and existing queues change together or not at all; apply the file again")
        })?;
        let policies =
            self.policies.keys().map(|name| ("policy", name.as_str(), &response["policies"][name]));
        let queues = rows(&response["queues"]).iter().map(|queue| ("queue", text(&queue["queue"]), queue));
        for (kind, name, result) in policies.chain(queues) {
            warnings_about(&format!("{kind} {name:?}"), result).for_each(|warning| warn_once(&warning));
        }
        Ok(())
    }
}
