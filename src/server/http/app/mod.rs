//! The state that all requests share: the service, keys and certificates, limits and caches.

pub(super) mod browser;
pub(super) mod combiner;
pub(super) mod memory;
mod problems;
pub(crate) mod profile;
pub(super) mod recent;
pub(crate) mod security;
pub(super) mod tls;

use std::ops::Deref;
use std::sync::Arc;

use comb_broker::auth::Identity;
use comb_broker::config::{Config, Thresholds};
use comb_broker::runtime::{Handle, Status};
use comb_broker::tasks;
use comb_cluster::peers::Cluster;
use comb_storage::io::Clock;
use comb_storage::meters::History;
use comb_storage::sync::Mutex;
use tokio::sync::Semaphore;

use self::combiner::Combiner;
use self::recent::Recent;
use self::security::Security;
use super::wire::ApiError;
use super::wire::pauses::Pauses;
use crate::service::Service;
use crate::service::disk_use::ConsumedWarning;
use crate::service::ephemeral::LazyEphemeral;
use crate::service::scrapes::Scrapes;
use crate::service::surveys::Surveys;

/// Maximum concurrent listings. A short one need not wait for a long one, and at most two hold unrendered rows in memory.
pub(super) const LISTS_AT_ONCE: usize = 2;

/// What every request shares. An authenticated request works on a clone, so mutable state belongs in an `Arc`.
#[derive(Clone)]
pub struct App {
    pub(super) service: Service,
    /// Limits concurrent list requests.
    pub(super) lists: Arc<Semaphore>,
    pub(super) scrapes: Scrapes,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) recent: Arc<Recent>,
    pub(super) combiner: Arc<Combiner>,
    pub(super) connections: Arc<memory::Connections>,
    pub(super) pauses: Arc<Pauses>,
    pub(super) surveys: Arc<Surveys>,
    pub(super) consumed_warning: ConsumedWarning,
    pub(super) thresholds: Thresholds,
    pub(super) queue_problems: Arc<problems::QueueProblems>,
    pub(super) ephemeral: Arc<LazyEphemeral>,
    pub(super) browsers: Arc<browser::BrowserPolicy>,
    pub(super) security: Security,
    /// `None` on a single node.
    pub(super) cluster: Option<Arc<Cluster>>,
}

impl App {
    /// An application that serves health checks, and everything else with 503 until `ready`.
    ///
    /// # Panics
    /// A key or certificate of the configuration is invalid.
    #[must_use]
    pub fn new(config: Config, status: Arc<Status>) -> Arc<App> {
        App::with_security(Security::load(&config).expect("the key material is valid"), config, status)
    }

    /// The same application with the permissions of `caller`.
    pub(super) fn acting_as(&self, caller: Arc<Identity>) -> Arc<App> {
        let mut app = self.clone();
        app.service.act_as(caller);
        Arc::new(app)
    }

    pub(crate) fn with_security(security: Security, settings: Config, status: Arc<Status>) -> Arc<App> {
        Arc::new(App::build(security, settings, status))
    }

    /// The application of a cluster node that has not opened its data directory yet.
    pub(crate) fn in_cluster(cluster: Arc<Cluster>, security: Security, settings: Config) -> Arc<App> {
        Arc::new(App { cluster: Some(cluster), ..App::build(security, settings, Arc::default()) })
    }

    /// The application for the next opening of the data directory. Only the limits and the uptime of the process carry over.
    pub(crate) fn reopened(&self, settings: Config, status: Arc<Status>) -> Arc<App> {
        let mut app = App::build(self.security.clone(), settings, status);
        app.cluster.clone_from(&self.cluster);
        app.history.lock().continue_uptime(&self.history.lock());
        app.lists = Arc::clone(&self.lists);
        app.connections = Arc::clone(&self.connections);
        app.pauses = Arc::clone(&self.pauses);
        app.service.inflight = Arc::clone(&self.service.inflight);
        Arc::new(app)
    }

    fn build(security: Security, settings: Config, status: Arc<Status>) -> App {
        let (minutes, bytes) = (settings.metrics.history_minutes, settings.metrics.history_bytes);
        let history = History::new(Arc::clone(status.meters()), Clock::system(), minutes, bytes);
        App {
            lists: Arc::new(Semaphore::new(LISTS_AT_ONCE)),
            scrapes: Scrapes::default(),
            consumed_warning: ConsumedWarning::new(&settings),
            thresholds: settings.thresholds(),
            queue_problems: Arc::default(),
            browsers: Arc::new(browser::BrowserPolicy::new(&settings)),
            security,
            history: Arc::new(Mutex::new(history)),
            ephemeral: Arc::new(LazyEphemeral::new(&settings)),
            service: Service::new(settings, status),
            recent: Arc::default(),
            combiner: Arc::default(),
            connections: Arc::default(),
            pauses: Arc::default(),
            surveys: Arc::default(),
            cluster: None,
        }
    }

    /// Does something with the history of the meters where it holds up nobody.
    pub(super) async fn history<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut History) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let history = Arc::clone(&self.history);
        let work = move || work(&mut history.lock());
        tasks::spawn_blocking(work).await.map_err(|error| ApiError::internal(error.to_string()))
    }

    /// Recovery is done: requests go to this handle. A second call does nothing.
    pub fn ready(&self, handle: Handle) {
        self.service.attach(handle);
    }
}

impl Deref for App {
    type Target = Service;

    fn deref(&self) -> &Service {
        &self.service
    }
}
