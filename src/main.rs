//! combd: reads its configuration, starts its log, runs the daemon.

#[cfg(not(feature = "system-allocator"))]
mod allocator;

use std::io::Write as _;
use std::process::ExitCode;

use comb_broker::config::{ConfigError, Startup};
use comb_server::daemon::run_node;
use comb_server::telemetry;
use comb_server::wiring::{effective_toml, fit_node_connections, load_broker_settings};

/// The configuration is wrong.
const EXIT_CONFIGURATION: u8 = 2;

/// The daemon must not continue after a panic in any thread, even if it was built with `panic = "unwind"`.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn main() -> ExitCode {
    abort_on_panic();
    #[cfg(not(feature = "system-allocator"))]
    allocator::configure();
    let loaded = Startup::load(std::env::args_os(), std::env::vars_os())
        .and_then(|startup| Ok((load_broker_settings(&startup.settings)?, startup)));
    let (broker, Startup { settings, print, warnings }) = match loaded {
        Ok(loaded) => loaded,
        Err(ConfigError::Usage(usage)) => {
            // Help and version go to standard output, errors to standard error.
            let _ = usage.print();
            return if usage.use_stderr() { ExitCode::from(EXIT_CONFIGURATION) } else { ExitCode::SUCCESS };
        }
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "combd: {error}");
            return ExitCode::from(EXIT_CONFIGURATION);
        }
    };
    if print || settings.is_check() {
        for warning in warnings {
            let _ = writeln!(std::io::stderr(), "combd: warning: {warning}");
        }
        if !print {
            return run_node(settings, broker);
        }
        let printed = std::io::stdout().write_all(effective_toml(settings, &broker).as_bytes());
        return if printed.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let _log = telemetry::init(&settings);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    run_node(fit_node_connections(settings), broker)
}
