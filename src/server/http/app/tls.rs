//! TLS for accepted connections. A reload affects only later handshakes.

use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use comb_broker::auth::certificates::{authorities, certificate_key, certificates, provider};
use comb_broker::auth::files::parse_file;
use comb_broker::auth::{KeyError, Validity};
use comb_broker::config::TlsSettings;
use comb_cluster::peers::Socket;
use comb_cluster::peers::socket::RECORD_BYTES;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::http::wire::ApiError;

/// How much of a plain HTTP request is discarded, so that a reset does not overtake the error response.
const DISCARD_BYTES: u64 = 1 << 20;

type Stream = TlsStream<Socket>;

struct Loaded {
    server: Arc<ServerConfig>,
    validities: Vec<Validity>,
}

pub(crate) struct Tls {
    settings: TlsSettings,
    config: ArcSwap<Loaded>,
    handshakes: Semaphore,
}

impl Tls {
    pub(crate) fn new(settings: TlsSettings) -> Result<Tls, KeyError> {
        let config = ArcSwap::from_pointee(load(&settings)?);
        Ok(Tls { handshakes: Semaphore::new(settings.handshakes as usize), settings, config })
    }

    /// Reads the files again and forgets resumable sessions. After an error nothing changes.
    pub(crate) fn reload(&self) -> Result<(), KeyError> {
        self.config.store(Arc::new(load(&self.settings)?));
        Ok(())
    }

    pub(crate) fn validities(&self) -> Vec<Validity> {
        self.config.load().validities.clone()
    }

    /// Performs the handshake within `tls.handshake_timeout_ms`.
    pub(crate) async fn accept(&self, socket: TcpStream) -> io::Result<Stream> {
        tokio::time::timeout(self.settings.handshake_timeout, self.handshake(socket)).await?
    }

    async fn handshake(&self, mut socket: TcpStream) -> io::Result<Stream> {
        // A silent connection takes no handshake permit.
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first[0].is_ascii_alphabetic() {
            socket
                .write_all(&ApiError::bad_http("this port requires TLS; use https://").into_bytes())
                .await?;
            socket.shutdown().await?;
            tokio::io::copy(&mut socket.take(DISCARD_BYTES), &mut tokio::io::sink()).await?;
            return Err(io::Error::other("the client sent plain HTTP"));
        }
        let _permit = self.handshakes.acquire().await.map_err(io::Error::other)?;
        let config = Arc::clone(&self.config.load().server);
        TlsAcceptor::from(config).accept(Socket::new(socket, RECORD_BYTES)).await
    }
}

fn load(settings: &TlsSettings) -> Result<Loaded, KeyError> {
    let chain =
        parse_file(&settings.cert_file, certificates).map_err(|error| error.about("tls.cert_file"))?;
    let key = parse_file(&settings.key_file, certificate_key).map_err(|error| error.about("tls.key_file"))?;
    let mut validities = Vec::from_iter(Validity::of_chain("tls.cert_file", &chain));
    let verifier = match &settings.client_ca_file {
        Some(path) => parse_file(path, |text| {
            let (roots, validity) = authorities("tls.client_ca_file", text)?;
            validities.extend(validity);
            client_verifier(roots, settings.requires_client_cert)
        })
        .map_err(|error| error.about("tls.client_ca_file"))?,
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => KeyError::new("tls.key_file is not the key of the first certificate in tls.cert_file"),
            other => KeyError::new(format!(
                "tls.cert_file and tls.key_file must be an X.509 v3 certificate and its RSA (2048 to 4096 bits), P-256, P-384 or Ed25519 key: {other}"
            )),
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    Ok(Loaded { server: Arc::new(config), validities })
}

fn client_verifier(roots: RootCertStore, is_required: bool) -> Result<Arc<dyn ClientCertVerifier>, KeyError> {
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
    let builder = if is_required { builder } else { builder.allow_unauthenticated() };
    builder.build().map_err(|error| KeyError::new(error.to_string()))
}
