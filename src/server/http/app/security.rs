//! The server's token keys and certificates: loading, reloading, and warnings about running without them.

use std::sync::Arc;

use comb_broker::auth::{Authenticator, KeyError, Validity};
use comb_broker::config::Config;
use comb_broker::tasks;
use comb_cluster::peers::PeerTls;
use comb_storage::io::Clock;
use comb_storage::problems::{Board, Code, Problem};
use comb_storage::types::WallTime;
use tracing::{error, info, warn};

use super::tls::Tls;
use crate::service::json::wire_time;

#[derive(Clone)]
pub(crate) struct Security {
    pub(crate) authenticator: Option<Arc<Authenticator>>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) peers: Option<Arc<PeerTls>>,
    /// Failed reloads.
    pub(crate) failures: Arc<Board>,
}

impl Security {
    pub(crate) fn load(settings: &Config) -> Result<Security, KeyError> {
        let authenticator = settings.auth().map(Authenticator::new).transpose()?.map(Arc::new);
        let tls = settings.tls().map(Tls::new).transpose()?.map(Arc::new);
        if let Some(warning) = exposure(settings) {
            warn!(bind = %settings.bind, "{warning}");
        }
        let peers = settings.cluster().as_ref().map(PeerTls::load).transpose()?.map(Arc::new);
        Ok(Security { authenticator, tls, peers, failures: Arc::default() })
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.authenticator.is_some() || self.tls.is_some()
    }

    pub(crate) fn validities(&self) -> Vec<Validity> {
        let clients = self.tls.iter().flat_map(|tls| tls.validities());
        clients.chain(self.peers.iter().flat_map(|tls| tls.validities())).collect()
    }

    pub(crate) fn certificate_problems(&self) -> Vec<Problem> {
        let now = WallTime(Clock::system().wall_us());
        let problem = |validity: Validity| {
            let (code, verb, time) = match now {
                now if now < validity.from => (Code::CertificateExpired, "is not valid until", validity.from),
                now if now > validity.until => (Code::CertificateExpired, "expired at", validity.until),
                now if now > validity.renew_by() => (Code::CertificateExpiring, "expires at", validity.until),
                _ => return None,
            };
            // rustls does not check the dates of a trust anchor, so connections still work.
            let code = if validity.is_authority { Code::CertificateExpiring } else { code };
            let cause = format!("a certificate in {} {verb} {}", validity.setting, wire_time(time));
            Some(code.because(cause).subject(validity.setting))
        };
        self.validities().into_iter().filter_map(problem).collect()
    }

    /// Logs the result of a reload, and lists a failure until a later reload succeeds.
    pub(crate) fn report_reload(&self, what: &str, result: Result<(), KeyError>) {
        match result {
            Ok(()) => {
                self.failures.clear_if(Code::ReloadFailed, |it| it.affected.subject.as_deref() == Some(what));
                info!("reloaded the {what}");
            }
            Err(error) => {
                let cause = format!("the previous {what} stay in use: {error}");
                self.failures.raise(Code::ReloadFailed.because(cause).subject(what));
                error!(%error, "cannot reload the {what}; the previous ones stay in use");
            }
        }
    }

    /// Reads the key and certificate files again and fetches the JWKS.
    pub(crate) async fn reload(&self) {
        let this = self.clone();
        let read_files = move || {
            this.peers.iter().for_each(|tls| this.report_reload("peer certificates", tls.reload()));
            this.tls.iter().for_each(|tls| this.report_reload("TLS certificates", tls.reload()));
            this.authenticator.iter().for_each(|keys| this.report_reload("token keys", keys.reload()));
        };
        // Fails only if the runtime is shutting down.
        let _ = tasks::spawn_blocking(read_files).await;
        if let Some(authenticator) = &self.authenticator {
            authenticator.refresh().await;
        }
    }
}

/// A warning if other hosts send their tokens without TLS. It is no error, because a proxy may provide TLS.
pub(crate) fn exposure(settings: &Config) -> Option<&'static str> {
    (!settings.bind.to_canonical().is_loopback() && settings.auth().is_some() && settings.tls().is_none())
        .then_some("TLS is off, so tokens and messages cross the network unencrypted; set tls.cert_file and tls.key_file")
}

#[cfg(test)]
mod tests {
    use comb_broker::config::Startup;

    use super::*;

    #[test]
    fn tokens_on_a_public_address_without_tls_cause_a_warning() {
        for (flags, warns) in [
            ("--bind=localhost", false),
            ("--bind=0.0.0.0", true),
            ("--bind=:: --tls-cert-file=c --tls-key-file=k", false),
        ] {
            let arguments = ["combd", "--auth-secret=s"].into_iter().chain(flags.split(' ')).map(Into::into);
            let settings = Startup::load(arguments, std::iter::empty()).expect("valid flags").settings;
            assert_eq!(exposure(&settings).is_some(), warns, "{flags}");
        }
    }
}
