//! `combctl cluster certificates`: a private certificate authority, and one certificate for each host.

use std::fmt::Display;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use serde_json::json;

use crate::arguments;
use crate::failure::{Failure, bail, failure};
use crate::output::Output;

const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
const CA_DAYS: u16 = 30 * 365;
pub(super) const HOST_DAYS: u16 = 10 * 365;

#[derive(Debug, Args)]
pub(crate) struct Certificates {
    /// Directory of the certificate authority; it is created if necessary.
    #[arg(value_parser = arguments::path())]
    directory: PathBuf,
    /// Host names or IP addresses, as they appear in each node's `cluster.address`.
    #[arg(required = true, value_name = "HOST", value_delimiter = ',', value_parser = host)]
    hosts: Vec<String>,
    /// Days until the hosts' certificates expire.
    #[arg(long, default_value_t = HOST_DAYS, value_parser = clap::value_parser!(u16).range(1..=i64::from(CA_DAYS)))]
    days: u16,
    /// Replace the certificates and keys of hosts that have them.
    #[arg(long)]
    renew: bool,
}

/// A host name or IP address. A port is accepted and dropped.
fn host(text: &str) -> Result<String, &'static str> {
    let text = text.trim().to_lowercase();
    let without_port = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let candidates = [Some(text.as_str()), without_port.map(|(host, _)| host)];
    let mut hosts = candidates.into_iter().flatten().map(|host| host.trim_matches(['[', ']']));
    let host =
        hosts.find(|host| ServerName::try_from(*host).is_ok() && ![CA_CERTIFICATE, CA_KEY].contains(host));
    host.map(str::to_owned)
        .ok_or("expected a host name or an IP address, such as node1.example.com or 10.0.0.1")
}

impl Certificates {
    pub(super) fn run(&self, output: Output) -> Result<bool, Failure> {
        let folders: Vec<PathBuf> = self.hosts.iter().map(|host| self.directory.join(host)).collect();
        if let Some(folder) = folders.iter().find(|folder| !self.renew && folder.join("key.pem").exists()) {
            bail!(
                "{} already has a certificate; leave that host out, or replace it with --renew",
                folder.display()
            );
        }
        let authority = Authority::open(&self.directory)?;
        for host in &self.hosts {
            authority.issue(host, self.days)?;
        }
        let key = self.directory.join(CA_KEY).display().to_string();
        let folders: Vec<String> = folders.iter().map(|folder| folder.display().to_string()).collect();
        let text = format!(
            "Wrote ca.pem, cert.pem and key.pem to:\n  {}\n\
                 Copy each folder to its host, and set cluster.ca_file, cluster.cert_file and cluster.key_file.\n\
                 Keep {key} secret and off the nodes; you need it to add a host.\n",
            folders.join("\n  ")
        );
        output.print(&json!({"caKey": key, "folders": folders, "days": self.days}), &text)?;
        Ok(true)
    }
}

/// A certificate authority in a directory.
pub(super) struct Authority {
    directory: PathBuf,
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Reads the authority, or creates it if neither of its files exists.
    pub(super) fn open(directory: &Path) -> Result<Authority, Failure> {
        let (pem_path, key_path) = (directory.join(CA_CERTIFICATE), directory.join(CA_KEY));
        if !pem_path.exists() && !key_path.exists() {
            let key = KeyPair::generate().map_err(failed)?;
            let certificate = authority_params(&key).self_signed(&key).map_err(failed)?;
            write(&key_path, &key.serialize_pem(), 0o600)?;
            write(&pem_path, &certificate.pem(), 0o644)?;
        }
        let unusable = |path: &Path, error: &dyn Display| {
            failure!(
                "cannot read {}: {error}; name the directory in which the first certificates were created",
                path.display()
            )
        };
        let read = |path: &Path| fs::read_to_string(path).map_err(|error| unusable(path, &error));
        let key = KeyPair::from_pem(&read(&key_path)?).map_err(|error| unusable(&key_path, &error))?;
        let issuer = Issuer::new(authority_params(&key), key);
        Ok(Authority { directory: directory.to_owned(), pem: read(&pem_path)?, issuer })
    }

    /// Writes a host's folder, with a new key and a certificate for use as both client and server.
    pub(super) fn issue(&self, host: &str, days: u16) -> Result<(), Failure> {
        let mut params = CertificateParams::new([host.to_owned()]).map_err(failed)?;
        describe(&mut params, host, days);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        self.verify(&certificate).map_err(|error| {
            failure!(
                "{CA_CERTIFICATE} and {CA_KEY} in {} are not a pair that this command created ({error}); \
                 use another directory, or issue the certificate with your own tools",
                self.directory.display()
            )
        })?;
        let folder = self.directory.join(host);
        write(&folder.join(CA_CERTIFICATE), &self.pem, 0o644)?;
        write(&folder.join("cert.pem"), &certificate.pem(), 0o644)?;
        write(&folder.join("key.pem"), &key.serialize_pem(), 0o600)
    }

    /// Checks a certificate as a peer would.
    fn verify(&self, certificate: &Certificate) -> Result<(), Box<dyn std::error::Error>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.pem.as_bytes())?)?;
        #[allow(deprecated, reason = "ring lacks post-quantum key exchange, which this check does not use")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        verifier.verify_client_cert(certificate.der(), &[], UnixTime::now())?;
        Ok(())
    }
}

/// The name is derived from the key, so that the key alone is enough to issue certificates later.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let name = format!("Comb cluster CA {:x}", base16ct::HexDisplay(&params.key_identifier(key)));
    describe(&mut params, &name, CA_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// Sets the name and the validity, which begins yesterday in case a node's clock is behind.
fn describe(params: &mut CertificateParams, name: &str, days: u16) {
    let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
    let midnight = |days: i32| {
        let date = today.saturating_add(days.days());
        rcgen::date_time_ymd(date.year().into(), date.month().unsigned_abs(), date.day().unsigned_abs())
    };
    (params.not_before, params.not_after) = (midnight(-1), midnight(i32::from(days) + 1));
    params.distinguished_name.push(DnType::CommonName, name);
}

fn failed(error: rcgen::Error) -> Failure {
    failure!("cannot create a certificate: {error}")
}

/// Replaces a file atomically, and creates its directory. The file never has wider permissions than `mode`.
pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let attempt = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    attempt().map_err(|error| failure!("cannot write {}: {error}", path.display()))
}
