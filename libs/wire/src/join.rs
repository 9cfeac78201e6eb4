//! Letting hosts in that have no certificate yet: a token that names the cluster, and one request over the nodes' port
//! (docs/design/hosts.md#joining).
//!
//! The joiner believes a server whose certificate chain leads to the CA that its token names; the server's service believes
//! the secret in the request. Bytes: docs/protocol/wire.md.

use crate::codec::{Field, decode, structures};
use crate::identity::{IdentityError, certified, client_builder, provider, server_name, sha256, verify_signatures};
use data_encoding::HEXLOWER_PERMISSIVE;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error as TlsError, RootCertStore, SignatureScheme};
use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Stream};
use xsan_types::{ClusterId, Crc32c, crc32c};

/// What a client asks for in TLS that wants to join.
pub const JOIN_ALPN: &[u8] = b"xsan-join/1";
/// Largest request and largest answer.
pub const JOIN_BYTES_MAX: usize = 64 << 10;
/// What a joiner has, from its first byte to the answer.
pub(crate) const JOIN_FOR: Duration = Duration::from_secs(30);
/// Joiners served at a time.
pub(crate) const JOINS_MAX: usize = 8;

const PREFIX: &str = "xsan1-";

/// Lets hosts in. Request and answer are bytes of its own format.
pub trait JoinService: Send + Sync + 'static {
    /// Answers one request of a host at `from`, which nothing is known of but what the request proves.
    fn join(&self, request: Vec<u8>, from: String) -> BoxFuture<'static, Vec<u8>>;
}

/// What a host shows to be let in. A secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    cluster: ClusterId,
    authority: [u8; 32],
    number: u64,
    secret: [u8; 16],
}

structures! {
    JoinToken { cluster: ClusterId, authority: [u8; 32], number: u64, secret: [u8; 16] }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({} of {})", self.number, self.cluster)
    }
}

/// Why a text is no token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It begins with something else.
    #[error("this is not a join token: a token begins with `xsan1-`")]
    Prefix,
    /// A part is missing, or a letter is wrong.
    #[error("the token is truncated or mistyped")]
    Damaged,
}

impl JoinToken {
    /// A new token for the cluster whose CA certificate this is. Its secret comes from the operating system, never from a seed.
    ///
    /// # Errors
    /// Not a certificate.
    pub fn new(cluster: ClusterId, authority_pem: &str, number: u64) -> Result<Self, IdentityError> {
        let authority = CertificateDer::from_pem_slice(authority_pem.as_bytes())
            .map_err(|source| IdentityError::Pem { what: "CA certificate", source })?;
        let mut secret = [0; 16];
        let filled = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut secret);
        filled.map_err(|_| IdentityError::Random)?;
        Ok(Self { cluster, authority: sha256(&authority), number, secret })
    }

    /// The cluster it is of.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Its number: what it is known by.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// SHA-256 of its secret: what the cluster keeps of it.
    pub fn secret_hash(&self) -> [u8; 32] {
        sha256(&self.secret)
    }

    /// Its secret: what the request carries. The cluster hashes it, so that who reads the metadata cannot join.
    pub fn secret(&self) -> [u8; 16] {
        self.secret
    }

    /// The hash of a secret as the cluster keeps it.
    pub fn hash_of(secret: &[u8; 16]) -> [u8; 32] {
        sha256(secret)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::new();
        self.put(&mut bytes);
        crc32c(&bytes).put(&mut bytes);
        write!(f, "{PREFIX}{}", HEXLOWER_PERMISSIVE.encode(&bytes))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let digits = text.trim().strip_prefix(PREFIX).ok_or(TokenError::Prefix)?.as_bytes();
        let bytes = HEXLOWER_PERMISSIVE.decode(digits).map_err(|_| TokenError::Damaged)?;
        let (token, crc): (Self, Crc32c) = decode(&bytes).map_err(|_| TokenError::Damaged)?;
        if crc == crc32c(&bytes[..Self::BYTES_MIN]) { Ok(token) } else { Err(TokenError::Damaged) }
    }
}

/// Why a host could not ask to be let in.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Nothing came in time.
    #[error("the peer did not respond in time")]
    Silent,
    /// The server is of another cluster than the token, or none of XSAN.
    #[error("the peer does not belong to the token's cluster, or is not an XSAN node ({0})")]
    Stranger(#[source] io::Error),
    /// The connection ended before the answer.
    #[error("the connection ended without an answer")]
    Ended(#[source] io::Error),
}

/// Asks to be let in: one request, one answer. The request is sent only to a node of the token's cluster.
///
/// # Errors
/// [`JoinError`]: with `Silent` and `Ended` the request may have been done; it is safe to repeat.
pub async fn join(
    env: &Env,
    stream: Stream,
    token: &JoinToken,
    request: &[u8],
    patience: Duration,
) -> Result<Vec<u8>, JoinError> {
    let verifier = PinnedAuthority { cluster: token.cluster, authority: Some(token.authority) };
    exchange(env, stream, verifier, request, patience).await
}

/// As [`join`], with a server that claims to be of `cluster` under any CA. It is not authenticated: the request must hold no
/// secret, and the answer must prove itself.
///
/// # Errors
/// [`JoinError`].
pub async fn inquire(
    env: &Env,
    stream: Stream,
    cluster: ClusterId,
    request: &[u8],
    patience: Duration,
) -> Result<Vec<u8>, JoinError> {
    exchange(env, stream, PinnedAuthority { cluster, authority: None }, request, patience).await
}

async fn exchange(
    env: &Env,
    stream: Stream,
    verifier: PinnedAuthority,
    request: &[u8],
    patience: Duration,
) -> Result<Vec<u8>, JoinError> {
    let mut config =
        client_builder(env).dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![JOIN_ALPN.to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let exchange = async {
        // Which node it is, is read from its certificate: the name asked for is not looked at.
        let name = ServerName::try_from("join.xsan.internal").expect("a DNS name");
        let mut stream = connector.connect(name, stream).await.map_err(JoinError::Stranger)?;
        put(&mut stream, request).await.map_err(JoinError::Ended)?;
        get(&mut stream).await.map_err(JoinError::Ended)
    };
    env.timeout(patience, exchange).await.ok_or(JoinError::Silent)?
}

/// Serves one joiner on a stream whose TLS is agreed on.
///
/// # Errors
/// The connection's; a request that is longer than [`JOIN_BYTES_MAX`].
pub async fn serve<S>(mut stream: S, service: &dyn JoinService, from: String) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let request = get(&mut stream).await?;
    let answer = service.join(request, from).await;
    put(&mut stream, &answer).await?;
    stream.shutdown().await
}

async fn put<S: AsyncWrite + Unpin>(stream: &mut S, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).ok().filter(|_| bytes.len() <= JOIN_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "too long"))?;
    stream.write_all(&length.to_le_bytes()).await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

async fn get<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<Vec<u8>> {
    let length = usize::try_from(stream.read_u32_le().await?).unwrap_or(usize::MAX);
    if length > JOIN_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the join message exceeds the size limit"));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Believes servers whose chain ends in the CA that a token names.
#[derive(Debug)]
struct PinnedAuthority {
    cluster: ClusterId,
    /// SHA-256 of the CA's certificate; `None`: whichever the server shows.
    authority: Option<[u8; 32]>,
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let unknown = || TlsError::InvalidCertificate(CertificateError::UnknownIssuer);
        let is_pinned = |one: &&CertificateDer<'_>| self.authority.is_none_or(|pinned| sha256(one) == pinned);
        let authority = intermediates.iter().find(is_pinned).ok_or_else(unknown)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let (node, _) = certified(end_entity, self.cluster).map_err(|_| unknown())?;
        let builder = rustls::client::WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider());
        let verifier = builder.build().map_err(|error| TlsError::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, &[], &server_name(self.cluster, node), &[], now)
    }

    verify_signatures!(raw_keys: false);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Ca;

    fn token() -> JoinToken {
        JoinToken { cluster: ClusterId(0xabc), authority: [0x11; 32], number: 7, secret: [0x22; 16] }
    }

    #[test]
    fn a_tokens_text_is_what_it_always_was() {
        let ones = "11".repeat(32);
        let twos = "22".repeat(16);
        let text = format!("xsan1-bc0a{}{ones}0700000000000000{twos}", "00".repeat(14));
        let reported = token().to_string();
        assert_eq!(reported[..reported.len() - 8], text);
        assert_eq!(reported.parse(), Ok(token()));
    }

    #[test]
    fn a_mistyped_token_is_refused_as_such() {
        let text = token().to_string();
        assert_eq!(text[1..].parse::<JoinToken>(), Err(TokenError::Prefix));
        assert_eq!(text[..text.len() - 1].parse::<JoinToken>(), Err(TokenError::Damaged));
        assert_eq!("xsan1-ä".parse::<JoinToken>(), Err(TokenError::Damaged));
        for at in PREFIX.len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[at] = if wrong[at] == b'0' { b'1' } else { b'0' };
            assert_eq!(String::from_utf8(wrong).expect("ASCII").parse::<JoinToken>(), Err(TokenError::Damaged));
        }
    }

    #[test]
    fn a_token_shows_its_secret_to_nobody_by_accident() {
        let ca = Ca::new(ClusterId(1)).expect("made");
        let token = JoinToken::new(ClusterId(1), ca.certificate_pem(), 5).expect("made");
        let other = JoinToken::new(ClusterId(1), ca.certificate_pem(), 5).expect("made");
        assert_ne!(token.secret(), other.secret());
        assert!(!format!("{token:?}").contains(&format!("{:02x}{:02x}", token.secret()[0], token.secret()[1])));
        assert_eq!(token.secret_hash(), JoinToken::hash_of(&token.secret()));
    }
}
