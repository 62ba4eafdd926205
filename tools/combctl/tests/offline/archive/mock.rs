//! An S3 bucket on the loopback whose responses a test can replace. Like one with Object Lock, it requires checksums.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::percent_decode_str;
use ring::digest::{SHA256, digest};

/// Keys per page of a listing. It is small, so that the number of requests shows how much was listed.
const PAGE: usize = 10;

pub(super) enum Reply {
    Whole(u16, Vec<u8>),
    /// Announces this many bytes, sends one, and keeps the connection open.
    Stalled(u64),
}

pub(super) fn error(status: u16, code: &str) -> Reply {
    Reply::Whole(status, format!("<Error><Code>{code}</Code></Error>").into())
}

type Fault = Box<dyn FnMut(&str) -> Option<Reply> + Send>;

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    /// Each as `PUT key`, `GET key`, `HEAD key`, `LIST prefix` or `DELETE first-key`.
    pub(super) requests: Vec<String>,
    /// The version id of every object.
    pub(super) version: Option<&'static str>,
    fault: Option<Fault>,
}

#[derive(Clone)]
pub(super) struct Bucket {
    pub(super) endpoint: String,
    state: Arc<Mutex<State>>,
}

impl Bucket {
    pub(super) fn start() -> Bucket {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let bucket =
            Bucket { endpoint: format!("http://{}", listener.local_addr().unwrap()), state: Arc::default() };
        let server = bucket.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let server = server.clone();
                thread::spawn(move || server.serve(&stream));
            }
        });
        bucket
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Sets what may answer a request in place of the bucket, and forgets the requests so far.
    pub(super) fn inject(&self, fault: impl FnMut(&str) -> Option<Reply> + Send + 'static) {
        let mut state = self.state();
        state.fault = Some(Box::new(fault));
        state.requests.clear();
    }

    pub(super) fn count(&self, text: &str) -> usize {
        self.matching(text).len()
    }

    pub(super) fn matching(&self, text: &str) -> Vec<String> {
        self.state().requests.iter().filter(|request| request.contains(text)).cloned().collect()
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<_> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let [method, target, _] = head.first().map_or(vec![], |line| line.split(' ').collect())[..] else {
            return Ok(());
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let fields = head.iter().filter_map(|line| line.split_once(": "));
        let fields = fields.chain(query.split('&').filter_map(|pair| pair.split_once('=')));
        let fields: HashMap<_, _> = fields
            .map(|(name, value)| (name, percent_decode_str(value).decode_utf8_lossy().into_owned()))
            .collect();
        let mut body = vec![0; fields.get("content-length").map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body)?;
        let reply = self.state().answer(method, path.strip_prefix("/bucket/").unwrap_or(""), &fields, body);
        let (mut extra, range) =
            (String::new(), fields.get("range").and_then(|it| it.strip_prefix("bytes=")?.split_once('-')));
        let (status, length, body) = match reply {
            Reply::Whole(200, body) if range.is_some() => {
                let [first, last] = <[_; 2]>::from(range.unwrap()).map(|byte| byte.parse::<usize>().unwrap());
                extra = format!("Content-Range: bytes {first}-{last}/{}\r\n", body.len());
                (206, (last + 1 - first) as u64, body[first..=last].to_vec())
            }
            Reply::Whole(status, body) => (status, body.len() as u64, body),
            Reply::Stalled(length) => (200, length, vec![0]),
        };
        if let Some(version) = self.state().version {
            extra = format!("{extra}x-amz-version-id: {version}\r\n");
        }
        let head = format!(
            "HTTP/1.1 {status} -\r\nContent-Length: {length}\r\n{extra}ETag: \"1\"\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(&[head.as_bytes(), if method == "HEAD" { &[] } else { &body }].concat())?;
        reader.read_to_end(&mut Vec::new()).map(drop)
    }
}

impl State {
    fn answer(&mut self, method: &str, key: &str, fields: &HashMap<&str, String>, body: Vec<u8>) -> Reply {
        let document = if method == "POST" { str::from_utf8(&body).unwrap() } else { "" };
        let keys: Vec<_> =
            document.split("<Key>").filter_map(|rest| Some(rest.split_once("</Key>")?.0)).collect();
        let (action, key) = match (method, key) {
            ("POST", _) => ("DELETE", keys[0]),
            ("GET", "") => ("LIST", fields["prefix"].as_str()),
            other => other,
        };
        let request = format!("{action} {key}");
        self.requests.push(request.clone());
        if let Some(reply) = self.fault.as_mut().and_then(|fault| fault(&request)) {
            return reply;
        }
        match action {
            "PUT"
                if fields.get("x-amz-checksum-sha256")
                    != Some(&BASE64_STANDARD.encode(digest(&SHA256, &body))) =>
            {
                error(400, "InvalidRequest")
            }
            "PUT" if fields.contains_key("if-none-match") && self.objects.contains_key(key) => {
                error(412, "PreconditionFailed")
            }
            "PUT" => {
                self.objects.insert(key.to_owned(), body.clone());
                Reply::Whole(200, Vec::new())
            }
            "DELETE" => {
                self.objects.retain(|key, _| !keys.contains(&key.as_str()));
                let deleted: Vec<_> =
                    keys.iter().map(|key| format!("<Deleted><Key>{key}</Key></Deleted>")).collect();
                Reply::Whole(200, format!("<DeleteResult>{}</DeleteResult>", deleted.concat()).into())
            }
            "LIST" => {
                let after = fields.get("continuation-token").or(fields.get("start-after"));
                let names = self.objects.keys().filter(|name| name.starts_with(key) && Some(*name) > after);
                let names: Vec<_> = names.take(PAGE).map(String::as_str).collect();
                sized_page(&names, names.get(PAGE - 1).copied(), |name| self.objects[name].len())
            }
            _ => self
                .objects
                .get(key)
                .map_or(error(404, "NoSuchKey"), |object| Reply::Whole(200, object.clone())),
        }
    }
}

pub(super) fn page(keys: &[&str], next: Option<&str>) -> Reply {
    sized_page(keys, next, |_| 1)
}

fn sized_page(keys: &[&str], next: Option<&str>, size: impl Fn(&str) -> usize) -> Reply {
    let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
    let items = keys
        .iter()
        .map(|key| format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", size(key)));
    let next = next.map(|token| format!("<NextContinuationToken>{token}</NextContinuationToken>"));
    Reply::Whole(
        200,
        format!("<ListBucketResult>{}</ListBucketResult>", items.chain(next).collect::<String>()).into(),
    )
}
