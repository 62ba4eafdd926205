//! The wire as it is: paths, JSON bodies, status codes. No client library, no retries.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Daemon;
use crate::openapi::OpenApi;

/// Longest time for one request; a long poll is shorter.
const REQUEST_MAX: Duration = Duration::from_secs(40);

/// Less than the daemon's `limits.idle_timeout_ms`. A test that blocks its thread does not notice that the daemon has
/// closed a connection, and its next request on it would fail.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// A daemon and a connection pool to it.
#[derive(Clone)]
pub struct Api {
    pub daemon: Arc<Daemon>,
    http: reqwest::Client,
    /// Validates every response. Worker processes, which start no daemon, have none.
    openapi: Option<&'static OpenApi>,
}

/// An answer, whatever its status.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub text: String,
}

impl Answer {
    /// Its body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|e| panic!("{e} in the body of {self:?}"))
    }
}

/// One element of the answer to a push.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct Pushed {
    pub index: usize,
    pub message_id: String,
    pub transaction_id: String,
    #[serde(rename = "queueName")]
    pub queue: String,
    pub status: String,
    pub offset: u64,
}

/// The answer to a pop.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Popped {
    pub queue: String,
    pub lease_id: String,
    pub partition_id: String,
    pub partition: String,
    pub consumer_group: String,
    pub partitions_claimed: u32,
    pub messages: Vec<Message>,
}

impl Popped {
    /// The transaction ids, in the order of delivery.
    pub fn ids(&self) -> Vec<&str> {
        self.messages.iter().map(|m| m.transaction_id.as_str()).collect()
    }
}

/// One delivered message.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Message {
    pub id: String,
    pub transaction_id: String,
    pub data: Value,
    pub created_at: String,
    pub partition_id: String,
    pub partition: String,
    pub lease_id: String,
    pub consumer_group: String,
    pub delivery_attempt: u32,
    pub offset: u64,
    /// Under a contract: what is known of the operation that the message asks for.
    #[serde(default)]
    pub operation: Option<Value>,
}

/// One element of the answer to an ack. Every key must be there.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Verdict {
    pub index: usize,
    pub transaction_id: String,
    pub success: bool,
    #[serde(deserialize_with = "present")]
    pub error: Option<String>,
    pub lease_released: bool,
    pub dlq: bool,
    pub noop: bool,
    /// This one may be missing.
    pub conflated: Option<u64>,
    /// So may this: it is there under a contract, where a message waits for one below it.
    #[serde(default)]
    pub pending: bool,
}

/// An optional value whose key must be there all the same.
fn present<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Option::deserialize(deserializer)
}

impl Verdict {
    /// Whether it was refused with a text that holds this word.
    pub fn refused_with(&self, word: &str) -> bool {
        !self.success && self.error.as_deref().is_some_and(|text| text.to_lowercase().contains(word))
    }
}

/// One row of the dead letters.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetter {
    pub queue: String,
    pub partition: String,
    pub partition_id: String,
    pub transaction_id: String,
    pub data: Value,
    pub error_message: String,
    pub retry_count: u32,
    #[serde(flatten)]
    pub rest: serde_json::Map<String, Value>,
}

impl Api {
    /// The daemon that tests share.
    pub fn shared() -> Api {
        Api::of(Daemon::shared())
    }

    /// This daemon.
    pub fn of(daemon: Arc<Daemon>) -> Api {
        // Loading the system's certificates takes longer than most tests.
        let builder = reqwest::Client::builder().tls_built_in_root_certs(false);
        let http = builder.timeout(REQUEST_MAX).pool_idle_timeout(IDLE_MAX).no_proxy().build().unwrap();
        Api { openapi: daemon.is_child().then(OpenApi::get), daemon, http }
    }

    /// A POST of a JSON body.
    pub async fn post(&self, path: &str, body: &Value) -> Answer {
        self.post_text(path, body.to_string()).await
    }

    /// A POST of any body.
    pub async fn post_text(&self, path: &str, body: String) -> Answer {
        let request = self.http.post(format!("{}{path}", self.daemon.url()));
        self.send(request.header("content-type", "application/json").body(body)).await.unwrap()
    }

    /// A PUT that may get no answer.
    pub async fn try_put(&self, path: &str, body: &Value) -> Option<Answer> {
        let request = self.http.put(format!("{}{path}", self.daemon.url()));
        self.send(request.header("content-type", "application/json").body(body.to_string())).await.ok()
    }

    /// A PUT of a JSON body.
    pub async fn put(&self, path: &str, body: &Value) -> Answer {
        self.try_put(path, body).await.unwrap()
    }

    /// A POST of bytes.
    pub async fn post_bytes(&self, path: &str, content_type: &str, body: impl Into<reqwest::Body>) -> Answer {
        let request = self.http.post(format!("{}{path}", self.daemon.url()));
        self.send(request.header("content-type", content_type).body(body)).await.unwrap()
    }

    /// A GET: status, content type and the bytes as they are.
    pub async fn get_bytes(&self, path: &str) -> (u16, String, Vec<u8>) {
        let response = self.http.get(format!("{}{path}", self.daemon.url())).send().await.unwrap();
        let content_type = response.headers().get("content-type").map(|v| v.to_str().unwrap().to_owned());
        let status = response.status().as_u16();
        (status, content_type.unwrap_or_default(), response.bytes().await.unwrap().to_vec())
    }

    /// A POST that may get no answer, as when the daemon is killed.
    pub async fn try_post(&self, path: &str, body: &Value) -> Option<Answer> {
        let request = self.http.post(format!("{}{path}", self.daemon.url()));
        self.send(request.header("content-type", "application/json").body(body.to_string())).await.ok()
    }

    /// A GET.
    pub async fn get(&self, path: &str) -> Answer {
        self.send(self.http.get(format!("{}{path}", self.daemon.url()))).await.unwrap()
    }

    /// A GET that may get no answer.
    pub async fn try_get(&self, path: &str) -> Option<Answer> {
        self.send(self.http.get(format!("{}{path}", self.daemon.url()))).await.ok()
    }

    /// A DELETE.
    pub async fn delete(&self, path: &str) -> Answer {
        self.send(self.http.delete(format!("{}{path}", self.daemon.url()))).await.unwrap()
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> reqwest::Result<Answer> {
        let request = request.build()?;
        let (method, path) = (request.method().clone(), request.url().path().to_owned());
        // The document does not describe the binary forms.
        let is_json = request.headers().get("content-type").is_none_or(|media| media == "application/json");
        let response = self.http.execute(request).await?;
        let answer = Answer { status: response.status(), text: response.text().await? };
        if let Some(openapi) = self.openapi.filter(|_| is_json)
            && let Err(error) =
                openapi.check_response(method.as_str(), &path, answer.status.as_u16(), &answer.text)
        {
            panic!("{method} {path} differs from /openapi.json: {error}\n{answer:?}");
        }
        Ok(answer)
    }

    /// Sets queue options.
    pub async fn configure(&self, queue: &str, options: Value) {
        let answer = self.post("/api/v1/configure", &json!({"queue": queue, "options": options})).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        assert_eq!(answer.json()["configured"], true, "{answer:?}");
    }

    /// Pushes items as they are and expects 201.
    pub async fn push_items(&self, items: Value) -> Vec<Pushed> {
        let answer = self.post("/api/v1/push", &json!({ "items": items })).await;
        assert_eq!(answer.status, 201, "{answer:?}");
        serde_json::from_str(&answer.text).unwrap_or_else(|e| panic!("{e} in {answer:?}"))
    }

    /// A pop with this path behind `/api/v1/pop` and this query. Nothing is an empty answer.
    pub async fn pop(&self, path: &str, query: &[(&str, &str)]) -> Popped {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish();
        let answer = self.get(&format!("/api/v1/pop{path}?{query}")).await;
        match answer.status.as_u16() {
            204 => {
                assert_eq!(answer.text, "");
                Popped::default()
            }
            200 => serde_json::from_str(&answer.text).unwrap_or_else(|e| panic!("{e} in {answer:?}")),
            _ => panic!("pop {path}?{query}: {answer:?}"),
        }
    }

    /// An ack on this route; both always answer 200 with one verdict per item.
    pub async fn ack(&self, route: &str, body: &Value) -> Vec<Verdict> {
        let answer = self.post(route, body).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        serde_json::from_str(&answer.text).unwrap_or_else(|e| panic!("{e} in {answer:?}"))
    }

    /// Extends a lease.
    pub async fn extend(&self, lease: &str, body: &str) -> Value {
        let answer = self.post_text(&format!("/api/v1/lease/{lease}/extend"), body.to_owned()).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.json()
    }

    /// The dead letters of a queue.
    pub async fn dead_letters(&self, queue: &str, group: Option<&str>) -> Vec<DeadLetter> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("queue", queue).append_pair("limit", "1000");
        if let Some(group) = group {
            query.append_pair("consumerGroup", group);
        }
        let answer = self.get(&format!("/api/v1/dlq?{}", query.finish())).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        let mut page = answer.json();
        let rows: Vec<DeadLetter> = serde_json::from_value(page["messages"].take()).unwrap();
        assert_eq!(page["total"], rows.len(), "{answer:?}");
        rows
    }

    /// What `/health` says.
    pub async fn health(&self) -> Value {
        self.get("/health").await.json()
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        // A shared daemon may outlive the test that failed, so its log is shown here too.
        if thread::panicking() {
            eprintln!("log of combd:\n{}", self.daemon.log_tail());
        }
    }
}
