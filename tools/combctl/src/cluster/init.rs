//! `combctl cluster init`

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use comb_broker::config::{Config, Startup};
use comb_broker::runtime::broker_settings;
use comb_cluster::replication;
use comb_storage::io::lock_holder;
use serde_json::json;

use crate::arguments;
use crate::directory::partitions::Loading;
use crate::directory::{Directory, identify, reject_corrupt_tail};
use crate::failure::{Failure, bail, failure};
use crate::live::{Confirm, Plan};
use crate::output::{Output, warn};

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The daemon's configuration file. It supplies `data`, `cluster.address` and the file sizes.
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    config: Option<PathBuf>,
    /// This node's peer address; it must equal the daemon's `cluster.address`.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "config", value_parser = comb_broker::config::parse::peer_address)]
    address: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

/// The settings of a daemon that has this configuration file, or none, and an empty environment.
pub(super) fn load_settings(file: Option<&Path>) -> Result<Config, Failure> {
    let flag = file.into_iter().flat_map(|file| ["--config".into(), file.into()]);
    let startup = Startup::load([OsString::from("combd")].into_iter().chain(flag), std::iter::empty());
    startup.map(|startup| startup.settings).map_err(|error| Failure::Plain(error.to_string()))
}

impl Init {
    pub(super) fn run(&self, data: &Path, has_data: bool, output: Output) -> Result<bool, Failure> {
        let settings = load_settings(self.config.as_deref())?;
        let data = if self.config.is_some() && !has_data { &settings.data } else { data };
        let address = match (self.address.as_deref(), settings.cluster_address()) {
            (Some(flag), Some(file)) if flag != file => {
                bail!(
                    "--address is {flag}, but cluster.address is {file}; remove --address or correct the file"
                );
            }
            (flag, file) => flag.or(file).ok_or_else(|| {
                failure!("the configuration has no cluster.address; set it, or pass --address")
            })?,
        };
        let path = data.display().to_string();
        let has_log = has_log(data)?;
        let action = match has_log {
            true if replication::is_member(data) => {
                warn(
                    "this member may lack the last writes, and a second cluster would repeat the work of the first. If its \
                     cluster still has a majority, start the daemon instead",
                );
                format!("start a new cluster from {path}, which has lost its Raft log")
            }
            true => format!("convert {path} into the first member of a new cluster, which cannot be undone"),
            false => format!("create the first member of a new cluster in {path}"),
        };
        let affected = json!({"path": path, "address": address, "hasData": has_log});
        let plan = Plan { action, details: String::new(), affected };
        self.confirm.only_if(has_log).run_on(&path, output, plan, || {
            let (cluster, node) = replication::init(data, address, &broker_settings(&settings).engine)?;
            let (cluster, node) = (format!("{cluster:032x}"), node.to_string());
            let text = format!(
                    "{path} is now node {node}, the only member of cluster {cluster}.\n\
                     It can be used only in cluster mode; `combctl restore` makes a single-node copy.\n\
                     Start combd with cluster.address {address}, then add the other nodes with `combctl cluster add`.\n"
                );
output.print(&json!({"path": path, "clusterId": cluster, "nodeId": node, "address": address}), &text)?;
            Ok(true)
        })
    }
}

/// Whether the directory holds a log. Fails if it cannot become the first member.
fn has_log(data: &Path) -> Result<bool, Failure> {
    let path = data.display();
    if let Some(process) = lock_holder(data)? {
        bail!("process {process} is using {path}; stop the daemon first");
    }
    replication::check_unjoined(data)?;
    reject_corrupt_tail(data)?;
    if has_commits_outside_data(data) {
        bail!(
            "the former Raft log of {path} has commits that its data lacks; run `combctl salvage`, and use the result"
        );
    }
    match identify(data) {
        Err(Failure::NoDirectory(_)) => Ok(false),
        found => found.map(|_| true),
    }
}

fn has_commits_outside_data(data: &Path) -> bool {
    let has_commits = || -> Result<bool, Failure> {
        let directory = Loading::Paged.during(|| Directory::open(data))?;
        let tail = crate::directory::member::tail(&directory)?;
        Ok(tail.is_some_and(|tail| tail.last_seq > directory.last_seq || tail.has_later_commits()))
    };
    // `init` reports data that cannot be recovered.
    replication::is_member(data) && has_commits().unwrap_or(false)
}
