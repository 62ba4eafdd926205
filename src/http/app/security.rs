//! The server's token keys and certificates: loading, reloading, and warnings about running without them.

use std::sync::Arc;

use tracing::{error, info, warn};

use super::tls::Tls;
use crate::auth::{Authenticator, KeyError};
use crate::config::Settings;

#[derive(Clone)]
pub(crate) struct Security {
    pub(crate) authenticator: Option<Arc<Authenticator>>,
    pub(crate) tls: Option<Arc<Tls>>,
}

impl Security {
    pub(crate) fn load(settings: &Settings) -> Result<Security, KeyError> {
        let authenticator = settings.auth().map(Authenticator::new).transpose()?.map(Arc::new);
        let tls = settings.tls().map(Tls::new).transpose()?.map(Arc::new);
        if let Some(warning) = exposure(settings) {
            warn!(bind = %settings.config.bind, "{warning}");
        }
        Ok(Security { authenticator, tls })
    }

    /// For callers that cannot return an error. If the keys are invalid, every token is rejected.
    pub(crate) fn load_or_deny(settings: &Settings) -> Security {
        Security::load(settings).unwrap_or_else(|error| {
            error!(%error, "invalid key material; only public routes are served");
            Security { authenticator: Some(Arc::default()), tls: None }
        })
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.authenticator.is_some() || self.tls.is_some()
    }

    /// Reads the key and certificate files again and fetches the JWKS.
    pub(crate) async fn reload(&self) {
        let Security { authenticator, tls } = self.clone();
        let read_files = move || {
            let results = [
                ("TLS certificates", tls.map(|tls| tls.reload())),
                ("token keys", authenticator.map(|keys| keys.reload())),
            ];
            for (what, result) in results {
                match result {
                    Some(Ok(())) => info!("reloaded the {what}"),
                    Some(Err(error)) => {
                        error!(%error, "cannot reload the {what}; the previous ones stay in use")
                    }
                    None => {}
                }
            }
        };
        // Fails only if the runtime is shutting down.
        let _ = tokio::task::spawn_blocking(read_files).await;
        if let Some(authenticator) = &self.authenticator {
            authenticator.refresh().await;
        }
    }
}

/// A warning if other hosts can reach an unprotected port.
fn exposure(settings: &Settings) -> Option<&'static str> {
    match (settings.auth(), settings.tls()) {
        _ if settings.config.bind.to_canonical().is_loopback() => None,
        (Some(_), Some(_)) => None,
        (None, Some(tls)) if tls.client_ca_file.is_some() && tls.requires_client_cert => None,
        (Some(_), None) => Some(
            "TLS is off, so tokens and messages cross the network unencrypted; set tls.cert_file and tls.key_file",
        ),
        (None, _) => Some(
            "AUTHENTICATION IS OFF on a non-loopback address: anyone who can reach this port can read, write and delete every queue; set auth.secret_file (see SECURITY.md)",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Startup;

    #[test]
    fn an_unprotected_public_address_causes_a_warning() {
        let tls = "--bind=:: --tls-cert-file=c --tls-key-file=k";
        for (flags, expected) in [
            ("--bind=localhost".to_owned(), None),
            ("--bind=0.0.0.0".to_owned(), Some("AUTHENTICATION")),
            ("--bind=0.0.0.0 --auth-secret=s".to_owned(), Some("TLS")),
            (format!("{tls} --auth-secret=s"), None),
            (format!("{tls} --tls-client-ca-file=a"), None),
            (format!("{tls} --tls-client-ca-file=a --tls-client-auth=optional"), Some("AUTHENTICATION")),
        ] {
            let arguments = ["combd"].into_iter().chain(flags.split(' ')).map(Into::into);
            let settings = Startup::load(arguments, std::iter::empty()).expect("valid flags").settings;
            assert_eq!(exposure(&settings).and_then(|text| text.split(' ').next()), expected, "{flags}");
        }
    }
}
