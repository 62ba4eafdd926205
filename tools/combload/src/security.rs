//! The TLS configuration and the token that all connections of a run use.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

static CONNECTOR: OnceLock<TlsConnector> = OnceLock::new();
static AUTHORIZATION: OnceLock<String> = OnceLock::new();

/// A connection with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use TLS and trust the certificates in this PEM file.
    #[arg(long, global = true, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// Client certificate chain in PEM format.
    #[arg(long, global = true, value_name = "FILE", requires_all = ["ca_cert", "client_key"])]
    client_cert: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(long, global = true, value_name = "FILE", requires = "client_cert")]
    client_key: Option<PathBuf>,
    /// Send the token in this file with every request.
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl Options {
    /// Reads the files. Call it before the first connection.
    pub(crate) fn install(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        if let Some(path) = &self.token_file {
            let token = read_credential(path)?;
            if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(format!("{}: expected one token on one line", path.display()).into());
            }
            AUTHORIZATION.get_or_init(|| format!("authorization: Bearer {token}\r\n"));
        }
        let Some(path) = &self.ca_cert else { return Ok(()) };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(path)?);
        #[allow(
            deprecated,
            reason = "the ring provider has no post-quantum key exchange; see docs/SECURITY.md"
        )]
        let provider = tokio_rustls::rustls::crypto::ring::default_provider();
        let builder = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match self.client_cert.as_ref().zip(self.client_key.as_ref()) {
            Some((chain, path)) => {
                let key = PrivateKeyDer::from_pem_slice(read_credential(path)?.as_bytes())
                    .map_err(|_| format!("{}: expected a private key in PEM format", path.display()))?;
                builder.with_client_auth_cert(certificates(chain)?, key)?
            }
            None => builder.with_no_client_auth(),
        };
        CONNECTOR.get_or_init(|| Arc::new(config).into());
        Ok(())
    }
}

/// The text of a file, which may have a byte order mark or be in UTF-16, without surrounding white space.
fn read_credential(path: &Path) -> Result<String, String> {
    let bytes =
        std::fs::read(path).map_err(|error| format!("{}: cannot read the file: {error}", path.display()))?;
    match encoding_rs::UTF_8.decode(&bytes).0.replace('\u{feff}', "").trim() {
        "" => Err(format!("{}: the file is empty", path.display())),
        text => Ok(text.to_owned()),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Box<dyn Error + Send + Sync>> {
    match CertificateDer::pem_slice_iter(read_credential(path)?.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(format!("{}: expected certificates in PEM format", path.display()).into()),
    }
}

/// The header line with the token, or nothing.
pub(crate) fn authorization() -> &'static str {
    AUTHORIZATION.get().map_or("", String::as_str)
}

/// Performs the TLS handshake, if TLS is configured.
pub(crate) async fn secure(socket: TcpStream, address: &str) -> io::Result<Box<dyn Stream>> {
    let Some(connector) = CONNECTOR.get() else { return Ok(Box::new(socket)) };
    // A small request leaves in one `send`, which is cheaper than `writev`.
    let socket = tokio::io::BufWriter::with_capacity(1024, socket);
    // Without a buffer, rustls reads 4 KiB at a time.
    let socket = tokio::io::BufReader::with_capacity(32 << 10, socket);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(connector.connect(name, socket).await?))
}
