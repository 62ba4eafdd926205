//! Hostile requests for every route that the daemon names in `/openapi.json`, against the real daemon.
//!
//! Method: the table shows for each route an example of what it takes. It is sent as it is, and then with every part of it
//! made wrong, under wrong names and methods, in every framing. So a route that is added is covered, best with its
//! example. What must hold of every answer is judged in one place, `Bench::send`; what is found is reported together.

mod corpus;
mod framing;

use std::sync::Arc;

use serde_json::Value;
use testkit::Daemon;

use crate::harness::{Answer, Client};
use corpus::Case;

/// Nothing is written but by requests, and nobody is waited for long.
const FLAGS: &[&str] = &[
    "--log-retention-sweep-ms=86400000",
    "--log-noop-idle-ms=60000",
    "--limits-body-timeout-ms=400",
    "--limits-poll-ms-max=100",
    "--limits-poll-ms-default=100",
];

/// A route as the table shows it.
#[derive(Clone, Debug)]
struct Route {
    method: String,
    /// With its parameters in braces.
    path: String,
    query: Vec<(String, String)>,
    body: Option<Value>,
}

impl Route {
    /// Every route of the document.
    fn all(document: &Value) -> Vec<Route> {
        let mut routes = Vec::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap();
                let query = parameters
                    .iter()
                    .filter(|parameter| parameter["in"] == "query" && parameter.get("example").is_some());
                let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                routes.push(Route {
                    method: method.to_ascii_uppercase(),
                    path: path.clone(),
                    query: query.map(|known| (text(&known["name"]), text(&known["example"]))).collect(),
                    body: operation.pointer("/requestBody/content/application~1json/example").cloned(),
                });
            }
        }
        routes
    }

    /// Its path with these names for its parameters.
    fn path_with(&self, name: &str) -> String {
        let parts = self.path.split('/').map(|part| if part.starts_with('{') { name } else { part });
        parts.collect::<Vec<_>>().join("/")
    }

    /// Its path with a name that is a number, too, and this query.
    fn target(&self, query: &[(String, String)]) -> String {
        let query: Vec<String> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mark = if query.is_empty() { "" } else { "?" };
        format!("{}{mark}{}", self.path_with("17"), query.join("&"))
    }

    /// The example as it is.
    fn example(&self) -> Case {
        let body = self.body.as_ref().map(Value::to_string).unwrap_or_default();
        Case::new("its example", &self.method, &self.target(&self.query), body)
    }
}

/// A daemon, a connection to it, and what was found.
struct Bench {
    daemon: Arc<Daemon>,
    client: Client,
    /// Another one, to ask how many group commits there were.
    beside: Client,
    /// Group commits so far: nothing is stored without one.
    commits: u64,
    faults: Vec<String>,
    sent: usize,
}

impl Bench {
    async fn start() -> (Bench, Vec<Route>) {
        let daemon = tokio::task::spawn_blocking(|| Arc::new(Daemon::start(FLAGS))).await.unwrap();
        let client = Client::connect(daemon.address()).await;
        let beside = Client::connect(daemon.address()).await;
        let mut bench = Bench { daemon, client, beside, commits: 0, faults: Vec::new(), sent: 0 };
        let routes = Route::all(&bench.client.get("/openapi.json").await.json());
        assert!(routes.len() > 30, "{}", routes.len());
        (bench, routes)
    }

    async fn commits(&mut self) -> u64 {
        let health = self.beside.get("/health").await;
        assert_eq!(health.status, 200, "{}", health.text());
        health.json()["raft"]["commit"].as_u64().unwrap()
    }

    fn fault(&mut self, case: &Case, answer: &Answer, what: &str) {
        let body = String::from_utf8_lossy(&answer.body);
        self.faults.push(format!("{case}: {what}: {} {body:.300}", answer.status));
    }

    /// Sends a request and judges what comes back. Nothing: the connection ended without an answer.
    async fn send(&mut self, case: &Case) -> Option<Answer> {
        self.sent += 1;
        self.client.write(&case.bytes).await;
        let answer =
            if case.method == "HEAD" { self.client.headless().await } else { self.client.answer().await };
        let Some(answer) = answer else {
            self.faults.push(format!("{case}: no answer"));
            self.client = Client::connect(self.daemon.address()).await;
            return None;
        };
        if answer.status == 200 && case.bytes.starts_with(b"POST /api/v1/timers ") {
            // With a short delay, the example's timer would fire during a later request.
            self.beside
                .write(&Case::new("", "DELETE", "/api/v1/timers/reminders/order-4711", "").bytes)
                .await;
            assert_eq!(self.beside.answer().await.unwrap().status, 200);
        }
        if answer.status == 200
            && case.bytes.starts_with(b"POST /api/v1/consumer-groups/17/queues/17/register")
        {
            // The example of a rename would succeed only once, and reserve the name that later examples use.
            self.beside
                .write(&Case::new("", "DELETE", "/api/v1/consumer-groups/17/queues/17", "").bytes)
                .await;
            assert_eq!(self.beside.answer().await.unwrap().status, 200);
        }
        if answer.status == 200 && case.bytes.starts_with(b"POST /api/v1/compaction") {
            // Its commits follow in the background.
            testkit::wait::until(async || {
                self.beside.get("/api/v1/compaction").await.json()["running"] == false
            })
            .await;
        }
        let commits = self.commits().await;
        if answer.status >= 500 && !matches!(answer.status, 503 | 507) {
            self.fault(case, &answer, "a fault of the daemon");
        }
        if answer.status >= 400 {
            if commits != self.commits {
                self.fault(case, &answer, "refused, and something was stored");
            }
            let json: Option<Value> = serde_json::from_slice(&answer.body).ok();
            let text = json.as_ref().and_then(|json| json["detail"].as_str().or(json["error"].as_str()));
            if case.method != "HEAD" && text.is_none_or(str::is_empty) {
                self.fault(case, &answer, "does not say why");
            }
            if case.method != "HEAD" && answer.header("content-type") != Some("application/json") {
                self.fault(case, &answer, "is not called JSON");
            }
            if answer.body.len() > 8000 {
                self.fault(case, &answer, "is long");
            }
            if let (Some(name), Some(text)) = (&case.names, text)
                && !text.contains(name.as_str())
            {
                self.fault(case, &answer, &format!("does not name {name}"));
            }
        } else if case.refused {
            self.fault(case, &answer, "is accepted");
        }
        self.commits = commits;
        if answer.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")) {
            self.client = Client::connect(self.daemon.address()).await;
        }
        Some(answer)
    }

    /// Reports what was found, and whether the daemon is still what it was.
    async fn finish(mut self) {
        println!("{} requests", self.sent);
        let found = self.faults.len();
        assert!(found == 0, "{found} faults:\n{}", self.faults.join("\n"));
        assert_eq!(self.commits().await, self.commits);
        self.daemon.kill();
        self.daemon.restart();
        self.beside = Client::connect(self.daemon.address()).await;
        self.commits().await;
    }
}

#[tokio::test]
async fn every_example_works() {
    let (mut bench, routes) = Bench::start().await;
    for route in &routes {
        let answer = bench.send(&route.example()).await.unwrap();
        // What an example names may not be there; a seek says so with 404.
        let text = String::from_utf8_lossy(&answer.body);
        let needs_others = text.contains("not_a_cluster")
            || text.contains("shard_map_rejected")
            || text.contains("is not that shard");
        assert!(answer.status < 400 || answer.status == 404 || needs_others, "{route:?}: {answer:?}");
        let known = !String::from_utf8_lossy(&answer.body).contains(r#""no_such_route""#);
        assert!(known, "{route:?}");
    }
    bench.finish().await;
}

#[tokio::test]
async fn wrong_bodies() {
    let (mut bench, routes) = Bench::start().await;
    let words = corpus::words(routes.iter().filter_map(|route| route.body.as_ref()));
    for (index, route) in routes.iter().enumerate() {
        bench.send(&route.example()).await;
        for case in testkit::effort::sample(index, corpus::bodies(route, &words)) {
            bench.send(&case).await;
        }
    }
    bench.finish().await;
}

#[tokio::test]
async fn wrong_queries_names_and_methods() {
    let (mut bench, routes) = Bench::start().await;
    for (index, route) in routes.iter().enumerate() {
        let cases =
            corpus::queries(route).into_iter().chain(corpus::names(route)).chain(corpus::methods(route));
        for case in testkit::effort::sample(index, cases) {
            bench.send(&case).await;
        }
    }
    bench.finish().await;
}
