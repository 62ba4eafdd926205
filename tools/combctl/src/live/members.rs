//! `combctl cluster status`, `add`, `remove` and `transfer`

use std::time::{Duration, Instant};

use clap::Subcommand;
use comb::config::parse::peer_address;
use hyper::Method;
use serde_json::{Value, json};

use super::confirm::{Confirm, Plan};
use super::input::{duration, name};
use super::print::{self, Column, count, number, plain, rows, text};
use super::{Client, Connection, Route, Session};
use crate::failure::Failure;
use crate::output::{Output, warn};

const POLL: Duration = Duration::from_millis(200);
/// Minimum time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

const SUMMARY: &[Column] = &[
    ("cluster", "/clusterId", plain),
    ("state", "/state", plain),
    ("leader", "/leader/address", plain),
    ("term", "/term", plain),
    ("commit index", "/commitIndex", plain),
    ("format version", "", format_version),
];

const NODE: &[Column] = &[
    ("this node", "/address", plain),
    ("role", "/role", plain),
    ("applied index", "/appliedIndex", plain),
    ("snapshot", "/snapshot", snapshot),
];

const MEMBERS: &[Column] = &[
    ("ADDRESS", "/address", plain),
    ("ID", "/id", plain),
    ("ROLE", "", role),
    ("REACHABLE", "/reachable", yes_or_no),
    (">BEHIND", "/behind", plain),
    (">FORMAT", "/newestFormatVersion", plain),
];

fn role(member: &Value) -> String {
    let role = if member["voter"] == true { "voter" } else { "learner" };
    if member["leader"] == true { "leader" } else { role }.into()
}

/// The committed version, and the members that keep the cluster from a newer one.
fn format_version(view: &Value) -> String {
    let Some(committed) = view["formatVersion"].as_u64() else {
        return if view["leader"].is_object() { "3; the leader runs 0.2.0" } else { "-" }.into();
    };
    let (members, newest) = (rows(&view["members"]), |member: &Value| number(&member["newestFormatVersion"]));
    let target = members.iter().map(newest).fold(committed, u64::max);
    let older: Vec<&str> =
        members.iter().filter(|it| newest(it) < target).map(|it| text(&it["address"])).collect();
    match target > committed && !older.is_empty() {
        true => format!("{committed}; version {target} waits for {}", older.join(", ")),
        false => committed.to_string(),
    }
}

fn yes_or_no(value: &Value) -> String {
    value.as_bool().map_or("-", |value| if value { "yes" } else { "no" }).into()
}

fn snapshot(value: &Value) -> String {
    match value.is_null() {
        true => "-".into(),
        false => format!("{} of {}", print::size(&value["receivedBytes"]), print::size(&value["totalBytes"])),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the leader and the members.
    ///
    /// BEHIND is the number of committed log entries that a member lacks. FORMAT is the newest data format
    /// version that it reads; the cluster commits a version when all members read it. Without a leader, the command
    /// shows what the node at --url knows.
    #[command(after_help = "\
Exit status: 0 healthy, 1 degraded or without a leader, 2 not a cluster, 5 unreachable.")]
    Status {
        /// Wait up to this long for the cluster to become healthy.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        wait: Option<Duration>,
    },
    /// Add a node, and wait until it has caught up and votes.
    ///
    /// First start the node with an empty data directory. --url names any existing member. If this command is
    /// interrupted, the node continues to join; repeat the command to wait again.
    #[command(after_help = "\
Exit status: 0 the node votes, 1 it is still a learner.

Example:
  combctl cluster add node2.example.com:6732")]
    Add {
        /// The new node's `cluster.address`.
        #[arg(value_name = "HOST:PORT", value_parser = peer_address)]
        address: String,
        /// Maximum time to wait.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration)]
        wait: Duration,
    },
    /// Remove a member.
    ///
    /// To use its machine again, stop the daemon, empty its data directory, start it, and add it.
    Remove {
        /// Peer address or node id.
        #[arg(value_parser = name)]
        member: String,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Hand leadership to another member.
    Transfer {
        /// Peer address or node id [default: the most current follower]
        #[arg(value_parser = name)]
        member: Option<String>,
    },
}

impl Command {
    pub(crate) fn run(&self, connection: &Connection, output: Output) -> Result<bool, Failure> {
        let session = &Session::new(connection, output)?;
        match self {
            Command::Status { wait } => status(session, wait.unwrap_or_default()),
            Command::Add { address, wait } => add(session, address, *wait),
            Command::Remove { member, confirm } => remove(session, member, *confirm),
            Command::Transfer { member } => transfer(session, member.as_deref()),
        }
    }
}

/// The node's own view of its cluster.
pub(crate) fn local(client: &Client) -> Result<Value, Failure> {
    let status: Value = client.get(&Route::api(&["raft", "status"]))?;
    if status["enabled"] != true {
        return Err(Failure::Plain(format!(
            "{} is a single node; `combctl help cluster init` describes how to convert it",
            client.url
        )));
    }
    Ok(status)
}

/// The leader's view.
fn from_leader(client: &Client) -> Result<Value, Failure> {
    client.get(&Route::api(&["raft", "members"]))
}

/// The leader's view before a change. Fails early if the node at `--url` is not a member.
fn before_change(client: &Client) -> Result<Value, Failure> {
    if matches!(text(&local(client)?["role"]), "waiting" | "removed") {
        let url = &client.url;
        return Err(Failure::Plain(format!("{url} is not a member of a cluster; set --url to a member")));
    }
    from_leader(client)
}

/// The member with this peer address or id. While a node is being replaced, the newer of two has the address.
pub(crate) fn find<'a>(view: &'a Value, name: &str) -> Option<&'a Value> {
    let is_named =
        |member: &&Value| ["address", "id"].iter().any(|key| text(&member[key]).eq_ignore_ascii_case(name));
    rows(&view["members"]).iter().rfind(is_named)
}

fn require<'a>(view: &'a Value, name: &str) -> Result<&'a Value, Failure> {
    find(view, name).ok_or_else(|| {
        let addresses: Vec<&str> =
            rows(&view["members"]).iter().map(|member| text(&member["address"])).collect();
        Failure::NotFound(format!("{name} is not a member; the members are {}", addresses.join(", ")))
    })
}

pub(crate) fn request_addition(client: &Client, address: &str) -> Result<Value, Failure> {
    client.change(Method::POST, &Route::api(&["raft", "members"]), json!({"address": address}))
}

fn voters(view: &Value) -> impl Iterator<Item = &Value> {
    rows(&view["members"]).iter().filter(|member| member["voter"] == true)
}

fn tolerance(voters: usize) -> String {
    let failures = voters.saturating_sub(1) / 2;
    format!("{} and tolerates {}", count(voters as u64, "voter"), count(failures as u64, "failure"))
}

/// The leader's view if there is one, with `state`, each member's `behind`, and the local view as `node`.
fn report(client: &Client) -> Result<Value, Failure> {
    let node = local(client)?;
    let leader = match node["leader"].is_object().then(|| from_leader(client)).transpose() {
        Err(Failure::Unavailable(_)) => None,
        other => other?,
    };
    let is_well = |member: &Value| member["voter"] == true && member["reachable"] != false;
    let state = match (text(&node["role"]), &leader) {
        ("waiting", _) => "waiting to be added",
        ("removed", _) => "removed",
        (_, None) => "no leader",
        (_, Some(view)) if node["current"] == true && rows(&view["members"]).iter().all(is_well) => "healthy",
        _ => "degraded",
    };
    let mut report = leader.unwrap_or_else(|| node.clone());
    let commit = number(&report["commitIndex"]);
    for member in report["members"].as_array_mut().into_iter().flatten() {
        member["behind"] = member["matchedIndex"].as_u64().map(|index| commit.saturating_sub(index)).into();
    }
    (report["state"], report["node"]) = (state.into(), node);
    Ok(report)
}

fn status(Session { client, output }: &Session, wait: Duration) -> Result<bool, Failure> {
    let began = Instant::now();
    let report = loop {
        match report(client) {
            Ok(report) if report["state"] == "healthy" => break report,
            Ok(_) | Err(Failure::Unavailable(_)) if began.elapsed() < wait => std::thread::sleep(POLL),
            other => break other?,
        }
    };
    let parts = [
        print::summary(SUMMARY, &report),
        print::table(MEMBERS, rows(&report["members"])),
        print::summary(NODE, &report["node"]),
    ];
    print::result(*output, &report, &parts)?;
    Ok(report["state"] == "healthy")
}

fn add(Session { client, output }: &Session, address: &str, wait: Duration) -> Result<bool, Failure> {
    if find(&before_change(client)?, address).is_none() {
        request_addition(client, address)?;
    }
    let (began, mut printed) = (Instant::now(), Instant::now());
    loop {
        let is_late = began.elapsed() >= wait;
        let view = match from_leader(client) {
            // An election does not cancel the addition.
            Err(Failure::Unavailable(_)) if !is_late => Value::Null,
            other => other?,
        };
        if !view.is_null() {
            let member = require(&view, address)?;
            let is_voter = member["voter"] == true;
            if is_voter || is_late {
                let line = match is_voter {
                    true => format!("{address} votes. The cluster has {}.", tolerance(voters(&view).count())),
                    false => format!("{}. It will vote when it has caught up.", progress(&view, member)),
                };
                return print::result(*output, member, &[line]).map(|_| is_voter);
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                warn(&progress(&view, member));
                printed = Instant::now();
            }
        }
        std::thread::sleep(POLL);
    }
}

fn progress(view: &Value, learner: &Value) -> String {
    let address = text(&learner["address"]);
    match number(&learner["matchedIndex"]) {
        _ if learner["reachable"] == false => {
            format!("{address} does not respond; check its log, its certificate and the firewall")
        }
        0 => format!(
            "{address} is receiving a snapshot; `combctl cluster status` on that node shows the progress"
        ),
        index => format!("{address} has {index} of {} log entries", number(&view["commitIndex"])),
    }
}

fn remove(session: &Session, name: &str, confirm: Confirm) -> Result<bool, Failure> {
    let view = before_change(&session.client)?;
    let member = require(&view, name)?;
    let address = text(&member["address"]);
    let remaining = tolerance(voters(&view).filter(|voter| *voter != member).count());
    let plan = Plan {
        action: format!("remove {address}, after which the cluster has {remaining}"),
        details: String::new(),
        affected: member.clone(),
    };
    confirm.run(session, plan, || {
        // The id cannot name a node that took over the address during the prompt.
        let route = Route::api(&["raft", "members", text(&member["id"])]);
        let response = session.client.change(Method::DELETE, &route, "")?;
        let line = format!("Removed {address}; stop its daemon. The cluster has {remaining}.");
        print::result(session.output, &response, &[line])
    })
}

fn transfer(Session { client, output }: &Session, name: Option<&str>) -> Result<bool, Failure> {
    let before = before_change(client)?;
    let target = name.map(|name| require(&before, name)).transpose()?;
    if target.is_none_or(|member| member["leader"] != true) {
        let body = target.map_or_else(|| json!({}), |member| json!({"to": member["id"]}));
        client.change(Method::POST, &Route::api(&["raft", "transfer"]), body)?;
    }
    let after = from_leader(client)?;
    print::result(*output, &after, &[format!("The leader is {}.", text(&after["leader"]["address"]))])
}
