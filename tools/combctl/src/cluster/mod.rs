//! `combctl cluster`. The commands that use a running cluster are in `live::members`.

mod certificates;
mod init;
mod nodes;
pub(crate) mod trial;

use std::path::Path;

use clap::Subcommand;

use crate::failure::Failure;
use crate::live::{Connection, members};
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Live(members::Command),
    /// Make a data directory the first member of a new cluster (stop the daemon first).
    ///
    /// The directory can be new, or hold the data of a single node. Run this for one node only; the others start
    /// with an empty directory and join through `combctl cluster add`.
    ///
    /// This is one-way: the directory can then be used only in cluster mode. `combctl restore` makes a
    /// single-node copy of it.
    #[command(after_help = "\
Examples:
  combctl cluster init --config /etc/comb/comb.toml
  combctl --data /var/lib/comb/data cluster init --address node1.example.com:6732")]
    Init(init::Init),
    /// Create the certificates with which nodes authenticate each other.
    ///
    /// Creates a certificate authority in DIRECTORY, unless it has one, and a folder for each host with ca.pem,
    /// cert.pem and key.pem. Copy each folder to its host. Keep DIRECTORY/ca.key secret and off the nodes: it can
    /// admit any machine to the cluster.
    #[command(after_help = "\
Examples:
  combctl cluster certificates certs node1.example.com node2.example.com 10.0.0.3
  combctl cluster certificates certs node4.example.com      # add a host later")]
    Certificates(certificates::Certificates),
    /// Run a cluster of three nodes on this machine until Ctrl-C.
    ///
    /// The nodes listen on 127.0.0.1. Run the command again to continue with the same data. A node that you
    /// stop or kill is started again after ten seconds.
    ///
    /// With --json it prints one line when the nodes are ready.
    #[command(after_help = "Example:\n  combctl cluster trial")]
    Trial(trial::Trial),
}

impl Command {
    /// `data` is the value of `--data`, and `has_data` is whether it was on the command line.
    pub(crate) fn run(
        &self,
        data: &Path,
        has_data: bool,
        connection: &Connection,
        output: Output,
    ) -> Result<bool, Failure> {
        match self {
            Command::Live(command) => command.run(connection, output),
            Command::Init(command) => command.run(data, has_data, output),
            Command::Certificates(command) => command.run(output),
            Command::Trial(command) => command.run(output),
        }
    }
}
