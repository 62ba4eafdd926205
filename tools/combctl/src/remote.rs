//! Offloaded segments: how every offline command reaches them, and what a copy that refers to them has to report.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::OnceLock;

use clap::{Args, FromArgMatches as _};
use comb::archive::{Access, Location};
use comb::engine::Layout;
use comb::types::LogId;
use comb::unstable::RemoteSegments;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::warn;
use crate::table;

/// How to reach a bucket.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Archive")]
pub(crate) struct Store {
    /// Where to look for offloaded segments first, if their archive has moved.
    #[arg(long, value_name = "URL", env = "COMB_ARCHIVE_URL")]
    archive_url: Option<String>,
    /// URL of an S3-compatible server [default: AWS_ENDPOINT_URL, or Amazon S3].
    #[arg(long, value_name = "URL", env = "COMB_ARCHIVE_ENDPOINT")]
    archive_endpoint: Option<String>,
    /// Region of the bucket [default: AWS_REGION, or us-east-1].
    #[arg(long, value_name = "NAME", env = "COMB_ARCHIVE_REGION")]
    archive_region: Option<String>,
    /// Access key id [default: AWS_ACCESS_KEY_ID].
    #[arg(long, value_name = "ID", env = "COMB_ARCHIVE_ACCESS_KEY_ID", hide_env_values = true)]
    archive_access_key_id: Option<String>,
    /// File with the secret access key [default: COMB_ARCHIVE_SECRET_ACCESS_KEY or AWS_SECRET_ACCESS_KEY].
    #[arg(long, value_name = "FILE", env = "COMB_ARCHIVE_SECRET_ACCESS_KEY_FILE")]
    archive_secret_access_key_file: Option<String>,
    /// Without keys, use the role of this pod, container or instance.
    #[arg(long)]
    archive_instance_credentials: bool,
}

impl Store {
    pub(crate) fn access(&self) -> Result<Access, Failure> {
        let given = |value: &Option<String>| value.clone().filter(|text| !text.is_empty());
        let mut access = Access::default();
        access.endpoint = given(&self.archive_endpoint);
        access.region = given(&self.archive_region);
        access.access_key_id = given(&self.archive_access_key_id);
        access.instance_credentials = self.archive_instance_credentials;
        match given(&self.archive_secret_access_key_file).map(comb::config::parse::path) {
            Some(path) => {
                access.secret_access_key_file = Some(path.map_err(|error| Failure::Plain(error.to_string()))?)
            }
            None => access.secret_access_key = given(&std::env::var("COMB_ARCHIVE_SECRET_ACCESS_KEY").ok()),
        }
        Ok(access)
    }

    /// Uses these settings for the rest of the command. `from` is the archive that the command reads.
    pub(crate) fn select(&self, from: Option<&String>) {
        SELECTED.get_or_init(|| Store {
            archive_url: from.or(self.archive_url.as_ref()).cloned(),
            ..self.clone()
        });
    }

    fn connect(&self) -> Result<RemoteSegments, Failure> {
        let (access, url) = (self.access()?, self.archive_url.as_ref().filter(|url| !url.is_empty()));
        Ok(RemoteSegments::new(url.map(|url| Location::new(url, &access)).transpose()?, access))
    }
}

static SELECTED: OnceLock<Store> = OnceLock::new();

/// Access by the selected settings. A command without such flags uses their environment variables.
pub(crate) fn segments() -> std::io::Result<&'static RemoteSegments> {
    static REMOTE: OnceLock<Result<RemoteSegments, String>> = OnceLock::new();
    let remote = REMOTE.get_or_init(|| {
        let from_environment = || {
            Store::from_arg_matches(
                &Store::augment_args(clap::Command::new("combctl")).try_get_matches_from(["combctl"])?,
            )
        };
        let store = SELECTED.get().cloned().map_or_else(from_environment, Ok);
        store.map_err(|error| error.to_string())?.connect().map_err(|error| error.to_string())
    });
    remote.as_ref().map_err(|error| std::io::Error::other(error.clone()))
}

/// What a copy does with offloaded segments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offloaded {
    Download,
    /// It copies their stubs.
    Refer,
}

impl Offloaded {
    pub(crate) fn download_if(is_self_contained: bool) -> Offloaded {
        if is_self_contained { Offloaded::Download } else { Offloaded::Refer }
    }
}

/// Places holds on the segments that a new copy refers to. `log` is set if the copy is a new log. Adds `selfContained`
/// and `remote` to the command's document, and returns the same as text.
pub(crate) fn hold(target: &Path, log: Option<LogId>, document: &mut Value) -> Result<String, Failure> {
    let (mut rows, mut text) = (Vec::new(), String::new());
    for (url, needed) in RemoteSegments::dependencies(&Layout::new(target))? {
        let (count, size) = (needed.segments.len(), table::size(needed.bytes));
        let _ = writeln!(text, "it is not self-contained: {count} segments ({size}) are only in {url}");
        let held = segments()?.hold(&url, &needed, target, log).inspect_err(|error| {
            warn(&format!(
                "cannot place a hold: {error}; the source's daemon can delete these segments after archive.retention_seconds, so allow writes to holds/ or make a self-contained copy"
            ));
        });
        let (name, missing) = held.ok().unzip();
        let _ = match (&name, log) {
            (Some(name), Some(_)) => writeln!(
                text,
                "{name} keeps them until a daemon on this copy has moved them to its own archive"
            ),
            (Some(name), None) => writeln!(text, "{name} keeps them; delete that object with this backup"),
            (None, _) => Ok(()),
        };
        if let Some(missing) = missing.as_ref().filter(|missing| !missing.is_empty()) {
            warn(&format!(
                "{} of these segments are no longer in {url}; `combctl verify` lists them",
                missing.len()
            ));
        }
        rows.push(json!({"url": url, "segments": count, "bytes": needed.bytes, "hold": name, "missingSegments": missing}));
    }
    crate::inspect::add(document, "selfContained", rows.is_empty().into());
    crate::inspect::add(document, "remote", rows.into());
    Ok(if text.is_empty() { "it is self-contained\n".to_owned() } else { text })
}
