//! Where an archive is, and the credentials for it.

use std::fmt;
use std::path::{Path, PathBuf};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use reqwest::Url;

use super::object::{LOG, PROBE};
use super::{Access, ArchiveError, Result};

/// A validated archive URL with its credentials. It prints as the URL.
#[derive(Clone)]
pub struct Location(pub(super) Backend);

#[derive(Clone)]
pub(super) enum Backend {
    Directory(PathBuf),
    S3 { bucket: String, prefix: object_store::path::Path, builder: Box<AmazonS3Builder> },
}

fn invalid<T>(problem: impl Into<String>) -> Result<T> {
    Err(ArchiveError::Invalid(problem.into()))
}

impl Location {
    /// Parses `s3://bucket/prefix`, `file:///directory` or a path. It contacts no server.
    ///
    /// # Errors
    /// The URL is invalid, or a bucket has no credentials.
    pub fn new(url: &str, access: &Access) -> Result<Location> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Location::with_variables(url, access, variables)
    }

    pub(super) fn with_variables(
        url: &str,
        access: &Access,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Location> {
        let url = url.trim();
        let Some((scheme, rest)) = url.split_once("://") else {
            if url.to_ascii_lowercase().starts_with("s3:") || url.starts_with("file:") {
                return invalid("the archive URL needs two slashes: s3://BUCKET/PREFIX or file:///DIRECTORY");
            }
            return directory(Path::new(url));
        };
        match scheme.to_ascii_lowercase().as_str() {
            "file" => match Url::parse(url).ok().and_then(|url| url.to_file_path().ok()) {
                Some(path) => directory(&path),
                None => invalid("a file URL needs an absolute path, as in file:///mnt/archive"),
            },
            "s3" => bucket(rest, access, variables),
            _ => invalid(
                "the archive must be s3://BUCKET/PREFIX or a directory; give a server's address as the archive endpoint",
            ),
        }
    }

    /// The server of a bucket, unless it is Amazon S3.
    pub(super) fn endpoint(&self) -> Option<String> {
        let Backend::S3 { builder, .. } = &self.0 else { return None };
        [Key::S3Endpoint, Key::Endpoint].iter().find_map(|key| builder.get_config_value(key))
    }

    /// False for a directory without an archive, such as the mount point of a missing volume.
    pub(super) fn is_present(&self) -> bool {
        self.directory().is_none_or(holds_archive)
    }

    /// The directory, unless the archive is in a bucket.
    pub(super) fn directory(&self) -> Option<&Path> {
        match &self.0 {
            Backend::Directory(path) => Some(path),
            Backend::S3 { .. } => None,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Backend::Directory(path) => path.display().fmt(f),
            Backend::S3 { bucket, prefix, .. } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

pub(super) fn holds_archive(directory: &Path) -> bool {
    [LOG, PROBE].iter().any(|name| directory.join(name).exists())
}

fn directory(path: &Path) -> Result<Location> {
    let expanded =
        comb_broker::config::parse::path(path).map_err(|error| ArchiveError::Invalid(error.to_string()))?;
    Ok(Location(Backend::Directory(std::path::absolute(expanded)?.components().collect())))
}

fn bucket(
    rest: &str,
    access: &Access,
    variables: impl Iterator<Item = (String, String)>,
) -> Result<Location> {
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
        return invalid(
            "the archive URL needs a bucket name, as in s3://BUCKET/PREFIX; the endpoint and the keys are separate settings",
        );
    }
    let Some(prefix) = object_store::path::Path::parse(prefix).ok().filter(|_| !prefix.contains(['?', '#']))
    else {
        return invalid("the prefix of the archive URL must be a plain path, such as comb/production");
    };
    let secret = match (&access.secret_access_key, &access.secret_access_key_file) {
        (Some(_), Some(_)) => {
            return invalid("give the archive's secret access key as text or as a file, not both");
        }
        (_, Some(path)) => Some(
            comb_broker::auth::read_credential(path)
                .map_err(|error| ArchiveError::Invalid(error.to_string()))?,
        ),
        (secret, None) => secret.clone(),
    };
    // Object Lock requires a checksum. A bulk deletion panics on some responses, which only an unwinding build survives.
    let mut builder = AmazonS3Builder::new()
        .with_checksum_algorithm(Checksum::SHA256)
        .with_disable_bulk_delete(cfg!(panic = "abort"));
    for (name, value) in variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()) {
        // A session token belongs to the keys in the environment.
        let key = name.to_ascii_lowercase().parse().ok().filter(|key| *key != Key::Token || secret.is_none());
        builder = key.into_iter().fold(builder, |builder, key| builder.with_config(key, value.trim()));
    }
    let settings = [
        (Key::S3Endpoint, &access.endpoint),
        (Key::Region, &access.region),
        (Key::AccessKeyId, &access.access_key_id),
        (Key::SecretAccessKey, &secret),
    ];
    for (key, value) in settings {
        builder = value.iter().fold(builder, |builder, value| builder.with_config(key, value.trim()));
    }
    validate(&builder, access)?;
    let builder = Box::new(builder.with_bucket_name(bucket));
    Ok(Location(Backend::S3 { bucket: bucket.to_owned(), prefix, builder }))
}

fn validate(builder: &AmazonS3Builder, access: &Access) -> Result<()> {
    let value = |key| builder.get_config_value(&key);
    if let Some(endpoint) = value(Key::S3Endpoint).or_else(|| value(Key::Endpoint)) {
        let is_plain = |url: Url| {
            matches!(url.scheme(), "http" | "https") && url.username().is_empty() && url.query().is_none()
        };
        if !Url::parse(&endpoint).is_ok_and(is_plain) || endpoint.parse::<hyper::Uri>().is_err() {
            return invalid(
                "the archive endpoint must be a URL without credentials, such as https://s3.example.com",
            );
        }
    }
    if value(Key::Region)
        .is_some_and(|name| !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)))
    {
        return invalid("the archive region must be a name such as eu-central-1");
    }
    if [Key::AccessKeyId, Key::Token]
        .into_iter()
        .filter_map(value)
        .any(|text| !text.bytes().all(|byte| byte.is_ascii_graphic()))
    {
        return invalid("the archive's access key id or session token contains spaces or special characters");
    }
    match (value(Key::AccessKeyId), value(Key::SecretAccessKey)) {
        (Some(_), Some(_)) => Ok(()),
        // Without keys, the client asks the metadata service of the machine.
        (None, None) if access.instance_credentials => Ok(()),
        _ => invalid(
            "the archive bucket needs an access key id and a secret: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
             --archive-access-key-id and --archive-secret-access-key-file; to use this machine's role, set \
             --archive-instance-credentials and no keys",
        ),
    }
}
