//! Authentication: verifies JSON Web Tokens and describes what their bearers may do. See `docs/SECURITY.md`.

mod authenticator;
pub mod certificates;
mod claims;
pub mod files;
mod identity;
mod jwks;
mod keys;
mod scope;
mod signer;
mod subjects;
pub(crate) mod validity;

pub use self::authenticator::Authenticator;
pub use self::files::read_credential;
pub use self::identity::{Identity, Role};
pub use self::scope::QueueScope;
pub use self::signer::Signer;
pub use self::validity::Validity;

use thiserror::Error;

/// A key, certificate or token cannot be read or used. The message contains no key material.
#[derive(Clone, Debug, Error)]
#[error("{0}")]
pub struct KeyError(String);

impl KeyError {
    pub fn new(message: impl Into<String>) -> KeyError {
        KeyError(message.into())
    }

    /// Prefixes the message with the setting or file that it is about.
    pub fn about(self, source: impl std::fmt::Display) -> KeyError {
        KeyError(format!("{source}: {self}"))
    }
}

/// Why a request is not authenticated. Clients match these messages.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Rejection {
    #[error("Authentication required")]
    Missing,
    #[error("Bad token header")]
    Header,
    #[error("Unsupported token algorithm")]
    Algorithm,
    #[error("Invalid token signature")]
    Signature,
    #[error("Token has expired")]
    Expired,
    #[error("Token not yet valid")]
    NotYetValid,
    #[error("Token issued in the future")]
    IssuedInFuture,
    #[error("Invalid token issuer")]
    Issuer,
    #[error("Invalid token audience")]
    Audience,
    #[error("Unknown key ID")]
    UnknownKey,
    #[error("Invalid token claims: {0}")]
    Claims(&'static str),
    /// The server's fault, so a client should retry.
    #[error("the keys for verifying tokens are not available; see the daemon's log")]
    KeysUnavailable,
}
