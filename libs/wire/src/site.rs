//! Connections between two clusters, over the nodes' port (docs/protocol/replication.md).
//!
//! TLS proves that each end has a raw public key (RFC 7250). Whether that key is trusted is the caller's decision.

use crate::identity::{client_builder, provider, server_config, sha256, verify_signatures};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CommonState, DigitallySignedStruct, DistinguishedName, Error as TlsError, ServerConfig, SignatureScheme};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use xsan_env::{Env, Stream};

/// What a host of another cluster asks for in TLS.
pub(crate) const SITE_ALPN: &[u8] = b"xsan-site/1";

/// SHA-256 of a public key.
pub type Fingerprint = [u8; 32];

/// Serves the hosts of other clusters.
pub trait SiteService: Send + Sync + 'static {
    /// This cluster's key; `None` if it accepts no such connection.
    fn key(&self) -> Option<SiteKey>;
    /// Takes a connection over, or drops it.
    fn serve(&self, channel: Channel);
}

/// A stream of bytes.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// An encrypted connection.
pub struct Channel {
    /// The key that the other end has proved.
    pub peer: Fingerprint,
    /// Its bytes.
    pub stream: Box<dyn Duplex>,
}

impl Channel {
    pub(crate) fn accepted<S: Duplex + 'static>(stream: tokio_rustls::server::TlsStream<S>) -> io::Result<Self> {
        Ok(Self { peer: peer_of(stream.get_ref().1)?, stream: Box::new(stream) })
    }
}

fn peer_of(connection: &CommonState) -> io::Result<Fingerprint> {
    let key = connection.peer_certificates().and_then(<[_]>::first);
    key.map(|key| sha256(key)).ok_or_else(|| io::Error::other("the peer has shown no key"))
}

/// The key with which a cluster identifies itself.
#[derive(Clone)]
pub struct SiteKey(Arc<CertifiedKey>);

impl SiteKey {
    /// `None`: the text is no private key.
    pub fn from_pem(pem: &str) -> Option<Self> {
        let private = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
        let private = rustls::crypto::ring::sign::any_supported_type(&private).ok()?;
        let public = CertificateDer::from(private.public_key()?.to_vec());
        Some(Self(Arc::new(CertifiedKey::new(vec![public], private))))
    }

    /// What peers know it by.
    pub fn fingerprint(&self) -> Fingerprint {
        sha256(&self.0.cert[0])
    }

    /// Runs the client's handshake.
    ///
    /// # Errors
    /// The connection fails, or the server does not speak this protocol.
    pub async fn connect(&self, env: &Env, stream: Stream) -> io::Result<Channel> {
        let mut config = client_builder(env)
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyKey))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.0))));
        (config.alpn_protocols, config.resumption) = (vec![SITE_ALPN.to_vec()], Resumption::disabled());
        let name = ServerName::try_from("site.xsan.internal").expect("a DNS name");
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        Ok(Channel { peer: peer_of(stream.get_ref().1)?, stream: Box::new(stream) })
    }

    /// Runs the server's handshake on a stream that no [`Server`](crate::Server) has accepted.
    ///
    /// # Errors
    /// The connection fails, or the client does not speak this protocol.
    pub async fn accept(&self, env: &Env, stream: Stream) -> io::Result<Channel> {
        Channel::accepted(TlsAcceptor::from(self.server_config(env)).accept(stream).await?)
    }

    pub(crate) fn server_config(&self, env: &Env) -> Arc<ServerConfig> {
        let mut config =
            server_config(env, Arc::new(AnyKey), AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&self.0)));
        config.alpn_protocols = vec![SITE_ALPN.to_vec()];
        Arc::new(config)
    }
}

/// Accepts any key, and verifies that it has signed the handshake.
#[derive(Debug)]
struct AnyKey;

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!(raw_keys: true);
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!(raw_keys: true);
}
