//! `combd --check-config`: takes the steps of a start that can fail, and changes nothing.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;

use comb_broker::config::Config;
use comb_broker::memory::mib;
use comb_broker::runtime::start::{BrokerSettings, StartError, open_ring, reject_member};
use comb_broker::runtime::{Status, rehearsal};
use comb_cluster::archive;
use comb_cluster::replication::rehearse_opening;
use comb_storage::engine::Layout;
use comb_storage::format::file_header::FileKind;
use comb_storage::io::{OsFs, disk_space, lock_holder, preflight};
use comb_storage::problems::{Problem, Severity};

use super::cluster::{listen_for_peers, with_remedy};
use super::{DaemonError, EXIT_CONFIGURATION, listen};
use crate::http::app::security::{Security, exposure};
use crate::telemetry::escape;

#[derive(Default)]
struct Findings {
    errors: usize,
}

impl Findings {
    fn print(kind: &str, text: &dyn Display) {
        let _ = writeln!(io::stderr(), "combd: {kind}: {}", escape::text(&text.to_string()));
    }

    fn warn(text: impl Display) {
        Findings::print("warning", &text);
    }

    fn check<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        self.errors += usize::from(result.is_err());
        result.inspect_err(|error| Findings::print("error", error)).ok()
    }
}

pub(super) fn run(settings: &Config, broker: &BrokerSettings) -> ExitCode {
    let mut findings = Findings::default();
    let holder = lock_holder(&settings.data).ok().flatten();
    if let Some(runtime) = findings.check(tokio::runtime::Builder::new_current_thread().enable_all().build())
    {
        runtime.block_on(async {
            check_keys(settings, &mut findings).await;
            check_ports(settings, holder.as_deref(), &mut findings);
        });
    }
    settings.erasure_warnings().iter().for_each(Findings::warn);
    findings.check(archive::Options::load(settings));
    findings.check(open_ring(&OsFs::buffered(), broker.backend, &Status::default()));
    let data = check_data(settings, broker, holder.as_deref());
    match findings.check(data.map_err(|error| with_remedy(error.to_string()))) {
        Some(data) if findings.errors == 0 => {
            let _ = writeln!(io::stdout(), "The configuration is valid. {}", escape::text(&data));
            ExitCode::SUCCESS
        }
        _ => ExitCode::from(EXIT_CONFIGURATION),
    }
}

async fn check_keys(settings: &Config, findings: &mut Findings) {
    findings.check(settings.check_exposure());
    exposure(settings).into_iter().for_each(Findings::warn);
    let Some(security) = findings.check(Security::load(settings)) else { return };
    for problem in security.certificate_problems() {
        // The daemon would start, but no client would connect.
        match problem.code.severity() {
            Severity::Critical => drop(findings.check(Err::<(), _>(problem.message()))),
            _ => Findings::warn(problem.message()),
        }
    }
    if let Some(authenticator) = &security.authenticator {
        authenticator.refresh().await;
        authenticator.problem().iter().map(Problem::message).for_each(Findings::warn);
    }
}

/// The process that holds the data directory may also hold the ports.
fn check_ports(settings: &Config, holder: Option<&str>, findings: &mut Findings) {
    let is_holders = |error: &io::Error, port: Option<u16>| {
        error.kind() == io::ErrorKind::AddrInUse
            && holder
                .zip(port)
                .is_some_and(|(holder, port)| preflight::listens_on(holder, port) != Some(false))
    };
    // It stays bound, so that using one port for both is found too.
    let _peers = settings.cluster().and_then(|cluster| match listen_for_peers(&cluster) {
        Err(DaemonError::ListenForPeers { address, error })
            if is_holders(&error, address.rsplit(':').next().and_then(|port| port.parse().ok())) =>
        {
            None
        }
        bound => findings.check(bound),
    });
    let address = SocketAddr::new(settings.bind, settings.port);
    match listen(address) {
        Err(error) if is_holders(&error, Some(address.port())) => {}
        bound => drop(findings.check(bound.map_err(|error| DaemonError::Listen { address, error }))),
    }
}

/// Returns what was found, for the last line.
fn check_data(
    settings: &Config,
    broker: &BrokerSettings,
    holder: Option<&str>,
) -> Result<String, Box<dyn Error>> {
    let (layout, name) = (Layout::new(&broker.data), broker.data.display());
    layout.check_location()?;
    let existing = preflight::check_directory(&broker.data)?;
    let directories =
        [FileKind::Segment, FileKind::Cursor, FileKind::Checkpoint].map(|kind| layout.dir(kind));
    let others = [layout.superblock(), broker.data.join("LOCK"), layout.raft_dir(), layout.spare_dir()];
    others.iter().chain(&directories).try_for_each(|path| preflight::check_contents(path))?;
    if !layout.is_used() {
        let (free, needed) =
            (disk_space(&existing)?.0, broker.engine.segment_bytes + broker.engine.cursor_file_bytes);
        if free < needed {
            let (free, needed) = (mib(free), mib(needed));
            return Err(format!("a new log in {name} needs {needed}, but {free} are free; free space, or lower log.segment_bytes").into());
        }
        return Ok(format!("{name} holds no log, so the daemon would start without data."));
    }
    let has_peers = match settings.cluster() {
        Some(cluster) => rehearse_opening(&broker.data, &cluster.address, &broker.engine)?,
        None => reject_member(&OsFs::buffered(), &broker.data).map(|()| false)?,
    };
    if let Some(process) = holder {
        if let Some(error) = rehearsal::estimate(broker)? {
            Findings::warn(format!(
                "the log could not be read while it is in use; run `combctl verify`: {error}"
            ));
        }
        return Ok(format!("{name} is in use by process {process}, which must stop first."));
    }
    let archive = archive::Options::load(settings).ok().flatten();
    match rehearsal::rehearse(broker) {
        Err(StartError::Recovery(error))
            if archive::tiering::stubs::can_repair(archive.as_ref(), &layout) =>
        {
            Findings::warn(error);
            Ok(format!("A start would first fetch the lost stubs of {name} from the archive."))
        }
        Err(StartError::Recovery(error)) if has_peers && error.is_corruption() => {
            Findings::warn(error);
            Ok(format!("{name} would be repaired from another member."))
        }
        Ok(true) => {
            Findings::warn(
                "the last commit is corrupt, and may have been confirmed; `combctl salvage` saves its messages",
            );
            Ok(format!("A start would discard the last commit of {name}."))
        }
        recovered => Ok(recovered.map(|_| format!("The log in {name} can be recovered."))?),
    }
}
