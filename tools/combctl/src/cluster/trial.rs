//! `combctl cluster trial` and `combctl shards trial`: configure daemons on the loopback interface, and join them.

#![expect(clippy::indexing_slicing, reason = "reading a missing member of a JSON value yields null")]

use std::path::{Path, PathBuf};
use std::process::Child;

use clap::Args;
use comb_broker::runtime::broker_settings;
use comb_cluster::replication;
use comb_storage::shards::SHARDS_MAX;
use hyper::Method;
use serde_json::{Value, json};

use super::certificates::{Authority, HOST_DAYS, write};
use super::nodes::{self, HOST, Node, listen};
use crate::arguments;
use crate::failure::{Failure, failure};
use crate::live::{Connection, Route, members, topology};
use crate::output::Output;
use crate::output::table::Table;

const NODES: u16 = 3;
const DEFAULT_SHARDS: u16 = 4;
const DEFAULT_PORT: u16 = 6632;
/// A node's peer port is this far above its HTTP port.
const PEER_PORT_OFFSET: u16 = 100;

#[derive(Debug, Args)]
pub(crate) struct Trial {
    /// Directory for the nodes' data, configuration files and logs.
    #[arg(default_value = "comb-trial", value_parser = arguments::path())]
    directory: PathBuf,
    /// HTTP port of the first node of a new trial; 0 selects free ports [default: 6632]
    ///
    /// The other nodes use the next two ports, and the peer ports are 100 higher.
    #[arg(long, value_parser = clap::value_parser!(u16).range(..=i64::from(u16::MAX - PEER_PORT_OFFSET - NODES)))]
    port: Option<u16>,
    /// The daemon to run [default: the combd beside combctl, or else the one in PATH]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    combd: Option<PathBuf>,
}

impl Trial {
    pub(super) fn run(&self, output: Output) -> Result<bool, Failure> {
        let home = std::path::absolute(&self.directory)?;
        let files: Vec<PathBuf> = (1..=NODES).map(|number| home.join(format!("node{number}.toml"))).collect();
        if !files.iter().any(|file| file.exists()) {
            self.create(&home, &files)?;
        }
        nodes::run(files, self.combd.as_ref(), self.port, |nodes| {
            join(nodes).map_or(Ok(false), |states| announce(nodes, &home, &states, output).map(|()| true))
        })
    }

    /// Writes the certificates and configuration files, and initializes the first node.
    fn create(&self, home: &Path, files: &[PathBuf]) -> Result<(), Failure> {
        check_empty(home)?;
        // All are held together, so that free ports differ.
        let first = self.port.unwrap_or(DEFAULT_PORT);
        let reserve =
            |offset| listen(if first == 0 { 0 } else { first + offset }, "choose other ports with --port");
        let listeners = (0..NODES).map(|index| Ok([reserve(index)?, reserve(index + PEER_PORT_OFFSET)?]));
        let listeners: Vec<_> = listeners.collect::<Result<_, Failure>>()?;

        let certificates = home.join("certificates");
        Authority::open(&certificates)?.issue(HOST, HOST_DAYS)?;
        let [ca, cert, key] =
            ["ca.pem", "cert.pem", "key.pem"].map(|name| quoted(certificates.join(HOST).join(name)));
        for (file, [http, peer]) in files.iter().zip(&listeners) {
            let (data, port, peer) =
                (quoted(file.with_extension("")), http.local_addr()?.port(), peer.local_addr()?);
            let text = format!(
                "data = {data}\nport = {port}\n\n[cluster]\naddress = \"{peer}\"\n\
                 ca_file = {ca}\ncert_file = {cert}\nkey_file = {key}\n"
            );
            write(file, &text, 0o644)?;
        }
        let first = Node::new(files[0].clone(), Path::new(""))?;
        let config = &first.settings;
        replication::init(&config.data, address(&first), &broker_settings(config).engine)?;
        Ok(())
    }
}

fn check_empty(home: &Path) -> Result<(), Failure> {
    match home.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        true => Err(failure!("{} is not empty and holds no trial; name another directory", home.display())),
        false => Ok(()),
    }
}

/// A JSON string is also a TOML string.
fn quoted(path: PathBuf) -> Value {
    Value::from(path.to_string_lossy())
}

fn address(node: &Node) -> &str {
    node.settings.cluster_address().unwrap_or_default()
}

/// Adds a node that is waiting. Returns each node's status when all have joined.
fn join(nodes: &[Node]) -> Option<Vec<Value>> {
    let states: Vec<Value> =
        nodes.iter().map(|node| members::local(&node.client).ok()).collect::<Option<_>>()?;
    let (leader, view) = nodes.iter().zip(&states).find(|(_, state)| state["role"] == "leader")?;
    if let Some(node) = nodes.iter().find(|node| members::find(view, address(node)).is_none()) {
        // The leader rejects this while another change is in progress; the next call repeats it.
        let _ = members::request_addition(&leader.client, address(node));
        return None;
    }
    let is_ready = |state: &Value| state["current"] == true && state["role"] != "learner";
    states.iter().all(is_ready).then_some(states)
}

fn announce(nodes: &[Node], home: &Path, states: &[Value], output: Output) -> Result<(), Failure> {
    let row = |(node, state): (&Node, &Value)| {
        let process = node.process.as_ref().map(Child::id);
        json!({"node": node.name(), "url": node.client.url, "address": address(node), "role": state["role"], "process": process})
    };
    let rows: Vec<Value> = nodes.iter().zip(states).map(row).collect();
    let home = home.display().to_string();
    if output.is_json {
        return Ok(output.text(&format!("{}\n", json!({"directory": home, "nodes": rows})))?);
    }
    let table = Table::of(&["node", "url", "address", "role", "process"], &rows).text();
    let url = &nodes[0].client.url;
    Ok(output.text(&format!(
        "{table}\nEvery node accepts all requests. Data and logs are in {home}.\n\
             Open {url}/cluster, or run `combctl cluster status --url {url}`.\n\
             To see a failover, kill the leader's process. Press Ctrl-C to stop.\n"
    ))?)
}

#[derive(Debug, Args)]
pub(crate) struct ShardTrial {
    /// Directory for the shards' data, configuration files and logs.
    #[arg(default_value = "comb-shards", value_parser = arguments::path())]
    directory: PathBuf,
    /// Number of shards; a larger number adds shards to an existing trial [default: 4]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=SHARDS_MAX as i64))]
    shards: Option<u16>,
    /// HTTP port of shard 0 of a new trial; 0 selects free ports [default: 6632]
    ///
    /// The other shards use the following ports.
    #[arg(long, value_parser = clap::value_parser!(u16).range(..=i64::from(u16::MAX) - SHARDS_MAX as i64))]
    port: Option<u16>,
    /// The daemon to run [default: the combd beside combctl, or else the one in PATH]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    combd: Option<PathBuf>,
}

impl ShardTrial {
    pub(crate) fn run(&self, output: Output) -> Result<bool, Failure> {
        let home = std::path::absolute(&self.directory)?;
        let file = |number: u16| home.join(format!("shard{number}.toml"));
        let existing = (0..).take_while(|number| file(*number).exists()).count() as u16;
        if existing == 0 {
            check_empty(&home)?;
            std::fs::create_dir_all(&home)?;
        }
        let count = self.shards.unwrap_or(if existing == 0 { DEFAULT_SHARDS } else { 0 }).max(existing);
        // All are held together, so that free ports differ.
        let first = self.port.unwrap_or(DEFAULT_PORT);
        let reserve =
            |number| listen(if first == 0 { 0 } else { first + number }, "choose other ports with --port");
        let listeners: Vec<_> = (existing..count).map(reserve).collect::<Result<_, _>>()?;
        for (number, listener) in (existing..).zip(listeners) {
            let (data, port) = (quoted(file(number).with_extension("")), listener.local_addr()?.port());
            write(&file(number), &format!("data = {data}\nport = {port}\n"), 0o644)?;
        }
        nodes::run((0..count).map(file).collect(), self.combd.as_ref(), self.port, |nodes| {
            let route = Route::api(&["shards"]);
            let is_ready = |node: &Node| {
                node.client.send(&Method::GET, &route, Default::default()).is_ok_and(|it| it.status() == 200)
            };
            if !nodes.iter().all(is_ready) {
                return Ok(false);
            }
            let urls: Vec<String> = nodes.iter().map(|node| node.client.url.clone()).collect();
            topology::join(&urls, &Connection::local())?;
            let row = |(shard, node): (usize, &Node)| json!({"shard": shard, "url": node.client.url, "process": node.process.as_ref().map(Child::id)});
            let (rows, home): (Vec<Value>, _) =
                (nodes.iter().enumerate().map(row).collect(), home.display().to_string());
            output.text(&match output.is_json {
                true => format!("{}\n", json!({"directory": home, "shards": rows})),
                false => format!(
                    "{}\nData and logs are in {home}. Press Ctrl-C to stop.\n\
                     To spread queues, run `combctl shards rule orders --spread --url {}`.\n",
                    Table::of(&["shard", "url", "process"], &rows).text(),
                    urls[0]
                ),
            })?;
            Ok(true)
        })
    }
}
