//! A connection pool that can be replaced. If a gateway has forgotten one connection, the idle ones are dead too.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
    pool: Mutex<Arc<Client>>,
}

fn build(settings: &Settings) -> Result<Arc<Client>, Error> {
    let http = settings(Client::builder().use_rustls_tls());
    let http = http.no_proxy().http1_only().redirect(reqwest::redirect::Policy::none());
    let http = http.connect_timeout(CONNECT_TIMEOUT).timeout(RESPONSE_TIMEOUT).build();
    http.map(Arc::new)
        .map_err(|error| Error::Configuration(format!("cannot set up TLS: {}", root_cause(&error))))
}

impl Connections {
    pub(crate) fn new(settings: Settings) -> Result<Arc<Connections>, Error> {
        Ok(Arc::new(Connections { pool: Mutex::new(build(&settings)?), settings }))
    }

    fn lock(&self) -> MutexGuard<'_, Arc<Client>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn pool(&self) -> Arc<Client> {
        Arc::clone(&self.lock())
    }

    /// Makes later requests use new connections, unless another failure in `failed` has done so.
    pub(crate) fn replace(&self, failed: &Arc<Client>) {
        let mut pool = self.lock();
        if Arc::ptr_eq(&pool, failed)
            && let Ok(new) = build(&self.settings)
        {
            *pool = new;
        }
    }
}
