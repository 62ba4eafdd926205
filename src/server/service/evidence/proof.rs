//! Evidence as an acknowledgement carries it.

use comb_broker::protocol::AckEvidence;
use comb_storage::types::OperationId;

use super::steps::{evidence, proof};
use crate::service::Error;
use crate::service::json::{Count, Text, envelope, given};
use crate::service::names::uuid;

envelope!(
    /// Evidence in an ack. Without `operationId` it applies to the message's operation. It is kept even if the ack is
    /// rejected. A `completed` ack without a required local commit gets `local_commit_missing`, and a failure ack of
    /// a proven effect gets `effect_exists`. An ack that waits for an earlier message has `pending`, and commits by
    /// itself if that message is proven during the lease. An unproven `completed` ack, also in a transaction that
    /// rolls back, sets `ackedWithoutEvidenceAt` on its operation and the unproven ones before it, unless they have a
    /// handoff or this worker's denial. An `attempt`, `handoff`, `confirm` or `retry` ack during the lease withdraws
    /// that; otherwise they become indeterminate with the reason `ack_without_evidence`.
    strict Proof {
        /// The operation's id.
        "operationId" operation: Option<Text<'a>>,
        /// The provider's id of the result, such as a charge id.
        "resultId" result: Option<Text<'a>>,
        /// The system that reported the result.
        "source" source: Option<Text<'a>>,
        /// When the result was observed.
        "observedAt" observed: Option<Text<'a>> => {"format": "date-time"},
        /// The operation's fence, as last seen by the caller.
        "fence" fence: Option<Count>,
        /// Returned by `reserve`, `claim` and a pop with `reserve=true`.
        "ownerToken" token: Option<Text<'a>>,
        /// The application has stored the result. Without `ownerToken`, the evidence reports nothing else.
        "localCommit" local_commit: Option<bool>,
    }
);

impl Proof<'_> {
    /// The command's form of it. `at`: where the acknowledgement stands, for errors.
    pub(crate) fn evidence(&self, at: std::fmt::Arguments<'_>) -> Result<AckEvidence, Error> {
        let operation = given(&self.operation).map(|text| {
            uuid(text)
                .map(OperationId)
                .ok_or_else(|| Error::bad_request(format!("{at}evidence: operationId is not a valid id")))
        });
        let owner = given(&self.token).zip(self.fence.flatten());
        Ok(AckEvidence {
            operation: operation.transpose()?,
            evidence: evidence(&format_args!("{at}evidence: "), &self.result, &self.source, &self.observed)?,
            owner: owner.and_then(|(token, Count(fence))| proof(token, fence)),
            local_commit: self.local_commit.flatten() == Some(true),
        })
    }
}
