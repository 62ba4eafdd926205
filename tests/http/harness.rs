//! A server with a scripted broker behind it, and a client that writes what it is told.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::Config;
use comb_broker::delivery::{AckWork, ExtendLease, ReturnLease};
use comb_broker::protocol::{
    AckVerdict, BrokerError, Claim, ExtendReply, Piece, PopReply, PushGroup, PushVerdict, Pushed, Source,
    TransactionReply,
};
use comb_broker::query::{
    BrowseWork, Changed, ChangedQueue, ChangedWork, FetchWork, Fetched, ListWork, MeasureEvidence,
    MessageWork, TakeSurvey, TimeFound, TimesWork,
};
use comb_broker::queue::{
    ChangeQueue, Configuration, DeleteQueue, FindQueueUsers, OwnChange, PushWork, QueueChange, RemovalWork,
    TransactionWork,
};
use comb_broker::runtime::{Handle, Inbox, Phase, PopTask, Received, Status};
use comb_broker::staging::task::{AnyOutput, Responder, Task};
use comb_server::http::{App, server};
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::format::run::{Packing, RunForm, RunHeader};
use comb_storage::io::{Clock, IdSource};
use comb_storage::types::{
    LeaseId, LogId, LogTime, MessageId, Offset, PartitionId, QueueId, QueueOptions, WallTime,
};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Longer than anything a test waits for.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

/// Rendering tens of megabytes is slow on a busy machine. `PATIENCE` stays short, so that no timeout of the server passes for a close.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const LOG: LogId = LogId(7);
pub(crate) const LEASE: LeaseId = LeaseId(0x0193_0000_0000_7000_8000_0000_0000_00aa);

/// What the scripted broker does with a task.
pub(crate) enum Act {
    /// Finishes it with this output.
    Output(AnyOutput),
    /// Finishes a pop with these claims.
    Claims(PopReply),
    Fail(BrokerError),
    /// Keeps it waiting; `Server::held` returns its responder.
    Hold,
    /// The obvious success.
    Usual,
}

/// Finishes a task of type `T` with this output.
pub(crate) fn output<T: Task>(output: T::Output) -> Act {
    Act::Output(Box::new(output))
}

/// A task that has reached the broker.
pub(crate) struct Seen(Received);

impl Seen {
    pub(crate) fn get<T: Task>(&self) -> Option<&T> {
        self.0.task.downcast_ref()
    }

    pub(crate) fn is<T: Task>(&self) -> bool {
        self.0.task.is::<T>()
    }
}

pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) status: Arc<Status>,
    pub(crate) seen: mpsc::UnboundedReceiver<Seen>,
    held: mpsc::UnboundedReceiver<Responder>,
    handle: Handle,
    pub(crate) stop: Option<oneshot::Sender<()>>,
    pub(crate) serving: tokio::task::JoinHandle<()>,
}

pub(crate) async fn start(config: Config) -> Server {
    scripted(config, |_| Act::Usual).await
}

pub(crate) async fn scripted(
    config: Config,
    mut script: impl FnMut(&Seen) -> Act + Send + 'static,
) -> Server {
    let status = Arc::new(Status::default());
    status.enter(Phase::Ready);
    let app = App::new(config, Arc::clone(&status));
    let ids = IdSource::seeded(Clock::system(), 1);
    let (handle, mut inbox) = Inbox::open(Arc::clone(&status), ids, LOG).unwrap();
    app.ready(handle.clone());
    let (saw, seen) = mpsc::unbounded_channel();
    let (hold, held) = mpsc::unbounded_channel();
    let broker = handle.clone();
    tokio::spawn(async move {
        while let Some((task, responder)) = inbox.receive().await {
            let task = Seen(task);
            let act = detail(&task).unwrap_or_else(|| {
                let act = match script(&task) {
                    Act::Usual => usual(&task),
                    act => act,
                };
                let _ = saw.send(task);
                act
            });
            match (act, responder) {
                (Act::Hold, Some(responder)) => hold.send(responder).unwrap_or_default(),
                (act, Some(responder)) => respond(&broker, responder, act),
                (_, None) => {}
            }
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel();
    let serving = tokio::spawn(server::serve(listener, app, async move {
        let _ = stopped.await;
    }));
    Server { address, status, seen, held, handle, stop: Some(stop), serving }
}

/// A server without a broker yet.
pub(crate) async fn recovering() -> (SocketAddr, Arc<Status>) {
    let status = Arc::new(Status::default());
    let app = App::new(Config::defaults(), Arc::clone(&status));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(server::serve(listener, app, std::future::pending()));
    (address, status)
}

fn verdicts(groups: &[PushGroup]) -> Vec<Vec<PushVerdict>> {
    let verdict = |group: &PushGroup, index: usize| {
        let item = group.items[index];
        let original = item.repeat_of.map_or(index, |first| first as usize);
        PushVerdict {
            id: group.items[original].id,
            offset: Offset(original as u64),
            duplicate: item.repeat_of.is_some(),
            original: Default::default(),
        }
    };
    groups.iter().map(|group| (0..group.items.len()).map(|index| verdict(group, index)).collect()).collect()
}

fn respond(handle: &Handle, responder: Responder, act: Act) {
    responder.send(match act {
        Act::Output(output) => Ok(output),
        Act::Claims(reply) => Ok(Box::new(handle.delivery(reply))),
        Act::Fail(error) => Err(error),
        Act::Hold | Act::Usual => panic!("this is not a result"),
    });
}

/// The empty output of a task of type `T`, if the task is one.
fn empty<T: Task<Output: Default>>(task: &Seen) -> Option<Act> {
    task.is::<T>().then(|| output::<T>(Default::default()))
}

/// The output of a task that only adds details to a response. Scripts and tests do not see such tasks.
fn detail(task: &Seen) -> Option<Act> {
    [empty::<MeasureEvidence>, empty::<FindQueueUsers>].iter().find_map(|act| act(task))
}

pub(crate) fn usual(task: &Seen) -> Act {
    if let Some(PushWork { batches, .. }) = task.get() {
        output::<PushWork>(Pushed { verdicts: verdicts(batches), ..Pushed::default() })
    } else if task.is::<PopTask>() {
        Act::Claims(PopReply::default())
    } else if let Some(AckWork { call, .. }) = task.get() {
        output::<AckWork>(vec![AckVerdict::default(); call.items.len()])
    } else if task.is::<ExtendLease>() {
        let expires = Some(WallTime(1_796_040_000_123_456));
        output::<ExtendLease>(ExtendReply { renewed: 2, expires, ..ExtendReply::default() })
    } else if let Some(TransactionWork { transaction, .. }) = task.get() {
        output::<TransactionWork>(TransactionReply::Committed {
            acks: vec![AckVerdict::default(); transaction.acks.len()],
            pushes: verdicts(&transaction.pushes),
            steps: Vec::new(),
        })
    } else if task.is::<ChangeQueue>() {
        output::<ChangeQueue>(new_queue())
    } else if task.is::<DeleteQueue>() {
        output::<DeleteQueue>(true)
    } else if let Some(FetchWork { fetch, .. }) = task.get() {
        output::<FetchWork>(vec![Fetched::default(); fetch.entries.len()])
    } else if let Some(TimesWork { queries, .. }) = task.get() {
        output::<TimesWork>(vec![TimeFound::default(); queries.len()])
    } else if let Some(ChangedWork { query, .. }) = task.get() {
        let queues = vec![ChangedQueue::default(); query.queues.len()];
        output::<ChangedWork>(Changed { until: WallTime(1_796_040_000_123_456), queues })
    } else {
        let lists = [
            empty::<TakeSurvey>,
            empty::<ListWork>,
            empty::<RemovalWork>,
            empty::<BrowseWork>,
            empty::<MessageWork>,
        ];
        let unknown = || Act::Fail(BrokerError::Starting(format!("no output for {}", task.0.name)));
        lists.iter().find_map(|act| act(task)).unwrap_or_else(unknown)
    }
}

fn new_queue() -> QueueChange {
    let (namespace, task, options) = ("n".to_owned(), "t".to_owned(), QueueOptions::configured());
    let after = Configuration { namespace, task, options };
    let own = OwnChange { before: after.clone(), after: after.clone(), defaults: after.clone() };
    QueueChange { queue: QueueId(3), before: None, defaults: after.clone(), after, forced: Vec::new(), own }
}

impl Server {
    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.address).await
    }

    /// The next task that reached the broker.
    pub(crate) async fn next(&mut self) -> Seen {
        timeout(RESPONSE_TIMEOUT, self.seen.recv()).await.expect("a task reaches the broker").unwrap()
    }

    /// The next task that reached the broker, which must be a `T`.
    pub(crate) async fn task<T: Task>(&mut self) -> T {
        let Seen(Received { name, task }) = self.next().await;
        *task.downcast().unwrap_or_else(|_| panic!("{name} reached the broker"))
    }

    /// The next task that reached the broker must return all claims of `LEASE`.
    pub(crate) async fn assert_returned(&mut self) {
        let ReturnLease(lease, only) = self.task().await;
        assert_eq!((lease, only), (LEASE, None));
    }

    /// The responder of the next task that the script has held.
    pub(crate) async fn held(&mut self) -> Responder {
        timeout(PATIENCE, self.held.recv()).await.expect("a task is held").unwrap()
    }

    pub(crate) fn respond(&self, responder: Responder, act: Act) {
        respond(&self.handle, responder, act);
    }

    /// Nothing reached the broker so far.
    pub(crate) fn assert_untouched(&mut self, what: &str) {
        if let Ok(Seen(task)) = self.seen.try_recv() {
            panic!("{what}: {} reached the broker", task.name);
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {:.300}", String::from_utf8_lossy(&self.body)))
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.body.clone()).unwrap()
    }

    /// Checks an error of the plain shape and gives its text.
    #[track_caller]
    pub(crate) fn fault(&self, status: u16, code: &str) -> String {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.body));
        let json = self.json();
        assert_eq!(json["code"], code, "{json}");
        assert_eq!(self.header("content-type"), Some("application/json"));
        assert!(self.body.len() < 5000, "errors are short");
        json["error"].as_str().unwrap().to_owned()
    }
}

pub(crate) struct Client {
    pub(crate) socket: TcpStream,
    rest: Vec<u8>,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Client {
        Client { socket: TcpStream::connect(address).await.unwrap(), rest: Vec::new() }
    }

    pub(crate) async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.socket.write_all(bytes.as_ref()).await.unwrap();
    }

    /// The next answer; `None` when the connection ends without one.
    pub(crate) async fn answer(&mut self) -> Option<Answer> {
        timeout(RESPONSE_TIMEOUT, self.read(false)).await.expect("an answer in time")
    }

    async fn read(&mut self, head_only: bool) -> Option<Answer> {
        let end = loop {
            if let Some(at) = self.rest.windows(4).position(|four| four == b"\r\n\r\n") {
                break at + 4;
            }
            self.more().await?;
        };
        let head = String::from_utf8(self.rest.drain(..end).collect()).unwrap();
        let status: u16 = head.split(' ').nth(1).unwrap().parse().unwrap();
        let mut answer = Answer { status, head, body: Vec::new() };
        let bytes: usize = answer.header("content-length").map_or(0, |bytes| bytes.parse().unwrap());
        if status != 100 && !head_only {
            while self.rest.len() < bytes {
                self.more().await?;
            }
            // Copying a large body byte by byte would block the thread, which the server shares.
            let following = self.rest.split_off(bytes);
            answer.body = std::mem::replace(&mut self.rest, following);
        }
        Some(answer)
    }

    async fn more(&mut self) -> Option<()> {
        let mut buffer = vec![0; 64 * 1024];
        match self.socket.read(&mut buffer).await {
            Ok(0) | Err(_) => None,
            Ok(bytes) => {
                self.rest.extend_from_slice(&buffer[..bytes]);
                Some(())
            }
        }
    }

    /// The server closes, with nothing more to read.
    pub(crate) async fn closed(&mut self) -> bool {
        timeout(PATIENCE, async { self.rest.is_empty() && self.more().await.is_none() })
            .await
            .unwrap_or(false)
    }

    /// The answer to a HEAD.
    pub(crate) async fn head(&mut self, path: &str) -> Answer {
        self.write(format!("HEAD {path} HTTP/1.1\r\nHost: x\r\n\r\n")).await;
        self.headless().await.unwrap()
    }

    /// The next answer, which has no body whatever its length.
    pub(crate) async fn headless(&mut self) -> Option<Answer> {
        timeout(RESPONSE_TIMEOUT, self.read(true)).await.expect("an answer in time")
    }

    pub(crate) async fn request(&mut self, method: &str, path: &str, body: impl AsRef<[u8]>) -> Answer {
        let body = body.as_ref();
        let head = format!("{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
        self.write([head.as_bytes(), body].concat()).await;
        self.answer().await.unwrap_or_else(|| panic!("{method} {path} is answered"))
    }

    pub(crate) async fn post(&mut self, path: &str, body: impl AsRef<[u8]>) -> Answer {
        self.request("POST", path, body).await
    }

    pub(crate) async fn push(&mut self, body: impl AsRef<[u8]>) -> Answer {
        self.post("/api/v1/push", body).await
    }

    pub(crate) async fn get(&mut self, path: &str) -> Answer {
        self.write(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")).await;
        self.answer().await.unwrap_or_else(|| panic!("GET {path} is answered"))
    }
}

/// A run with these payloads, at offsets from 40, with transaction ids `t40`, `t41`, …
pub(crate) fn run(payloads: &[&[u8]]) -> (RunHeader, Bytes) {
    let mut entries = Vec::new();
    for (index, payload) in payloads.iter().enumerate() {
        let transaction_id = format!("t{}", 40 + index);
        Entry {
            id: MessageId(0x0193_0000_0000_7000_8000_0000_0000_0000 + index as u128),
            hash: id_hash(LOG, &transaction_id),
            transaction_id: transaction_id.into(),
            trace: None,
            producer: None,
            payload,
        }
        .encode(&mut entries);
    }
    let run = RunHeader {
        form: RunForm::Pushed,
        packing: Packing::NONE,
        partition: PartitionId(17),
        base: Offset(40),
        count: u32::try_from(payloads.len()).unwrap(),
        bytes: u32::try_from(entries.len()).unwrap(),
        created: WallTime(1_796_040_000_123_456),
        logged: LogTime(1),
    };
    (run, entries.into())
}

/// A claim of messages `first..=last` of a run.
pub(crate) fn claim(run: RunHeader, source: Source, first: u64, last: u64) -> PopReply {
    PopReply {
        lease: Some(LEASE),
        claims: vec![Claim {
            partition: run.partition,
            partition_name: "eu".into(),
            attempt: 1,
            pieces: [Piece { run, source, first: Offset(first), last: Offset(last), inflated: None }].into(),
            contract: None,
        }],
        ..PopReply::default()
    }
}

/// Items of a push body.
pub(crate) fn items(json: &str) -> String {
    format!("{{\"items\":[{json}]}}")
}
