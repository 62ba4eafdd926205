//! One network namespace for each node, joined by a bridge in the namespace of the clients, and their firewall rules.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

const CLIENT_ADDRESS: &str = "10.66.0.254/24";

/// Runs a command, and fails unless it succeeds.
pub(crate) fn execute(command: &mut Command, input: &str) {
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    let mut child = child.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    // The exit status reports a command that ended without reading.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    assert!(child.wait().unwrap().success(), "{command:?} failed; its input was:\n{input}");
}

pub(crate) fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 66, 0, u8::try_from(node + 1).unwrap())
}

/// The name of a node, of its namespace, and of its port on the bridge.
pub(crate) fn name(node: usize) -> String {
    format!("node{}", node + 1)
}

/// A command that runs in a node's namespace. The program replaces `ip`, and so has the child's process id.
pub(crate) fn command_in(node: usize) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &name(node)]);
    command
}

/// Creates the network. The caller must be in new network and mount namespaces.
pub(crate) fn create(nodes: usize) {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap();
    assert!(routes.lines().count() <= 1, "this is not a new network namespace");
    // `ip` records namespaces under /run.
    execute(Command::new("mount").args(["--no-mtab", "-t", "tmpfs", "tmpfs", "/run"]), "");
    let mut script =
        format!("link add switch type bridge\naddress add {CLIENT_ADDRESS} dev switch\nlink set switch up\n");
    for name in (0..nodes).map(name) {
        script += &format!("netns add {name}\nlink add {name} type veth peer name eth0 netns {name}\n");
        script += &format!("link set {name} master switch up\n");
    }
    execute(Command::new("ip").args(["-batch", "-"]), &script);
    for node in 0..nodes {
        let script = format!("link set lo up\naddress add {}/24 dev eth0\nlink set eth0 up\n", address(node));
        execute(command_in(node).args(["ip", "-batch", "-"]), &script);
    }
}

/// Which packets between a node and some peers are dropped: an nftables match for each direction, or none.
#[derive(Clone, Copy)]
pub(crate) struct Filter<'a> {
    pub(crate) incoming: Option<&'a str>,
    pub(crate) outgoing: Option<&'a str>,
}

/// Starts to drop packets. Clients still reach the node.
pub(crate) fn block(node: usize, peers: &[usize], filter: Filter<'_>) {
    let peers: Vec<String> = peers.iter().map(|peer| address(*peer).to_string()).collect();
    let mut script = String::from("add table ip fault\n");
    for (hook, field, selector) in [("input", "saddr", filter.incoming), ("output", "daddr", filter.outgoing)]
    {
        let Some(selector) = selector else { continue };
        script += &format!("add chain ip fault {hook} {{ type filter hook {hook} priority 0; }}\n");
        script +=
            &format!("add rule ip fault {hook} ip {field} {{ {} }} {selector} drop\n", peers.join(", "));
    }
    execute(command_in(node).args(["nft", "--file", "-"]), &script);
}

pub(crate) fn unblock(node: usize) {
    execute(command_in(node).args(["nft", "delete", "table", "ip", "fault"]), "");
}
