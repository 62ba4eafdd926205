//! The certificates of the peer port. A node trusts every certificate that the cluster's authority has signed, and the
//! dialing side also checks the host name. A reload affects only later handshakes.

use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use comb_broker::auth::certificates::{authorities, certificate_key, certificates, provider};
use comb_broker::auth::files::parse_file;
use comb_broker::auth::{KeyError, Validity};
use comb_broker::config::cluster::{ClusterSettings, peer_address};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig};

/// What a peer connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Packets in one direction, each after its length as a big-endian `u32`.
    Packets,
    /// HTTP/1.1 requests that a node forwards to the leader.
    Forward,
}

impl Protocol {
    pub(super) fn alpn(self) -> &'static [u8] {
        match self {
            Protocol::Packets => b"comb-raft/1",
            Protocol::Forward => b"comb-forward/1",
        }
    }
}

struct Configs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    validities: Vec<Validity>,
}

pub struct PeerTls {
    settings: ClusterSettings,
    configs: ArcSwap<Configs>,
}

impl PeerTls {
    /// Reads the files, and checks that the other nodes would accept the certificate.
    pub fn load(settings: &ClusterSettings) -> Result<PeerTls, KeyError> {
        Ok(PeerTls { configs: ArcSwap::from_pointee(load(settings)?), settings: settings.clone() })
    }

    /// Reads the files again. After an error nothing changes.
    pub fn reload(&self) -> Result<(), KeyError> {
        self.configs.store(Arc::new(load(&self.settings)?));
        Ok(())
    }

    pub fn validities(&self) -> Vec<Validity> {
        self.configs.load().validities.clone()
    }

    pub(super) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.configs.load().server)
    }

    pub(super) fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.configs.load().client)
    }
}

/// The name that the certificate of the node at `address` must contain.
pub(super) fn server_name(address: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(peer_address(address)?.0).ok()
}

fn load(settings: &ClusterSettings) -> Result<Configs, KeyError> {
    let (roots, of_roots) = parse_file(&settings.ca_file, |text| authorities("cluster.ca_file", text))
        .map_err(|error| error.about("cluster.ca_file"))?;
    let chain =
        parse_file(&settings.cert_file, certificates).map_err(|error| error.about("cluster.cert_file"))?;
    let key =
        parse_file(&settings.key_file, certificate_key).map_err(|error| error.about("cluster.key_file"))?;
    let roots = Arc::new(roots);
    let unusable = |error| KeyError::new(format!("cluster.ca_file: {error}"));
    let of_clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
    let of_clients = of_clients.build().map_err(unusable)?;
    let of_servers =
        WebPkiServerVerifier::builder_with_provider(roots, provider()).build().map_err(unusable)?;

    let name = server_name(&settings.address)
        .ok_or_else(|| KeyError::new("the host of cluster.address must be a DNS name or an IP address"))?;
    if let Some((own, intermediates)) = chain.split_first() {
        let now = UnixTime::now();
        of_servers
            .verify_server_cert(own, intermediates, &name, &[], now)
            .and_then(|_| of_clients.verify_client_cert(own, intermediates, now))
            .map_err(|error| {
                KeyError::new(format!("the other nodes would reject cluster.cert_file: {}", describe(&error)))
            })?;
    }

    let validities = Validity::of_chain("cluster.cert_file", &chain).into_iter().chain(of_roots).collect();
    let build = || {
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(of_clients)
            .with_single_cert(chain.clone(), key.clone_key())?;
        server.alpn_protocols = [Protocol::Packets, Protocol::Forward].map(|it| it.alpn().to_vec()).into();
        let client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(of_servers)
            .with_client_auth_cert(chain, key)?;
        Ok(Configs { server: Arc::new(server), client: Arc::new(client), validities })
    };
    build().map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            KeyError::new("cluster.key_file is not the key of the first certificate in cluster.cert_file")
        }
        other => KeyError::new(format!("cannot use cluster.cert_file and cluster.key_file: {other}")),
    })
}

/// The cause and the remedy, if TLS caused this error.
pub(super) fn tls_failure(error: &io::Error) -> Option<String> {
    error.get_ref()?.downcast_ref().map(describe)
}

fn describe(error: &rustls::Error) -> String {
    use AlertDescription as Alert;
    use CertificateError as Certificate;
    let remedy = match error {
        rustls::Error::InvalidCertificate(cause) => match cause {
            Certificate::UnknownIssuer | Certificate::BadSignature => {
                "the certificate is not signed by an authority in cluster.ca_file; use one authority for all nodes"
            }
            Certificate::NotValidForName | Certificate::NotValidForNameContext { .. } => {
                "the certificate must list the host of the node's cluster.address as a subject alternative name"
            }
            Certificate::InvalidPurpose | Certificate::InvalidPurposeContext { .. } => {
                "the certificate must allow both server and client authentication"
            }
            _ => "check the clocks of both nodes, or issue a new certificate",
        },
        rustls::Error::AlertReceived(
            Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::DecryptError
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate,
        ) => {
            "the peer rejected this node's certificate; its cluster.ca_file must contain the signing authority"
        }
        _ => "only nodes of this cluster can use a peer port; check that the address is a cluster.address",
    };
    format!("{error}: {remedy}")
}
