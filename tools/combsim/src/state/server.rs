//! The HTTP application over a simulated process. Connections are in memory, and nothing runs between steps.

use std::sync::{Arc, OnceLock, mpsc};

use comb_broker::config::Config;
use comb_broker::runtime::Handle;
use comb_server::http::App;
use comb_server::http::server::serve_one;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

use crate::process::Process;

/// The status and body of a response, once it has arrived.
pub(crate) type Pending = Arc<OnceLock<(u16, Value)>>;

#[derive(Clone, Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: Value,
}

/// Serves a new connection on `runtime`, and returns its client. `headers` are complete lines.
pub(crate) fn exchange(
    runtime: &Runtime,
    app: &Arc<App>,
    route: &str,
    headers: &str,
    body: &str,
) -> impl Future<Output = Option<Response>> + use<> {
    let request = format!(
        "{route} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut client, server) = tokio::io::duplex(1 << 20);
    runtime.spawn(serve_one(server, Arc::clone(app)));
    async move {
        client.write_all(request.as_bytes()).await.ok()?;
        let mut text = String::new();
        client.read_to_string(&mut text).await.ok()?;
        let (head, body) = text.split_once("\r\n\r\n")?;
        let as_text = |_| if body.is_empty() { Value::Null } else { body.into() };
        let body = serde_json::from_str(body).unwrap_or_else(as_text);
        Some(Response { status: head.split(' ').nth(1)?.parse().ok()?, head: head.to_owned(), body })
    }
}

pub(crate) struct Server {
    /// Dropped first, because the runtime waits for a listing, which waits for the process.
    pub(crate) process: Process,
    runtime: Runtime,
    app: Arc<App>,
}

impl Server {
    pub(crate) fn new(process: Process, settings: Config, blocking_threads: usize) -> Server {
        let runtime =
            Builder::new_current_thread().enable_time().max_blocking_threads(blocking_threads).build();
        let app = App::new(settings, Arc::clone(process.handle.status()));
        app.ready(process.handle.clone());
        Server { runtime: runtime.expect("a runtime without I/O needs no resources"), app, process }
    }

    /// Replaces the HTTP layer, whose cached counts expire by the real clock.
    pub(crate) fn forget_counts(&mut self, settings: Config) {
        self.app = App::new(settings, Arc::clone(self.process.handle.status()));
        self.app.ready(self.process.handle.clone());
    }

    /// Stops or restarts the real clock of the HTTP layer, and with it its timeouts.
    pub(crate) fn pause_timeouts(&self, is_paused: bool) {
        let _context = self.runtime.enter();
        if is_paused { tokio::time::pause() } else { tokio::time::resume() }
    }

    /// Sends a request to a route such as `GET /health`. A null body is omitted.
    pub(crate) fn send(&self, route: &str, body: &Value) -> Pending {
        self.send_text(route, "", &if body.is_null() { String::new() } else { body.to_string() })
    }

    /// Calls the broker without a route. The status is 200 if the call returns true.
    pub(crate) fn call<F: Future<Output = bool> + Send + 'static>(
        &self,
        call: impl FnOnce(Handle) -> F,
    ) -> Pending {
        let (pending, call) = (Pending::default(), call(self.process.handle.clone()));
        let response = Arc::clone(&pending);
        self.runtime.spawn(async move { response.set((if call.await { 200 } else { 500 }, Value::Null)) });
        pending
    }

    /// `headers` are complete lines.
    pub(crate) fn send_text(&self, route: &str, headers: &str, body: &str) -> Pending {
        let exchange = exchange(&self.runtime, &self.app, route, headers, body);
        let pending = Pending::default();
        let response = Arc::clone(&pending);
        self.runtime.spawn(async move {
            let Response { status, body, .. } = exchange.await?;
            response.set((status, body)).ok()
        });
        self.run_tasks();
        pending
    }

    pub(crate) fn run_tasks(&self) {
        self.runtime.block_on(async {
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        });
    }

    pub(crate) fn step(&mut self) {
        self.process.step_awake();
        self.process.maintain();
        self.process.take_answers(|| {});
        self.run_tasks();
    }

    /// Waits for message reads on the only blocking thread, so that its timing does not affect the history.
    pub(crate) fn finish_reads(&self) {
        let (done, is_done) = mpsc::channel::<()>();
        self.runtime.spawn_blocking(move || drop(done));
        let _ = is_done.recv();
        self.run_tasks();
    }
}
