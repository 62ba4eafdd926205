//! A daemon in this process, and a client that allocates nothing while it measures.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use comb_broker::config::Startup;
use comb_server::http::take_peak_charge;
use serde_json::Value;

use crate::HEAP;

/// What a request may take without a charge: the buffers of its connection, and whatever does not grow with it.
const ALLOWANCE: u64 = 384 << 10;

/// Set in the process that runs one test.
const CHILD: &str = "COMB_ALLOCATION_TEST";

/// Runs the current test in a process of its own, because the heap and the audit log belong to the process.
pub(crate) fn isolated(test: impl FnOnce(&mut Bench)) {
    let Some(directory) = std::env::var_os(CHILD) else {
        let (name, directory) =
            (std::thread::current().name().unwrap().to_owned(), tempfile::tempdir().unwrap());
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", &name, "--show-output"]).env(CHILD, directory.path()).stderr(Stdio::null());
        let output = child.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
        return;
    };
    let mut bench = Bench::start(directory);
    test(&mut bench);
    assert!(
        bench.faults.is_empty(),
        "{} of {} requests:\n{}",
        bench.faults.len(),
        bench.sent,
        bench.faults.join("\n")
    );
}

/// A request.
pub(crate) struct Call {
    pub(crate) method: String,
    pub(crate) target: String,
    pub(crate) body: Vec<u8>,
}

impl Call {
    pub(crate) fn new(method: &str, target: &str, body: impl Into<Vec<u8>>) -> Call {
        Call { method: method.to_owned(), target: target.to_owned(), body: body.into() }
    }
}

/// What a request did.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) status: u16,
    pub(crate) response_bytes: usize,
    allocated: u64,
    charged: u64,
}

pub(crate) struct Bench {
    port: u16,
    socket: Option<BufReader<TcpStream>>,
    line: String,
    faults: Vec<String>,
    sent: usize,
}

impl Bench {
    fn start(directory: OsString) -> Bench {
        let reserved = testkit::ReservedPort::default();
        let port = reserved.address().port();
        let flags = [
            "combd",
            "--bind=127.0.0.1",
            &format!("--port={port}"),
            "--limits-inflight-bytes=1GiB",
            "--limits-poll-ms-max=1",
            "--limits-poll-ms-default=1",
            "--log-retention-sweep-ms=86400000",
            "--log-tail-cache-bytes=0",
            "--data",
        ];
        let arguments = flags.map(OsString::from).into_iter().chain([directory]);
        let settings = Startup::load(arguments, std::iter::empty()).unwrap().settings;
        let broker = comb_server::wiring::load_broker_settings(&settings).unwrap();
        std::thread::spawn(move || comb_server::daemon::run_node(settings, broker));
        let mut bench =
            Bench { port, socket: None, line: String::with_capacity(1024), faults: Vec::new(), sent: 0 };
        let is_ready = (0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            TcpStream::connect(("127.0.0.1", port)).is_ok()
                && bench.exchange(&Call::new("GET", "/health", ""), &mut std::io::sink()).0 == 200
        });
        assert!(is_ready, "the daemon did not start");
        bench
    }

    /// Sends a request that must succeed.
    pub(crate) fn json(&mut self, method: &str, target: &str, body: impl Into<Vec<u8>>) -> Value {
        let mut response = Vec::new();
        let (status, _) = self.exchange(&Call::new(method, target, body), &mut response);
        assert!(status < 300, "{method} {target}: {status} {}", String::from_utf8_lossy(&response));
        serde_json::from_slice(&response).unwrap()
    }

    /// Measures a request, and records a fault if it takes more than it is charged.
    ///
    /// A table of the stored state that grows, or background work, can fall into one measurement. A request is therefore at
    /// fault only if it exceeds its charge three times. `call` gets a number that no other request has.
    pub(crate) fn check(&mut self, name: &str, mut call: impl FnMut(usize) -> Call) -> Measured {
        let mut attempts = 0;
        loop {
            (self.sent, attempts) = (self.sent + 1, attempts + 1);
            let call = call(self.sent);
            let measured = self.measure(&call);
            let is_within = measured.allocated <= measured.charged + ALLOWANCE && measured.status != 500;
            if is_within || attempts == 3 {
                let Call { method, target, body } = call;
                let fault = format!("{method} {target}, {name}, {} bytes: {measured:?}", body.len());
                self.faults.extend((!is_within).then_some(fault));
                return measured;
            }
        }
    }

    fn measure(&mut self, call: &Call) -> Measured {
        take_peak_charge();
        HEAP.reset_peak_usage();
        let before = HEAP.current_usage();
        let (status, response_bytes) = self.exchange(call, &mut std::io::sink());
        // The daemon frees a response before it reads the next request of the connection.
        self.exchange(&Call::new("GET", "/health", ""), &mut std::io::sink());
        let allocated = HEAP.peak_usage().saturating_sub(HEAP.current_usage().max(before)) as u64;
        Measured { status, response_bytes, allocated, charged: take_peak_charge() }
    }

    fn exchange(&mut self, call: &Call, response: &mut impl std::io::Write) -> (u16, usize) {
        let mut socket = self.socket.take().unwrap_or_else(|| {
            let socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
            socket.set_nodelay(true).unwrap();
            BufReader::new(socket)
        });
        let Call { method, target, body } = call;
        let head = format!(
            "{method} {target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        socket.get_mut().write_all(head.as_bytes()).unwrap();
        socket.get_mut().write_all(body).unwrap();
        let (mut status, mut length, mut stays_open) = (0, 0, true);
        loop {
            self.line.clear();
            assert!(socket.read_line(&mut self.line).unwrap() > 0, "{method} {target}: no response");
            match self.line.trim_end().split_once(' ') {
                None => break,
                Some(("HTTP/1.1", rest)) => status = rest[..3].parse().unwrap(),
                Some(("content-length:", bytes)) => length = bytes.parse().unwrap(),
                Some(header) => stays_open &= header != ("connection:", "close"),
            }
        }
        assert_eq!(std::io::copy(&mut socket.by_ref().take(length), response).unwrap(), length);
        self.socket = stays_open.then_some(socket);
        (status, length as usize)
    }
}
