//! `combctl cluster status`, `add`, `remove` and `transfer`

mod status;

use std::time::{Duration, Instant};

use clap::Subcommand;
use comb_broker::config::parse::peer_address;
use serde_json::{Value, json};

use super::confirm::{Confirm, Plan};
use super::input::{duration, name};
use super::print::{self, count, number, rows, text};
use super::{Client, Connection, Route, Session};
use crate::failure::{Failure, bail};
use crate::output::{Output, warn};

const POLL: Duration = Duration::from_millis(200);
/// Minimum time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the members and their problems, and whether any one node can be stopped now.
    ///
    /// BEHIND is the number of committed log entries that a member lacks, and UNAPPLIED the number that are not in its
    /// data directory yet. READY means that its data is usable. FORMAT is the newest data format version that it reads;
    /// the cluster commits a version when all members read it. Without a leader, the command shows what the node at
    /// --url knows.
    #[command(after_help = "\
Exit status: 0 healthy, possibly with warnings, 1 degraded or without a leader, 2 not a cluster, 5 unreachable.")]
    Status {
        /// Wait up to this long for the cluster to become healthy.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        wait: Option<Duration>,
        /// Treat these problems as warnings, for example during a rolling change of settings or disks.
        #[arg(long, value_name = "PROBLEM", value_delimiter = ',', value_parser = ["weaker_settings", "too_few_voters", "disk_full", "corrupt", "archive_failing", "archive_incomplete", "remote_unavailable"])]
        allow: Vec<String>,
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
        let session =
            &Session { client: Session::new(&connection.accepting_older(), output)?.client.alone(), output };
        match self {
            Command::Status { wait, allow } => status::run(session, wait.unwrap_or_default(), allow),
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
        bail!("{} is a single node; `combctl help cluster init` describes how to convert it", client.url);
    }
    Ok(status)
}

/// The leader's view.
fn from_leader(client: &Client) -> Result<Value, Failure> {
    client.get(&Route::api(&["raft", "members"]))
}

/// The leader's view before a change. Fails early if the node at `--url` is not a member.
fn before_change(client: &Client) -> Result<Value, Failure> {
    let node = local(client)?;
    if node["nodeId"].is_string() && matches!(text(&node["role"]), "waiting" | "removed") {
        let url = &client.url;
        bail!(
            "{url} is not a member of a cluster; set --url to a member. If there is no cluster yet, stop one \
             node, run `combctl cluster init` for it, and start it again"
        );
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
    client.post(&Route::api(&["raft", "members"]), json!({"address": address}))
}

fn voters(view: &Value) -> impl Iterator<Item = &Value> {
    rows(&view["members"]).iter().filter(|member| member["voter"] == true)
}

fn tolerance(voters: usize) -> String {
    let failures = voters.saturating_sub(1) / 2;
    format!("{} and tolerates {}", count(voters as u64, "voter"), count(failures as u64, "failure"))
}

fn add(Session { client, output }: &Session, address: &str, wait: Duration) -> Result<bool, Failure> {
    let before = before_change(client)?;
    let after =
        if find(&before, address).is_some() { before.clone() } else { request_addition(client, address)? };
    // The node joins under its own `cluster.address`, which may be another name for the same host.
    let added = rows(&after["members"]).iter().find(|member| find(&before, text(&member["id"])).is_none());
    let address = find(&after, address).or(added).map_or(address, |member| text(&member["address"]));
    let (began, mut printed) = (Instant::now(), Instant::now());
    loop {
        let is_late = began.elapsed() >= wait;
        let view = match from_leader(client) {
            // An election does not cancel the addition.
            Err(Failure::Unavailable { .. }) if !is_late => Value::Null,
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
    // Waiting does not solve these.
    let is_obstacle = |problem: &&Value| {
        problem["member"] == address && matches!(text(&problem["code"]), "disk_full" | "weaker_settings")
    };
    if let Some(problem) = rows(&view["problems"]).iter().find(is_obstacle) {
        return text(&problem["message"]).to_owned();
    }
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
    // A member that responds has the problem `unreachable` if it misses another one, as it does after a power cut.
    let misses_another = |problem: &Value| {
        problem["code"] == "unreachable"
            && find(&view, text(&problem["member"])).is_some_and(|reporter| reporter["reachable"] != false)
    };
    if member["voter"] == true
        && member["reachable"] == false
        && rows(&view["problems"]).iter().any(misses_another)
    {
        warn(&format!(
            "if there was a power cut, {address} may have the only intact copy of the last confirmed write, which its removal \
             gives up; if its disk has survived, start it first"
        ));
    }
    // A member that has saved replaced writes reports this code as a warning.
    let is_saved =
        |it: &&Value| it["member"] == address && it["code"] == "diverged" && it["critical"] == false;
    for problem in rows(&view["problems"]).iter().filter(is_saved) {
        warn(&format!("{}. The removal ends this report, so do that first", text(&problem["message"])));
    }
    let plan = Plan {
        action: format!("remove {address}, after which the cluster has {remaining}"),
        details: String::new(),
        affected: member.clone(),
    };
    confirm.run(session, plan, || {
        // The id cannot name a node that took over the address during the prompt.
        let route = Route::api(&["raft", "members", text(&member["id"])]);
        let response = session.client.delete(&route)?;
        let line = format!("Removed {address}; stop its daemon. The cluster has {remaining}.");
        session.report(&response, line)
    })
}

fn transfer(Session { client, output }: &Session, name: Option<&str>) -> Result<bool, Failure> {
    let before = before_change(client)?;
    let target = name.map(|name| require(&before, name)).transpose()?;
    if target.is_none_or(|member| member["leader"] != true) {
        let body = target.map_or_else(|| json!({}), |member| json!({"to": member["id"]}));
        client.post(&Route::api(&["raft", "transfer"]), body)?;
    }
    let after = from_leader(client)?;
    print::result(*output, &after, &[format!("The leader is {}.", text(&after["leader"]["address"]))])
}
