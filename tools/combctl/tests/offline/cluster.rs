//! `combctl cluster`, with real nodes on the loopback interface.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::cluster::{Authority, Node};
use testkit::desk::{Desk, text};
use testkit::fixtures::children;
use testkit::{Daemon, SMALL_FILES, combd_path, wait};

use crate::ctl::{Said, ctl_still};
use crate::live::finish;

/// A command line that is split at spaces, to run in `home`.
pub(crate) fn command(home: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_combctl"));
    command.env_clear().current_dir(home).args(line.split(' ')).stdin(Stdio::null());
    command
}

pub(crate) fn run(home: &Path, line: &str, status: i32) -> Said {
    finish(&mut command(home, line), status)
}

pub(crate) fn fails(home: &Path, line: &str, status: i32, message: &str) {
    let said = run(home, line, status);
    assert!(said.error.contains(message), "{line}: {said:?}");
}

struct Trial {
    process: Child,
    /// The leader is first.
    nodes: Vec<Value>,
}

impl Trial {
    fn start(home: &Path) -> Trial {
        let mut command = command(home, "cluster trial --port 0 --json --combd");
        let process = command.arg(combd_path()).stdout(Stdio::piped()).spawn().unwrap();
        let mut trial = Trial { process, nodes: Vec::new() };
        let line = BufReader::new(trial.process.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        trial.nodes = serde_json::from_str::<Value>(&line).unwrap()["nodes"].as_array().unwrap().clone();
        trial.nodes.sort_by_key(|node| node["role"] != "leader");
        trial
    }

    fn pid(&self, node: usize) -> Pid {
        Pid::from_raw(self.nodes[node]["process"].as_i64().unwrap().try_into().unwrap()).unwrap()
    }

    fn on(&self, node: usize, line: &str) -> String {
        format!("{line} --url {}", text(&self.nodes[node], "url"))
    }

    /// Waits until `cluster status` reports this state, which is not healthy.
    fn wait_for_problem(&self, node: usize, state: &str) -> Value {
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let output = command(Path::new("."), &self.on(node, "cluster status --json")).output().unwrap();
            let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if status["state"] == state {
                assert_eq!(output.status.code(), Some(1));
                return status;
            }
            assert!(Instant::now() < deadline, "{output:?}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn address(&self, node: usize) -> &str {
        text(&self.nodes[node], "address")
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::INT).unwrap();
        let status = self.process.wait().unwrap();
        if !std::thread::panicking() {
            assert!(status.success(), "{status}");
            assert!((0..3).all(|node| test_kill_process(self.pid(node)).is_err()), "a node is still running");
        }
    }
}

#[test]
fn a_trial_keeps_its_data_and_survives_the_loss_of_its_leader() {
    let home = TempDir::new().unwrap();
    let home = home.path();
    let trial = Trial::start(home);
    run(home, &trial.on(1, "push orders 4711"), 0);
    fails(home, "cluster trial", 2, "cannot listen on 127.0.0.1");
    fails(home, "cluster trial comb-trial/certificates", 2, "not empty");
    drop(trial);

    let trial = Trial::start(home);
    kill_process(trial.pid(0), Signal::STOP).unwrap();
    let status = trial.wait_for_problem(1, "degraded");
    assert_ne!(status["leader"]["address"], trial.address(0));
    assert!(run(home, &trial.on(2, "peek orders"), 0).out.contains("4711"));
    kill_process(trial.pid(0), Signal::KILL).unwrap();
    run(home, &trial.on(1, "cluster status --wait 2m"), 0);

    // The command starts before the leader has noticed that its follower is gone.
    run(home, &trial.on(1, &format!("cluster transfer {}", trial.address(1))), 0);
    run(home, &trial.on(1, "cluster status --wait 2m"), 0);
    kill_process(trial.pid(2), Signal::KILL).unwrap();
    let status = run(home, &trial.on(1, "cluster status --json"), 1).json();
    assert_eq!(status["problems"][0]["critical"], true, "{status}");
}

#[test]
fn members_are_transferred_to_removed_and_added() {
    let home = TempDir::new().unwrap();
    let home = home.path();
    let trial = Trial::start(home);
    let (second, third) = (trial.address(1), trial.address(2));
    let status =
        || run(home, &trial.on(0, "cluster status --wait 2m --allow too_few_voters --json"), 0).json();
    for _ in 0..2 {
        assert!(run(home, &trial.on(2, &format!("cluster transfer {second}")), 0).out.contains(second));
        assert_eq!(status()["leader"]["address"], second);
    }
    fails(home, &trial.on(0, "cluster remove stranger"), 3, third);
    fails(home, &trial.on(0, "cluster add no-port"), 2, "host:port");

    let remove = trial.on(0, &format!("cluster remove {third}"));
    fails(home, &remove, 2, "2 voters and tolerates 0 failures");
    run(home, &format!("{remove} --dry-run"), 0);
    assert_eq!(status()["members"].as_array().unwrap().len(), 3);
    run(home, &format!("{remove} --yes"), 0);
    assert_eq!(status()["members"].as_array().unwrap().len(), 2);
    assert!(run(home, &trial.on(0, "cluster status"), 1).out.contains("problem: "));

    // The trial restarts the node, which then waits to be added.
    kill_process(trial.pid(2), Signal::KILL).unwrap();
    wait::block_until(|| test_kill_process(trial.pid(2)).is_err());
    fs::remove_dir_all(home.join("comb-trial").join(text(&trial.nodes[2], "node"))).unwrap();
    trial.wait_for_problem(2, "waiting to be added");
    fails(home, &trial.on(2, &format!("cluster add {third}")), 2, "set --url to a member");
    for _ in 0..2 {
        let added = run(home, &trial.on(0, &format!("cluster add {third} --wait 2m")), 0);
        assert!(added.out.contains("3 voters and tolerates 1 failure"), "{added:?}");
    }
}

#[tokio::test]
async fn a_converted_directory_refuses_writes_and_its_copies_are_single_nodes() {
    let home = TempDir::new().unwrap();
    let home = home.path();
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let desk = Desk::on(Arc::clone(&daemon), "orders", json!({})).await;
    desk.lane.push(&["order-1"]).await;
    let data = daemon.data();
    let init = format!("--data {} cluster init --address 127.0.0.1:6732", data.display());
    fails(home, &format!("cluster status --url {}", daemon.url()), 2, "is a single node");
    fails(home, &format!("{init} --yes"), 2, "stop the daemon first");
    daemon.kill();
    let refused = ctl_still(&data, &["cluster", "init", "--address", "127.0.0.1:6732"]);
    assert!(refused.status == 2 && refused.error.contains("cannot be undone"), "{refused:?}");
    run(home, &format!("{init} --yes"), 0);
    fails(home, &format!("{init} --yes"), 2, "already belongs to a cluster");

    fs::write(home.join("line"), r#"{"queue":"orders","transactionId":"a","payload":1}"#).unwrap();
    fails(home, &format!("import line --to-data {}", data.display()), 2, "belongs to a cluster");
    for action in ["backup", "restore", "salvage"] {
        let copy = home.join(action);
        let report = ctl_still(&data, &[action, copy.to_str().unwrap(), "--json"]).json();
        assert_eq!(report["inDoubt"][0]["messagesInDoubt"], 1, "{action}: {report}");
        let single = Daemon::start_on(&copy, SMALL_FILES);
        assert!(
            run(home, &format!("peek {} --url {}", desk.lane.queue, single.url()), 0).out.contains("order-1")
        );
    }
}

#[tokio::test]
async fn init_works_after_an_early_start_and_after_the_only_member_lost_its_raft_log() {
    let node = Node::new(&Authority::default(), &[]);
    let (home, data, url) = (node.certificates.path(), node.daemon.data(), node.daemon.url());
    let init = format!("--data {} cluster init --address {}", data.display(), node.address);
    node.daemon.launch();
    node.wait_for(|status| status["nodeId"].is_string()).await;
    assert!(run(home, &format!("cluster status --url {url}"), 1).out.contains("cluster init"));
    fails(home, &format!("cluster add {} --url {url}", node.address), 2, "cluster init");
    fails(home, &init, 2, "stop the daemon first");
    node.daemon.kill();
    run(home, &init, 0);
    fails(home, &format!("{init} --dry-run"), 2, "already belongs to a cluster");
    node.rejoin().await;
    run(home, &format!("push orders 4711 --url {url}"), 0);

    node.daemon.terminate(Duration::from_secs(40));
    for file in children(&data.join("raft")).iter().filter(|path| path.is_file()) {
        fs::write(file, [0xa5; 8192]).unwrap();
    }
    node.daemon.launch();
    node.wait_for(|status| status["nodeId"].is_string()).await;
    node.daemon.kill();
    fails(home, &init, 2, "lost its Raft log");
    run(home, &format!("{init} --yes"), 0);
    node.rejoin().await;
    assert!(run(home, &format!("peek orders --url {url}"), 0).out.contains("4711"));

    // Without raft/, the data must not pass for that of a single node, which has all its commits.
    node.daemon.kill();
    fs::remove_dir_all(data.join("raft")).unwrap();
    let offline = format!("--data {}", data.display());
    assert!(run(home, &format!("{offline} verify"), 1).out.contains("no file of the Raft log"));
    run(home, &format!("{offline} salvage salvaged"), 1);
    for command in ["backup backup", "restore restored"] {
        let said = run(home, &format!("{offline} {command}"), 1).out;
        assert!(said.contains("INCOMPLETE") && said.contains("may be missing"), "{said}");
    }
    fs::write(home.join("line"), r#"{"queue":"orders","transactionId":"a","payload":1}"#).unwrap();
    fails(home, &format!("import line --to-data {}", data.display()), 2, "belongs to a cluster");
    run(home, "import line --to-data restored", 0);
    fails(home, &init, 2, "lost its Raft log");
}

#[test]
fn certificates_share_an_authority_and_keep_their_keys_private() {
    let home = TempDir::new().unwrap();
    let home = home.path();
    let read = |path: &str| fs::read_to_string(home.join("certs").join(path)).unwrap();
    run(home, "cluster certificates certs Node1.example.com:6732,10.0.0.2 [::1]:6633", 0);
    let (authority, key) = (read("ca.pem"), read("10.0.0.2/key.pem"));
    run(home, "cluster certificates certs later", 0);
    for host in ["node1.example.com", "10.0.0.2", "::1", "later"] {
        assert_eq!(read(&format!("{host}/ca.pem")), authority);
    }
    for key in ["certs/ca.key", "certs/later/key.pem"] {
        assert_eq!(home.join(key).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    fails(home, "cluster certificates certs new 10.0.0.2", 2, "--renew");
    fails(home, "cluster certificates certs ../escape", 2, "host name");
    assert!(!home.join("certs/new").exists() && read("10.0.0.2/key.pem") == key);
    run(home, "cluster certificates certs 10.0.0.2 --renew", 0);
    assert_ne!(read("10.0.0.2/key.pem"), key);

    run(home, "cluster certificates other host", 0);
    fs::rename(home.join("other/ca.key"), home.join("certs/ca.key")).unwrap();
    fails(home, "cluster certificates certs new", 2, "not a pair");
    fails(home, "cluster certificates other new", 2, "cannot read other/ca.key");
}
