//! A connection pool that can be replaced. If a gateway has forgotten one connection, the idle ones are dead too.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::{Client, ClientBuilder};

use crate::error::Error;
use crate::transport::root_cause;

/// The daemon responds within 25 seconds, even if its storage stalls. A worker's long polls are shorter.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Adds the TLS settings.
pub(crate) type Settings = Arc<dyn Fn(ClientBuilder) -> ClientBuilder + Send + Sync>;

pub(crate) struct Connections {
    pub(crate) settings: Settings,
    /// For HTTP and for HTTPS. Only the second loads the system's certificates, which is slow.
    pools: Mutex<[Option<Arc<Client>>; 2]>,
}

impl Connections {
    pub(crate) fn new(settings: Settings) -> Arc<Connections> {
        Arc::new(Connections { settings, pools: Mutex::default() })
    }

    pub(crate) fn pool(&self, url: &str) -> Result<Arc<Client>, Error> {
        let [plain, secure] = &mut *self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        let is_secure = url.starts_with("https://");
        let pool = if is_secure { secure } else { plain };
        if let Some(pool) = pool {
            return Ok(Arc::clone(pool));
        }
        let http = (self.settings)(Client::builder().use_rustls_tls().tls_built_in_root_certs(is_secure));
        let http = http
            .user_agent("comb-worker")
            .no_proxy()
            .http1_only()
            .redirect(reqwest::redirect::Policy::none());
        let http = http.connect_timeout(CONNECT_TIMEOUT).timeout(RESPONSE_TIMEOUT).build();
        let invalid = |error| Error::Configuration(format!("cannot set up TLS: {}", root_cause(&error)));
        Ok(Arc::clone(pool.insert(Arc::new(http.map_err(invalid)?))))
    }

    /// Makes later requests use new connections, unless another failure in `failed` has done so.
    pub(crate) fn discard(&self, failed: &Arc<Client>) {
        for pool in &mut *self.pools.lock().unwrap_or_else(PoisonError::into_inner) {
            pool.take_if(|pool| Arc::ptr_eq(pool, failed));
        }
    }
}
