//! The HTTP server: bytes and JSON on one side, calls to `service` on the other.
//!
//! Purpose: speak the wire contract exactly; refuse what is malformed, too long, too much or too slow with an answer
//! that says so. `server` owns connections, `routing` finds the handler, `routes` declares the endpoints by feature, and
//! `codec` holds the wire forms that they share.
//!
//! Invariants:
//! - Nothing of a request that is refused here reaches the broker.
//! - Payload bytes are taken as they came and given back as they are.
//! - Claims whose answer did not leave are handed back: every way out of a pop drops an armed guard.
//! - Every buffer is bounded by `limits`.
//!
//! Must not: know files, leases, cursors or dedup; decide anything that depends on state.

pub(crate) mod audit;
#[cfg(feature = "sim")]
mod benchmarks;
mod codec;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub mod fuzzing;
mod model;
mod routes;
mod routing;
pub mod server;

use std::ops::Deref;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use tokio::sync::Semaphore;

use self::routes::console::activity::Recent;
use self::routes::queue::push::combiner::Combiner;
use self::routing::router::Router;
use self::routing::{ApiError, lists};
use self::server::browser;
use self::server::security::Security;
#[cfg(feature = "sim")]
pub use self::{benchmarks::JsonPush, routes::queue::pop::render as render_pop};
use crate::auth::Identity;
use crate::broker::runtime::handle::Handle;
use crate::broker::runtime::status::Status;
use crate::cluster::Cluster;
use crate::config::{Config, Settings};
use crate::io::Clock;
use crate::meters::history::History;
use crate::service::Service;
pub use crate::service::configure::{options_value, options_with_policy};
use crate::service::disk_use::ConsumedWarning;
use crate::service::ephemeral::LazyEphemeral;
pub use crate::service::json::wire_time;
use crate::service::scrapes::Scrapes;
use crate::service::surveys::Surveys;

/// The JSON forms of contracts and operations.
pub mod evidence {
    pub use crate::broker::state::ledger::report::OperationReport;
    pub use crate::service::evidence::contract::show as contract;
    pub use crate::service::evidence::record::{full_record, record};
    pub use crate::service::evidence::statement::{full_statement, statement};
}

/// Sockets that a single HTTP worker reads per poll. With more, finished responses wait and their clients are idle.
pub(crate) const SOCKETS_PER_POLL: usize = 64;

static ROUTER: LazyLock<Router> = LazyLock::new(|| Router::new(routes::all()));

/// What every request shares. An authenticated request works on a clone, so mutable state belongs in an `Arc`.
#[derive(Clone)]
pub struct App {
    service: Service,
    router: &'static Router,
    /// Limits concurrent list requests.
    lists: Arc<Semaphore>,
    scrapes: Scrapes,
    history: Arc<Mutex<History>>,
    recent: Arc<Recent>,
    combiner: Arc<Combiner>,
    connections: Arc<server::memory::Connections>,
    surveys: Arc<Surveys>,
    consumed_warning: ConsumedWarning,
    ephemeral: Arc<LazyEphemeral>,
    browsers: Arc<browser::BrowserPolicy>,
    security: Security,
    /// `None` on a single node.
    cluster: Option<Arc<Cluster>>,
}

impl App {
    /// An application that answers health checks, and everything else with 503 until `ready`.
    #[must_use]
    pub fn new(config: Config, status: Arc<Status>) -> Arc<App> {
        App::with_settings(config.into(), status)
    }

    /// Like [`App::new`], with the settings that `Config` does not hold.
    #[must_use]
    pub fn with_settings(settings: Settings, status: Arc<Status>) -> Arc<App> {
        App::with_security(Security::load_or_deny(&settings), settings, status)
    }

    /// The same application with the permissions of `caller`.
    fn acting_as(&self, caller: Arc<Identity>) -> Arc<App> {
        let mut app = self.clone();
        app.service.act_as(caller);
        Arc::new(app)
    }

    pub(crate) fn with_security(security: Security, settings: Settings, status: Arc<Status>) -> Arc<App> {
        Arc::new(App::build(security, settings, status))
    }

    /// The application of a cluster node that has not opened its data directory yet.
    pub(crate) fn in_cluster(cluster: Arc<Cluster>, security: Security, settings: Settings) -> Arc<App> {
        Arc::new(App { cluster: Some(cluster), ..App::build(security, settings, Arc::default()) })
    }

    /// The application for the next opening of the data directory. Only the limits and the uptime of the process carry over.
    pub(crate) fn reopened(&self, settings: Settings, status: Arc<Status>) -> Arc<App> {
        let mut app = App::build(self.security.clone(), settings, status);
        app.cluster.clone_from(&self.cluster);
        app.lock_history().continue_uptime(&self.lock_history());
        app.lists = Arc::clone(&self.lists);
        app.connections = Arc::clone(&self.connections);
        app.service.inflight = Arc::clone(&self.service.inflight);
        Arc::new(app)
    }

    fn lock_history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Samples the meters and the memory until it is dropped.
    pub(crate) async fn sample(self: Arc<App>) {
        let memory = server::memory::watch(Arc::clone(&self));
        let metrics = routes::observe::metrics::sample(Arc::clone(&self), Clock::system());
        tokio::join!(metrics, memory, self.consumed_warning.log(&self.service));
    }

    fn build(security: Security, settings: Settings, status: Arc<Status>) -> App {
        let scrapes = Scrapes::new(&settings);
        let consumed_warning = ConsumedWarning::new(&settings);
        let browsers = Arc::new(browser::BrowserPolicy::new(&settings));
        let ephemeral = Arc::new(LazyEphemeral::new(&settings));
        let config = settings.config;
        let (minutes, bytes) = (config.metrics.history_minutes, config.metrics.history_bytes);
        let history = History::new(Arc::clone(status.meters()), Clock::system(), minutes, bytes);
        let history = Arc::new(Mutex::new(history));
        let lists = Arc::new(Semaphore::new(lists::AT_ONCE));
        App {
            service: Service::new(config, status),
            router: &ROUTER,
            lists,
            scrapes,
            consumed_warning,
            browsers,
            security,
            history,
            ephemeral,
            recent: Arc::default(),
            combiner: Arc::default(),
            connections: Arc::default(),
            surveys: Arc::default(),
            cluster: None,
        }
    }

    /// Does something with the history of the meters where it holds up nobody.
    async fn history<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut History) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let history = Arc::clone(&self.history);
        let work = move || work(&mut history.lock().unwrap_or_else(PoisonError::into_inner));
        tokio::task::spawn_blocking(work).await.map_err(|error| ApiError::internal(error.to_string()))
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
