//! Offloaded segments: how every offline command reaches them.

use std::sync::OnceLock;

use clap::{Args, FromArgMatches as _};
use comb_cluster::archive::{Access, CheckOptions, Location, RemoteSegments};
use comb_storage::types::FileNumber;

use crate::failure::Failure;

/// The line that qualifies a report after `--archive-quick-check`.
pub(crate) const QUICK_NOTE: &str = "offloaded segments were checked by name and size only\n";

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
    /// Check offloaded segments by name and size instead of reading them. This does not detect changed bytes.
    #[arg(long)]
    archive_quick_check: bool,
    /// Treat an absent or empty archive as permanently lost, instead of as an outage.
    #[arg(long)]
    archive_lost: bool,
}

impl Store {
    pub(crate) fn access(&self) -> Result<Access, Failure> {
        let given = |value: &Option<String>| value.clone().filter(|text| !text.is_empty());
        let mut access = Access {
            endpoint: given(&self.archive_endpoint),
            region: given(&self.archive_region),
            access_key_id: given(&self.archive_access_key_id),
            instance_credentials: self.archive_instance_credentials,
            ..Access::default()
        };
        match given(&self.archive_secret_access_key_file).map(comb_broker::config::parse::path) {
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
        let options = CheckOptions { is_quick: self.archive_quick_check, accepts_empty: self.archive_lost };
        Ok(RemoteSegments::new(url.map(|url| Location::new(url, &access)).transpose()?, access, options))
    }
}

static REMOTE: OnceLock<Result<RemoteSegments, String>> = OnceLock::new();
static SELECTED: OnceLock<Store> = OnceLock::new();

/// Access by the selected settings. A command without such flags uses their environment variables.
pub(crate) fn segments() -> std::io::Result<&'static RemoteSegments> {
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

/// Fails if this command has met an outage, so that the reads which it failed are not reported as losses.
pub(crate) fn check_reachable() -> Result<(), Failure> {
    let used = REMOTE.get().and_then(|remote| remote.as_ref().ok());
    used.map_or(Ok(()), RemoteSegments::check_reachable).map_err(|error| Failure::Outage(error.to_string()))
}

/// Describes the lost objects that reads of a segment's messages have met.
pub(crate) fn loss_in(segment: FileNumber) -> Option<String> {
    REMOTE.get()?.as_ref().ok()?.loss_in(segment)
}
