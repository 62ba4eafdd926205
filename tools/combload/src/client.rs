//! One keep-alive connection, one request in flight.
//!
//! The load generator shares the machine with the server that it measures, so a request costs it one write and one read,
//! and no task or channel of its own. Heads are parsed by `httparse`, as hyper does; bodies need a `content-length`.

use std::mem::MaybeUninit;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use hyper::StatusCode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::LoadError;
use crate::security::{self, Stream};

/// Largest answer that is taken.
const ANSWER_BYTES: usize = 256 << 20;

/// Most headers of an answer.
const HEADERS: usize = 32;

/// Least room for a read. Answers to single requests fit; more is only held where answers were larger.
const READ_BYTES: usize = 2048;

/// A body up to this size is copied after its head, because `send` is cheaper than `writev`.
const JOINED_BYTES: usize = 2048;

/// Files that this process needs beside its connections.
const FILES_BESIDE: u64 = 64;

/// Pause between attempts to get a lost connection back, and how many there are.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
const RECONNECT_ATTEMPTS: u32 = 100;

/// Why a request has no answer.
#[derive(Debug, Error)]
pub(crate) enum SendError {
    /// The connection broke.
    #[error("connection lost: {0}")]
    Lost(#[from] std::io::Error),
    /// The answer is no HTTP, or of a kind that is not read here.
    #[error("answer unreadable: {0}")]
    Answer(String),
}

/// A connection.
pub(crate) struct Client {
    address: String,
    stream: Box<dyn Stream>,
    request: Vec<u8>,
    /// Room for what is read, used again as soon as nobody holds the last answer.
    answer: BytesMut,
}

/// What the head of an answer says.
struct Head {
    status: StatusCode,
    /// Where the body begins, and how long it is.
    body: (usize, usize),
}

impl Client {
    /// Connects.
    ///
    /// # Errors
    /// Nothing listens at the address, or it is none.
    pub(crate) async fn connect(address: &str) -> Result<Client, LoadError> {
        let stream = open(address).await?;
        Ok(Client { address: address.to_owned(), stream, request: Vec::new(), answer: BytesMut::new() })
    }

    /// Gets a lost connection back.
    ///
    /// # Errors
    /// The last failure after ten seconds.
    pub(crate) async fn reconnect(&mut self) -> Result<(), LoadError> {
        let mut attempt = 0;
        loop {
            attempt += 1;
            match open(&self.address).await {
                Ok(stream) => {
                    self.stream = stream;
                    self.answer.clear();
                    return Ok(());
                }
                Err(error) if attempt == RECONNECT_ATTEMPTS => return Err(error),
                Err(_) => tokio::time::sleep(RECONNECT_PAUSE).await,
            }
        }
    }

    /// Sends a body and reads the answer.
    ///
    /// # Errors
    /// The connection broke; whether the request was carried out is unknown.
    pub(crate) async fn post(&mut self, path: &str, body: Bytes) -> Result<(StatusCode, Bytes), SendError> {
        self.send("POST", path, &body).await
    }

    /// Sends a request without a body and reads the answer.
    ///
    /// # Errors
    /// The connection broke; whether the request was carried out is unknown.
    pub(crate) async fn get(&mut self, path: &str) -> Result<(StatusCode, Bytes), SendError> {
        self.send("GET", path, &[]).await
    }

    /// Sends a POST with `body`, or else a GET.
    ///
    /// # Errors
    /// The connection broke, or the status is not a success.
    pub(crate) async fn call(
        &mut self,
        what: &'static str,
        path: &str,
        body: Option<serde_json::Value>,
    ) -> Result<Bytes, LoadError> {
        let response = match body {
            Some(body) => self.post(path, body.to_string().into()).await,
            None => self.get(path).await,
        };
        let (status, body) =
            response.map_err(|error| LoadError::Unanswered { what, text: error.to_string() })?;
        if status.is_success() {
            return Ok(body);
        }
        let text = String::from_utf8_lossy(&body).chars().take(300).collect();
        Err(LoadError::Unexpected { what, status: status.as_u16(), text })
    }

    /// Sends a DELETE and reads the answer.
    ///
    /// # Errors
    /// The connection broke; whether the request was carried out is unknown.
    pub(crate) async fn delete(&mut self, path: &str) -> Result<(StatusCode, Bytes), SendError> {
        self.send("DELETE", path, &[]).await
    }

    /// Sends a request and reads the response.
    ///
    /// # Errors
    /// The connection broke; whether the request was carried out is unknown.
    pub(crate) async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<(StatusCode, Bytes), SendError> {
        let (host, length, token) = (&self.address, body.len(), security::authorization());
        let kind = if body.is_empty() { "" } else { "content-type: application/json\r\n" };
        let request = &mut self.request;
        request.clear();
        for part in [method, " ", path, " HTTP/1.1\r\nhost: ", host, "\r\n", token, kind, "content-length: "]
        {
            request.extend_from_slice(part.as_bytes());
        }
        serde_json::to_writer(&mut *request, &length).map_err(std::io::Error::from)?;
        request.extend_from_slice(b"\r\n\r\n");
        if length <= JOINED_BYTES {
            request.extend_from_slice(body);
            self.stream.write_all(request).await?;
        } else {
            self.stream.write_all_buf(&mut Buf::chain(request.as_slice(), body)).await?;
        }
        self.stream.flush().await?;
        let head = loop {
            self.read(READ_BYTES).await?;
            if let Some(head) = head_of(&self.answer).map_err(SendError::Answer)? {
                break head;
            }
        };
        let (begin, length) = head.body;
        while self.answer.len() < begin + length {
            self.read(begin + length - self.answer.len()).await?;
        }
        self.answer.advance(begin);
        Ok((head.status, self.answer.split_to(length).freeze()))
    }

    async fn read(&mut self, room: usize) -> Result<(), SendError> {
        self.answer.reserve(room);
        match self.stream.read_buf(&mut self.answer).await? {
            0 => Err(SendError::Lost(std::io::ErrorKind::UnexpectedEof.into())),
            _ => Ok(()),
        }
    }
}

/// Reads a head; `None` while some of it is missing.
fn head_of(bytes: &[u8]) -> Result<Option<Head>, String> {
    let mut headers = [MaybeUninit::uninit(); HEADERS];
    let mut answer = httparse::Response::new(&mut []);
    let parsed = httparse::ParserConfig::default().parse_response_with_uninit_headers(
        &mut answer,
        bytes,
        &mut headers,
    );
    let httparse::Status::Complete(begin) = parsed.map_err(|error| error.to_string())? else {
        return Ok(None);
    };
    let status = StatusCode::from_u16(answer.code.unwrap_or(0)).map_err(|error| error.to_string())?;
    let length = answer.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length = match length {
        Some(header) => std::str::from_utf8(header.value).ok().and_then(|text| text.trim().parse().ok()),
        None => (status == StatusCode::NO_CONTENT).then_some(0),
    };
    match length {
        Some(length) if length <= ANSWER_BYTES => Ok(Some(Head { status, body: (begin, length) })),
        _ => Err(format!("{status} without a content-length, or with one above {ANSWER_BYTES}")),
    }
}

/// Raises the limit of open files, if it is too low for so many connections.
///
/// # Errors
/// `LoadError::Files`: it cannot be raised so far.
pub(crate) fn allow_connections(connections: usize) -> Result<(), LoadError> {
    let needed = connections as u64 + FILES_BESIDE;
    let limit = getrlimit(Resource::Nofile);
    let allowed = limit.maximum.unwrap_or(u64::MAX);
    if needed > allowed {
        return Err(LoadError::Files { needed, allowed });
    }
    if limit.current.is_some_and(|current| current < needed) {
        let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
        raised.map_err(|errno| LoadError::Daemon {
            text: "raising the limit of open files".to_owned(),
            source: errno.into(),
        })?;
    }
    Ok(())
}

async fn open(address: &str) -> Result<Box<dyn Stream>, LoadError> {
    let connect = |source| LoadError::Connect { address: address.to_owned(), source };
    let stream = TcpStream::connect(address).await.map_err(connect)?;
    stream.set_nodelay(true).map_err(connect)?;
    security::secure(stream, address).await.map_err(connect)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn heads_say_where_the_body_is() {
        let whole = b"HTTP/1.1 201 Created\r\nContent-Length: 5\r\ndate: x\r\n\r\nabcde";
        for cut in 0..whole.len() - 5 {
            assert!(head_of(whole.get(..cut).unwrap()).unwrap().is_none(), "{cut}");
        }
        let head = head_of(whole).unwrap().unwrap();
        assert_eq!((head.status, head.body), (StatusCode::CREATED, (whole.len() - 5, 5)));
        let empty = b"HTTP/1.1 204 No Content\r\n\r\n";
        assert_eq!(head_of(empty).unwrap().unwrap().body, (empty.len(), 0));
    }

    #[test]
    fn bodies_of_unknown_length_are_refused() {
        for bad in ["HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n", "SMTP ready\r\n\r\n"] {
            assert!(head_of(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
