//! Clusters of `combd` processes on loopback, and the certificates of their nodes.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::api::Api;
pub use crate::wait::eventually;
use crate::{Daemon, SMALL_FILES, unique};

/// A busy machine can stall a leader for the default second, after which followers fail the requests that they forwarded.
const ELECTION: &str = "--cluster-election-ms=3000";

/// A certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Default for Authority {
    fn default() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, unique("authority"));
        Authority(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }
}

impl Authority {
    /// Writes `ca.pem`, and `cert.pem` and `key.pem` for a host.
    pub fn issue(&self, host: &str, directory: &Path) {
        let key = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new([host.to_owned()]).unwrap().signed_by(&key, &self.0).unwrap();
        for (name, text) in [("ca", self.0.pem()), ("cert", certificate.pem()), ("key", key.serialize_pem())]
        {
            fs::write(directory.join(name).with_extension("pem"), text).unwrap();
        }
    }
}

/// The flags of a node whose certificates are in `directory`.
pub fn node_flags(address: &str, directory: &Path) -> Vec<String> {
    let file = |name| format!("--cluster-{name}-file={}/{name}.pem", directory.display());
    vec![format!("--cluster-address={address}"), file("ca"), file("cert"), file("key")]
}

/// A daemon in cluster mode. It keeps its addresses across restarts.
pub struct Node {
    pub daemon: Arc<Daemon>,
    pub host: String,
    /// Its peer address.
    pub address: String,
    pub certificates: TempDir,
}

impl Node {
    /// A node with an empty directory that has not been started.
    pub fn new(authority: &Authority, flags: &[&str]) -> Node {
        // On an address of its own, no outgoing connection can take its ports while it is stopped.
        static NUMBER: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = Ipv4Addr::new(127, NUMBER.fetch_add(1, Ordering::Relaxed), high, low);
        let listeners = [(); 2].map(|()| TcpListener::bind((ip, 0)).unwrap());
        let [clients, peers]: [SocketAddr; 2] = listeners.map(|listener| listener.local_addr().unwrap());
        let (host, address, certificates) = (ip.to_string(), peers.to_string(), TempDir::new().unwrap());
        authority.issue(&host, certificates.path());
        let daemon = Arc::new(Daemon::elsewhere(clients, &std::env::temp_dir()));
        daemon.add_flag(&format!("--bind={ip}"));
        node_flags(&address, certificates.path()).iter().for_each(|flag| daemon.add_flag(flag));
        SMALL_FILES.iter().chain(flags).for_each(|flag| daemon.add_flag(flag));
        if !flags.iter().any(|flag| flag.starts_with("--cluster-election-ms")) {
            daemon.add_flag(ELECTION);
        }
        Node { daemon, host, address, certificates }
    }

    /// A client with connections of its own.
    pub fn api(&self) -> Api {
        Api::of(Arc::clone(&self.daemon))
    }

    /// `GET /api/v1/raft/status`; null if the node does not respond.
    pub async fn status(&self) -> Value {
        self.api().try_get("/api/v1/raft/status").await.map_or(Value::Null, |response| response.json())
    }

    /// Waits for a status that meets the condition.
    pub async fn wait_for(&self, condition: impl Fn(&Value) -> bool) -> Value {
        eventually(async || Some(self.status().await).filter(&condition)).await
    }

    /// Starts the process and waits until it is a healthy voter.
    pub async fn rejoin(&self) -> Value {
        self.daemon.launch();
        self.wait_until_voter().await
    }

    pub async fn wait_until_voter(&self) -> Value {
        let status = self.wait_for(|status| status["role"] == "leader" || status["role"] == "follower").await;
        eventually(async || self.api().try_get("/health").await.filter(|health| health.status == 200)).await;
        status
    }
}

/// The value of a series, or 0 if it is absent.
pub async fn metric(api: &Api, series: &str) -> f64 {
    let page = api.get("/metrics/prometheus").await.text;
    page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0.0)
}

pub struct Cluster {
    pub authority: Authority,
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Starts voters. `init` makes a data directory the first member, at a peer address.
    pub async fn start(size: usize, flags: &[&str], init: impl FnOnce(&Path, &str)) -> Cluster {
        let authority = Authority::default();
        let nodes: Vec<Node> = (0..size).map(|_| Node::new(&authority, flags)).collect();
        init(&nodes[0].daemon.data(), &nodes[0].address);
        nodes.iter().for_each(|node| node.daemon.launch());
        nodes[0].wait_until_voter().await;
        let cluster = Cluster { authority, nodes };
        for node in &cluster.nodes[1..] {
            cluster.add(node).await;
        }
        cluster
    }

    /// Adds a running node, and waits until it votes.
    pub async fn add(&self, node: &Node) {
        node.wait_for(|status| status["nodeId"].is_string()).await;
        let response =
            self.leader().await.api().post("/api/v1/raft/members", &json!({"address": node.address})).await;
        assert_eq!(response.status, 200, "{response:?}");
        node.wait_until_voter().await;
    }

    /// Waits until a running node leads and serves requests.
    pub async fn leader(&self) -> &Node {
        let find = async || {
            for node in self.nodes.iter().filter(|node| node.daemon.is_child()) {
                let health = node.api().try_get("/health").await.filter(|health| health.status == 200);
                if health.is_some_and(|health| health.json()["raft"]["leader"] == true) {
                    return Some(node);
                }
            }
            None
        };
        eventually(find).await
    }

    /// The leader, and the first two of the other nodes.
    pub async fn roles(&self) -> [&Node; 3] {
        let leader = self.leader().await;
        let mut others = self.nodes.iter().filter(|node| node.address != leader.address);
        [leader, others.next().unwrap(), others.next().unwrap()]
    }
}
