//! Tokens, roles, queue scopes, the reconcile permission and TLS.

mod controls;
mod fixture;
mod jwks;
mod key_pairs;
mod keys;
mod matrix;
mod namespaces;
mod owners;
mod policies;
mod providers;
mod reconcile;
mod riders;
mod scopes;
mod streams;
mod teams;
mod tls;
mod tokens;
mod workers;

use std::time::{Duration, Instant};

use comb_broker::auth::Signer;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use testkit::wait::block_until as eventually;
use testkit::{Daemon, SMALL_FILES};

const SECRET: &str = "a secret that exists only in these tests";

/// A daemon and a client.
struct Server {
    daemon: Daemon,
    client: reqwest::blocking::Client,
}

impl Server {
    /// Starts with flags and `NAME=value` environment variables.
    fn start(settings: &[&str]) -> Server {
        let (flags, variables): (Vec<&str>, Vec<&str>) =
            settings.iter().partition(|text| text.starts_with("--"));
        let daemon = Daemon::start_through(
            &[&["env"], &variables[..]].concat(),
            None,
            &[SMALL_FILES, &flags].concat(),
        );
        Server { daemon, client: client().build().unwrap() }
    }

    fn with_secret(settings: &[&str]) -> Server {
        Server::start(&[&["JWT_ENABLED=true", &format!("JWT_SECRET={SECRET}")], settings].concat())
    }

    /// Sends `METHOD path`. A relative path is under `/api/v1/`, and an empty token is left out.
    fn send(&self, token: &str, request: &str, body: Vec<u8>) -> (u16, Value) {
        let (method, path) = request.split_once(' ').unwrap();
        let prefix = if path.starts_with('/') { "" } else { "/api/v1/" };
        let request =
            self.client.request(method.parse().unwrap(), format!("{}{prefix}{path}", self.daemon.url()));
        let request = if token.is_empty() { request } else { request.bearer_auth(token) };
        let response = request.body(body).send().unwrap();
        let (status, text) = (response.status().as_u16(), response.text().unwrap());
        (status, serde_json::from_str(&text).unwrap_or(json!(text)))
    }

    fn call(&self, token: &str, request: &str, body: &Value) -> (u16, Value) {
        self.send(token, request, if body.is_null() { Vec::new() } else { body.to_string().into_bytes() })
    }

    #[track_caller]
    fn ok(&self, token: &str, request: &str, body: &Value) -> Value {
        let (status, response) = self.call(token, request, body);
        assert!(status < 300, "{request}: {status} {response}");
        response
    }

    #[track_caller]
    fn get(&self, token: &str, path: &str) -> Value {
        self.ok(token, &format!("GET {path}"), &Value::Null)
    }

    /// The error for a token, or `accepted`.
    fn verdict(&self, token: &str) -> String {
        self.call(token, "GET /status", &Value::Null).1["error"].as_str().unwrap_or("accepted").to_owned()
    }

    fn expect(&self, token: &str, code: &str) -> Value {
        let text = |path: &str| match self.send(token, &format!("GET {path}"), Vec::new()).1 {
            Value::String(text) => text,
            json => json.to_string(),
        };
        expect(text, code)
    }

    /// Sends SIGHUP and waits for a new log line.
    fn reload(&self, expected: &str) {
        let count = || self.daemon.log_tail().matches(expected).count();
        let before = count();
        kill_process(Pid::from_raw(self.daemon.pid() as i32).unwrap(), Signal::HUP).unwrap();
        eventually(|| count() > before);
    }
}

/// Waits until every view shows a problem, and returns it.
fn expect(get: impl Fn(&str) -> String, code: &str) -> Value {
    let mut problem = Value::Null;
    eventually(|| {
        problem = testkit::problems::agreed(&testkit::problems::VIEWS.map(&get), code).unwrap_or_default();
        problem.is_object()
    });
    problem
}

fn client() -> reqwest::blocking::ClientBuilder {
    reqwest::blocking::Client::builder().no_proxy().tls_built_in_root_certs(false)
}

fn token(claims: Value) -> String {
    Signer::from_secret(SECRET).unwrap().sign(&claims).unwrap()
}

fn admin_claims() -> Value {
    json!({"sub": "root", "role": "admin", "reconcile": true})
}

/// A temporary directory for keys.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().unwrap())
    }

    /// Returns the file's path.
    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.0.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    }
}

/// A text as Notepad saves it.
fn windows(text: &str) -> String {
    format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"))
}
