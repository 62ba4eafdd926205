//! Parses X.509 certificates and their keys for rustls.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::KeyError;
use super::files::{pem_blocks, private_key};
use super::validity::Validity;

/// Named explicitly, because a program that embeds the server may link a second provider.
#[allow(deprecated, reason = "the ring provider has no post-quantum key exchange; see docs/SECURITY.md")]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The certificates of a PEM text; at least one.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, KeyError> {
    let blocks = pem_blocks(text)?.into_iter().filter(|block| block.tag() == "CERTIFICATE");
    let all: Vec<_> = blocks.map(|block| block.into_contents().into()).collect();
    if all.is_empty() { Err(KeyError::new("contains no CERTIFICATE block")) } else { Ok(all) }
}

/// The first private key of a PEM text.
pub fn certificate_key(text: &str) -> Result<PrivateKeyDer<'static>, KeyError> {
    PrivateKeyDer::try_from(private_key(text)?.into_contents()).map_err(KeyError::new)
}

/// The certificates of a PEM text as trust anchors, and their validity.
pub fn authorities(setting: &'static str, text: &str) -> Result<(RootCertStore, Option<Validity>), KeyError> {
    let all = certificates(text)?;
    let validity = Validity::of_authorities(setting, &all);
    let mut roots = RootCertStore::empty();
    for certificate in all {
        roots.add(certificate).map_err(|error| KeyError::new(error.to_string()))?;
    }
    Ok((roots, validity))
}
