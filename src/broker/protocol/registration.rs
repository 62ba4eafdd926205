//! What a worker has registered. The worker repeats it in each pop, so the daemon stores nothing about workers.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comb_storage::types::{GroupId, WallTime};

/// The size of a registration with a contract.
const BYTES_MAX: usize = 7 * 8;

/// Identifies a consumer group and its contract at the start of a worker. It grants nothing.
///
/// Every field comes from the replicated state, so a restart or a failover changes none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    /// Tells the queue from a later one with the same name.
    pub(crate) queue_created: WallTime,
    pub(crate) group: GroupId,
    pub(crate) group_created: WallTime,
    /// When the daemon last noticed a loss of commits, or 0.
    pub(crate) last_loss: WallTime,
    pub(crate) contract: Option<RegisteredContract>,
}

/// The contract in a [`Registration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RegisteredContract {
    /// The same in all versions of a contract, and different in one that is created again.
    pub(crate) identity: u64,
    pub(crate) version: u64,
    /// A hash of the operation key and scope.
    pub(crate) provider_keys: u64,
}

/// Why a pop with a [`Registration`] is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StaleRegistration {
    /// The worker must not create the group again.
    #[error("was deleted; nothing is delivered until a worker that starts registers it again")]
    GroupDeleted,
    /// The worker should register again.
    #[error(
        "is not the one that this worker has registered: the queue was deleted, the contract was replaced, or the \
         data was restored; register it again"
    )]
    Lost,
    /// The worker must not create the contract again.
    #[error("has no contract, because it was deleted; a worker that starts creates it again")]
    ContractDeleted,
    /// The worker would use other provider keys than before.
    #[error(
        "has another operationKey or operationScope than at the start of this worker, because a restore has undone a \
         change. Lookups would miss its effects; set it again, and see docs/RESTORE.md"
    )]
    KeysUndone,
}

impl StaleRegistration {
    pub fn code(self) -> &'static str {
        match self {
            StaleRegistration::GroupDeleted => "group_deleted",
            StaleRegistration::Lost => "registration_lost",
            StaleRegistration::ContractDeleted => "no_contract",
            StaleRegistration::KeysUndone => "contract_mismatch",
        }
    }
}

impl Registration {
    /// The text form, which needs no escapes in a URL.
    pub fn text(&self) -> String {
        let group = [self.queue_created.0, self.group.0, self.group_created.0, self.last_loss.0];
        let contract = self.contract.map(|it| [it.identity, it.version, it.provider_keys]);
        let words = group.into_iter().chain(contract.into_iter().flatten());
        URL_SAFE_NO_PAD.encode(words.flat_map(u64::to_le_bytes).collect::<Vec<u8>>())
    }

    pub fn parse(text: &str) -> Option<Registration> {
        let mut bytes = [0; BYTES_MAX];
        let length = URL_SAFE_NO_PAD.decode_slice(text, &mut bytes).ok()?;
        let (words, []) = bytes.get(..length)?.as_chunks::<8>() else { return None };
        let mut words = words.iter().copied().map(u64::from_le_bytes);
        let mut next = || words.next();
        Some(Registration {
            queue_created: WallTime(next()?),
            group: GroupId(next()?),
            group_created: WallTime(next()?),
            last_loss: WallTime(next()?),
            contract: match next() {
                Some(identity) => {
                    Some(RegisteredContract { identity, version: next()?, provider_keys: next()? })
                }
                None => None,
            },
        })
    }
}
