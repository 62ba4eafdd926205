//! Keys that verify signatures. Each is validated when it is loaded, and is used only with algorithms of its own type.

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::digest::{Digest, SHA256, digest};
use serde_json::Value;

use super::KeyError;
use super::files::pem_blocks;

/// Shorter secrets can be guessed from a token.
const SECRET_BYTES_ADVISED: usize = 32;
/// The length of an RSA modulus of 2048 to 8192 bits.
const MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

pub(super) const ALGORITHMS: [Algorithm; 8] = [
    Algorithm::HS256,
    Algorithm::HS384,
    Algorithm::HS512,
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::ES256,
    Algorithm::EdDSA,
];

/// Parses the name of a supported algorithm in any letter case.
pub(super) fn algorithm(name: &str) -> Result<Algorithm, KeyError> {
    let found = ALGORITHMS.into_iter().find(|known| format!("{known:?}").eq_ignore_ascii_case(name.trim()));
    found.ok_or_else(|| KeyError::new(format!("unknown algorithm {name:?}; use one of {ALGORITHMS:?}")))
}

/// A public key that was used as a secret would let anyone sign tokens.
pub(super) fn check_secret(secret: &str) -> Result<&[u8], KeyError> {
    if secret.trim().is_empty() || secret.contains("-----BEGIN ") {
        return Err(KeyError::new(
            "a secret cannot be blank or a PEM key; create one with `openssl rand -hex 32`",
        ));
    }
    Ok(secret.as_bytes())
}

#[derive(Clone)]
pub(super) struct Key {
    key: DecodingKey,
    /// Only the keys of a JWKS have an id, which may be empty.
    id: Option<String>,
    /// The `alg` that a JWKS restricts it to.
    only: Option<Algorithm>,
}

impl Key {
    pub(super) fn from_secret(secret: &str) -> Result<Key, KeyError> {
        let key = DecodingKey::from_secret(check_secret(secret)?)
            .map_err(|error| KeyError::new(error.to_string()))?;
        if secret.len() < SECRET_BYTES_ADVISED {
            tracing::warn!(
                "the token secret is short enough to be guessed; create one with `openssl rand -hex 32`"
            );
        }
        Ok(Key { key, id: None, only: None })
    }

    /// All public keys and certificates of a PEM text.
    pub(super) fn from_pem(text: &str) -> Result<Vec<Key>, KeyError> {
        if text.contains("PRIVATE KEY") {
            return Err(KeyError::new(
                "contains a private key; extract the public key with `openssl pkey -in FILE -pubout`",
            ));
        }
        let parsers = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
        let parse = |(index, block)| {
            let block = pem::encode(block);
            let key =
                parsers.iter().find_map(|parse| parse(block.as_bytes()).ok().filter(is_valid_public_key));
            key.map(|key| Key { key, id: None, only: None }).ok_or_else(|| {
                KeyError::new(format!(
                    "PEM block {index} is not an RSA (2048 to 8192 bits), P-256 or Ed25519 public key"
                ))
            })
        };
        (1..).zip(&pem_blocks(text)?).map(parse).collect()
    }

    /// An entry of a JWKS, unless it is malformed, unsupported, symmetric or meant for encryption.
    pub(super) fn from_jwk(entry: &Value) -> Option<Key> {
        let text = |name| entry.get(name).and_then(Value::as_str);
        if text("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let jwk: Jwk = serde_json::from_value(entry.clone()).ok()?;
        Some(Key {
            key: DecodingKey::from_jwk(&jwk).ok().filter(is_valid_public_key)?,
            id: Some(text("kid").unwrap_or_default().to_owned()),
            only: text("alg").map(algorithm).transpose().ok()?,
        })
    }

    pub(super) fn supports(&self, algorithm: Algorithm) -> bool {
        self.key.family() == algorithm.family() && self.only.is_none_or(|only| only == algorithm)
    }

    pub(super) fn digest(&self) -> Digest {
        match self.key.kind() {
            DecodingKeyKind::SecretOrDer(bytes) => digest(&SHA256, bytes),
            DecodingKeyKind::RsaModulusExponent { n, .. } => digest(&SHA256, n),
        }
    }

    pub(super) fn has_id(&self, id: &str) -> bool {
        self.id.as_deref() == Some(id)
    }

    pub(super) fn verifies(&self, message: &str, signature: &str, algorithm: Algorithm) -> bool {
        jsonwebtoken::crypto::verify(signature, message.as_bytes(), &self.key, algorithm).unwrap_or(false)
    }
}

fn is_valid_public_key(key: &DecodingKey) -> bool {
    let is_point = |algorithm| jsonwebtoken::crypto::verify("", b"", key, algorithm).is_ok();
    match (key.family(), key.kind()) {
        (AlgorithmFamily::Rsa, DecodingKeyKind::RsaModulusExponent { n, e }) => {
            MODULUS_BYTES.contains(&n.iter().skip_while(|byte| **byte == 0).count())
                && (1..=8).contains(&e.len())
        }
        (AlgorithmFamily::Rsa, _) => Jwk::from_decoding_key(key, Some(Algorithm::RS256))
            .and_then(|jwk| DecodingKey::from_jwk(&jwk))
            .is_ok_and(|components| is_valid_public_key(&components)),
        (AlgorithmFamily::Ec, _) => is_point(Algorithm::ES256),
        // jsonwebtoken panics on a shorter key.
        (AlgorithmFamily::Ed, DecodingKeyKind::SecretOrDer(bytes)) => {
            bytes.len() == 32 && is_point(Algorithm::EdDSA)
        }
        _ => false,
    }
}
