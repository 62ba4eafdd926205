//! Reports the daemon's state to the service manager at `NOTIFY_SOCKET`; see sd_notify(3).
//!
//! Each message carries the whole state, so one that cannot be sent is replaced by the next. The socket is opened
//! here because `sd_notify::notify` can block and does not support abstract addresses.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;

use comb_broker::runtime::{Phase, Status};
use comb_storage::io::Clock;
use comb_storage::sync::Mutex;
use sd_notify::NotifyState;
use tracing::warn;

/// Renewed for as long as recovery runs: a start timeout would only make it begin again.
const START_EXTENSION_US: u32 = 60_000_000;

pub(super) struct Notifier {
    address: Option<OsString>,
    status: Arc<Status>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    serving: bool,
    reloading: bool,
    last_sent: String,
    warned: bool,
}

impl Notifier {
    /// Without an address, nothing is sent.
    pub(super) fn new(address: Option<OsString>, status: Arc<Status>) -> Notifier {
        Notifier { address: address.filter(|address| !address.is_empty()), status, state: Mutex::default() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.address.is_some()
    }

    /// Recovery has finished and requests are accepted.
    pub(super) fn ready(&self) {
        self.update(|state| state.serving = true);
    }

    pub(super) fn set_reloading(&self, reloading: bool) {
        self.update(|state| state.reloading = reloading);
    }

    /// Reports a change of phase, or extends the start timeout.
    pub(super) fn report(&self) {
        self.update(|_| {});
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let Some(address) = &self.address else { return };
        let mut state = self.state.lock();
        change(&mut state);
        let message = self.message(&state);
        if state.serving && message == state.last_sent {
            return;
        }
        match send(address, &message) {
            Ok(()) => state.last_sent = message,
            Err(error) if !state.warned => {
                state.warned = true;
                warn!(%error, ?address, "cannot notify the service manager; unset NOTIFY_SOCKET if there is none");
            }
            Err(_) => {}
        }
    }

    fn message(&self, state: &State) -> String {
        use NotifyState::{ExtendTimeoutUsec, Ready, Reloading, Stopping};
        let lines = |event: NotifyState<'_>, text: &str| format!("{event}\n{}\n", NotifyState::Status(text));
        match self.status.phase() {
            Phase::Stopping => lines(Stopping, "Stopping"),
            Phase::Poisoned => lines(Stopping, "Storage failed; see the log"),
            _ if !state.serving => {
                let text = match self.status.progress() {
                    (_, 0) => "Recovering".to_owned(),
                    (done, total) => format!("Recovering: {} of {} MiB", done >> 20, total >> 20),
                };
                lines(ExtendTimeoutUsec(START_EXTENSION_US), &text)
            }
            _ if state.reloading => {
                // `Type=notify-reload` matches the reload to its signal by this time.
                let now = NotifyState::monotonic_usec_now().map(|now| format!("{now}\n"));
                lines(Reloading, "Reloading keys and certificates") + &now.unwrap_or_default()
            }
            _ if self.status.is_stalled(Clock::system().boot_us()) => lines(Ready, "The disk has stalled"),
            Phase::Full => lines(Ready, "The disk is full; pushes are rejected"),
            _ => lines(Ready, &format!("Ready (I/O backend: {})", self.status.backend())),
        }
    }
}

fn send(address: &OsString, message: &str) -> io::Result<()> {
    let address = match address.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(address)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(message.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A notifier, and a function that returns what it has sent since the last call.
    fn connected() -> (Notifier, impl Fn() -> String) {
        let name = format!("comb-test-{}", uuid::Uuid::new_v4());
        let address = SocketAddr::from_abstract_name(&name).expect("a short name");
        let socket = UnixDatagram::bind_addr(&address).expect("an unused name");
        socket.set_nonblocking(true).expect("an open socket");
        let received = move || {
            let (mut text, mut buffer) = (String::new(), [0; 256]);
            while let Ok(length) = socket.recv(&mut buffer) {
                text += &String::from_utf8_lossy(buffer.split_at(length).0);
            }
            text
        };
        (Notifier::new(Some(format!("@{name}").into()), Arc::default()), received)
    }

    #[test]
    fn a_long_recovery_reports_progress_and_keeps_extending_the_timeout() {
        let (notifier, received) = connected();
        for done in [1, 1, 7] {
            notifier.status.set_progress(done << 20, 8 << 20);
            notifier.report();
            assert_eq!(
                received(),
                format!("EXTEND_TIMEOUT_USEC=60000000\nSTATUS=Recovering: {done} of 8 MiB\n")
            );
        }
    }

    #[test]
    fn a_reload_during_startup_or_shutdown_does_not_report_readiness() {
        let (notifier, received) = connected();
        notifier.status.recovered();
        notifier.set_reloading(true);
        notifier.set_reloading(false);
        assert_eq!(received(), "EXTEND_TIMEOUT_USEC=60000000\nSTATUS=Recovering\n".repeat(2));

        notifier.ready();
        notifier.set_reloading(true);
        assert!(received().contains("RELOADING=1"));
        notifier.status.enter(Phase::Stopping);
        notifier.set_reloading(false);
        assert_eq!(received(), "STOPPING=1\nSTATUS=Stopping\n");
    }

    #[test]
    fn readiness_is_reported_once_even_if_the_socket_and_the_disk_are_full() {
        let (notifier, received) = connected();
        while !notifier.state.lock().warned {
            notifier.report();
        }
        notifier.status.enter(Phase::Full);
        notifier.ready();
        assert!(!received().contains("READY"));
        notifier.report();
        notifier.report();
        assert_eq!(received(), "READY=1\nSTATUS=The disk is full; pushes are rejected\n");
    }
}
