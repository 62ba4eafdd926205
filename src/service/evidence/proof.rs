//! Evidence as an acknowledgement carries it.

use super::steps::{evidence, proof};
use crate::broker::protocol::evidence::AckEvidence;
use crate::service::Error;
use crate::service::json::{Count, Text, envelope, given};
use crate::service::names::uuid;
use crate::types::OperationId;

envelope!(
    /// What proves the effect of a message. Without `operationId` it is about the operation that the message asks for.
    strict Proof {
        "operationId" operation: Option<Text<'a>>,
        "resultId" result: Option<Text<'a>>,
        "source" source: Option<Text<'a>>,
        "observedAt" observed: Option<Text<'a>>,
        "fence" fence: Option<Count>,
        "ownerToken" token: Option<Text<'a>>,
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
        })
    }
}
