//! Creates tokens.

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use p256::pkcs8::EncodePrivateKey as _;
use serde_json::Value;

use super::{KeyError, claims, files, keys};

/// Signs tokens with a shared secret or a private key.
///
/// ```
/// let signer = comb_broker::auth::Signer::from_secret("the content of auth.secret_file")?;
/// let token = signer.sign(&serde_json::json!({"sub": "shop", "role": "write-only", "queues": ["orders.*"]}))?;
/// assert_eq!(token.split('.').count(), 3);
/// # Ok::<(), comb_broker::auth::KeyError>(())
/// ```
#[derive(Clone)]
pub struct Signer {
    key: EncodingKey,
    header: Header,
}

impl Signer {
    /// A signer for HS256.
    ///
    /// # Errors
    /// The secret is blank or a PEM key.
    pub fn from_secret(secret: &str) -> Result<Signer, KeyError> {
        let key = EncodingKey::from_secret(keys::check_secret(secret)?).map_err(unusable)?;
        Ok(Signer { key, header: Header::new(Algorithm::HS256) })
    }

    /// A signer for RS256, ES256 or EdDSA, depending on the key.
    ///
    /// # Errors
    /// The text has no RSA, P-256 or Ed25519 private key in PKCS#8, PKCS#1 or SEC1 format.
    pub fn from_pem(text: &str) -> Result<Signer, KeyError> {
        let block = files::private_key(text)?;
        let text = pem::encode(&block);
        let (key, algorithm) = if block.tag() == "EC PRIVATE KEY" {
            let key = p256::SecretKey::from_sec1_der(block.contents()).map_err(unusable)?;
            (EncodingKey::from_ec_der(key.to_pkcs8_der().map_err(unusable)?.as_bytes()), Algorithm::ES256)
        } else if let Ok(key) = EncodingKey::from_ec_pem(text.as_bytes()) {
            (key, Algorithm::ES256)
        } else if let Ok(key) = EncodingKey::from_ed_pem(text.as_bytes()) {
            (key, Algorithm::EdDSA)
        } else {
            (EncodingKey::from_rsa_pem(text.as_bytes()).map_err(unusable)?, Algorithm::RS256)
        };
        Ok(Signer { key, header: Header::new(algorithm) })
    }

    /// Selects another algorithm, such as `HS512`.
    ///
    /// # Errors
    /// The algorithm is unknown or needs another type of key.
    pub fn with_algorithm(mut self, name: &str) -> Result<Signer, KeyError> {
        let algorithm = keys::algorithm(name)?;
        if algorithm.family() != self.key.family() {
            return Err(KeyError::new(format!(
                "this key cannot sign {algorithm:?}; use {:?}",
                self.header.alg
            )));
        }
        self.header.alg = algorithm;
        Ok(self)
    }

    /// Sets the `kid` that selects the public key in a JWKS.
    #[must_use]
    pub fn with_key_id(mut self, id: &str) -> Signer {
        self.header.kid = Some(id.to_owned());
        self
    }

    /// Returns a token with these claims.
    ///
    /// # Errors
    /// The key is invalid, or the daemon would reject the claims as malformed.
    pub fn sign(&self, claims: &Value) -> Result<String, KeyError> {
        let object = claims.as_object().ok_or_else(|| KeyError::new("the claims must be a JSON object"))?;
        claims::identity(object).map_err(|rejection| KeyError::new(rejection.to_string()))?;
        jsonwebtoken::encode(&self.header, claims, &self.key).map_err(unusable)
    }
}

fn unusable(error: impl std::fmt::Display) -> KeyError {
    KeyError::new(format!("cannot sign with this key ({error}); use an RSA, P-256 or Ed25519 key"))
}
