//! The daemon as a system service: its notifications and the packaged configuration.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use testkit::Daemon;

const TIMEOUT: Duration = Duration::from_secs(60);
const COMBD: &str = env!("CARGO_BIN_EXE_combd");

/// The service manager's end of the notification socket.
struct Manager {
    socket: UnixDatagram,
    variable: String,
    _directory: TempDir,
}

impl Manager {
    fn new() -> Manager {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Manager { socket, variable: format!("NOTIFY_SOCKET={}", path.display()), _directory: directory }
    }

    fn messages(&self) -> impl Iterator<Item = String> {
        let mut buffer = [0; 256];
        std::iter::from_fn(move || {
            let length = self.socket.recv(&mut buffer).ok()?;
            Some(String::from_utf8(buffer[..length].to_vec()).unwrap())
        })
    }

    /// Skips repetitions of the previous event and returns the next message, which must be `event`.
    fn transition(&self, previous: &str, event: &str) -> String {
        let message = self.messages().find(|message| !message.starts_with(previous)).unwrap();
        assert!(message.starts_with(event), "expected {event}, got {message}");
        message
    }
}

#[test]
fn the_service_manager_sees_recovery_readiness_reload_and_shutdown() {
    let manager = Manager::new();
    let daemon = Daemon::start_through(&["env", &manager.variable], None, testkit::SMALL_FILES);
    assert!(manager.messages().next().unwrap().contains("STATUS=Recovering"));
    manager.transition("EXTEND_TIMEOUT_USEC=", "READY=1");

    kill_process(Pid::from_raw(daemon.pid().cast_signed()).unwrap(), Signal::HUP).unwrap();
    assert!(manager.transition("READY=1", "RELOADING=1").contains("\nMONOTONIC_USEC="));
    manager.transition("RELOADING=1", "READY=1");

    assert!(daemon.terminate(TIMEOUT).0.success());
    manager.transition("READY=1", "STOPPING=1");
}

#[test]
fn a_failed_recovery_never_reports_readiness() {
    let (manager, lock_holder) = (Manager::new(), Daemon::start(testkit::SMALL_FILES));
    let arguments = ["-i", &manager.variable, COMBD, "--port=0", "--data"];
    let output = Command::new("env").args(arguments).arg(lock_holder.data()).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    manager.socket.set_nonblocking(true).unwrap();
    let messages: String = manager.messages().collect();
    assert!(messages.contains("Recovering") && !messages.contains("READY"), "{messages}");
}

#[test]
fn a_missing_notification_socket_causes_one_warning() {
    let Manager { variable, .. } = Manager::new();
    let daemon = Daemon::start_through(&["env", &variable], None, testkit::SMALL_FILES);
    assert!(daemon.terminate(TIMEOUT).0.success());
    assert_eq!(daemon.log_tail().matches("cannot notify the service manager").count(), 1);
}

#[test]
fn the_packaged_configuration_is_valid_with_and_without_its_examples() {
    let packaged = include_str!("../../tools/packaging/comb.toml");
    let uncommented: String = packaged
        .split_inclusive('\n')
        .map(|line| {
            line.strip_prefix('#').filter(|rest| rest.starts_with(char::is_alphabetic)).unwrap_or(line)
        })
        .collect();
    let keys = tempfile::NamedTempFile::new().unwrap();
    fs::write(&keys, "0123456789abcdef".repeat(4)).unwrap();
    let uncommented = uncommented.replace("/etc/comb/encryption.keys", keys.path().to_str().unwrap());
    let file = tempfile::NamedTempFile::new().unwrap();
    for (text, bind) in [(packaged, "127.0.0.1"), (&uncommented, "0.0.0.0")] {
        fs::write(&file, text).unwrap();
        let mut combd = Command::new(COMBD);
        let output =
            combd.env_clear().args(["--print-config", "--config"]).arg(file.path()).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        let printed = String::from_utf8(output.stdout).unwrap();
        assert!(
            printed.contains(&format!("bind = \"{bind}\"")) && printed.contains("retryBackoff"),
            "{printed}"
        );
    }
}
