//! What the test programs share.

use std::time::Duration;

use comb_worker::testing::{Daemon, DaemonBuilder};

pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// Uses `COMBD`, or the daemon that `cargo test --workspace` builds.
pub(crate) fn builder() -> DaemonBuilder {
    let built = std::env::current_exe().unwrap().parent().unwrap().with_file_name("combd");
    Daemon::builder().program(std::env::var_os("COMBD").unwrap_or(built.into()))
}
