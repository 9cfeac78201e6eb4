//! Certificates: a cluster's own CA, what it gives to nodes, and TLS that lets in nobody else.
//!
//! A node's certificate names node and cluster in one DNS name (`n7.CLUSTER.xsan.internal`, never looked up anywhere). The
//! client asks TLS for that name, so it talks to the node it wants or to nobody; the server reads it off the client's
//! certificate and compares it with what the handshake claims. The key is made on the node and never leaves it: the CA
//! is given the public half.
//!
//! Certificates do not expire: a storage cluster that stops after some years because nobody renewed a file, or
//! because a host booted with a wrong clock, has lost more than it won. A node's trust ends when the membership
//! removes it ([`crate::service::Services::with_admission`]).
//!
//! A rotated certificate has a second name, `g3.n7.CLUSTER.xsan.internal`, with its generation. Peers refuse generations below
//! a minimum (docs/design/security.md#node-certificates).

use crate::join::JOIN_ALPN;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SignatureAlgorithm,
};
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_env::{Env, Mutex};
use xsan_types::{ClusterId, NodeId};

/// ECDSA on P-256: 65 bytes of public key, spoken by every TLS library.
static ALGORITHM: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
/// Bytes of a public key: an uncompressed point.
pub const PUBLIC_KEY_BYTES: usize = 65;
const SUFFIX: &str = "xsan.internal";

/// Why an identity cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A key or certificate could not be made.
    #[error("cannot create a key or certificate")]
    Make(#[from] rcgen::Error),
    /// Not PEM, or nothing of the wanted kind in it.
    #[error("no usable {what} in the PEM text")]
    Pem {
        /// `CA certificate`, `certificate` or `private key`.
        what: &'static str,
        /// What the parser said.
        source: rustls::pki_types::pem::Error,
    },
    /// Certificate and key do not belong together, or are of a kind that is not supported.
    #[error("the certificates are not usable")]
    Refused(#[from] rustls::Error),
    /// The CA certificate cannot verify peers.
    #[error("the CA certificate is not usable")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// Not an uncompressed point of P-256.
    #[error("not a public key of a node")]
    PublicKey,
    /// The operating system gives no random bytes.
    #[error("cannot get random bytes from the operating system")]
    Random,
    /// A certificate without a node's name in it.
    #[error("the certificate does not belong to a node of this cluster")]
    NoNode,
    /// A certificate of an earlier generation.
    #[error("the peer's certificate was replaced by a rotation")]
    Retired,
}

/// The name of a node in its certificate.
fn node_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{}.{cluster}.{SUFFIX}", node.0)
}

/// The node of a name made by [`node_name`] for that cluster.
fn named_node(name: &str, cluster: ClusterId) -> Option<NodeId> {
    let label = name.strip_suffix(&format!(".{cluster}.{SUFFIX}"))?;
    let node: u32 = label.strip_prefix('n')?.parse().ok()?;
    // Only the one spelling that `node_name` has.
    (node_name(cluster, NodeId(node)) == name).then_some(NodeId(node))
}

/// A cluster's certificate authority. Its private key may sign a node into the cluster: keep it where the cluster is administered.
#[derive(Debug)]
pub struct Ca {
    cluster: ClusterId,
    key: KeyPair,
    certificate_pem: String,
}

impl Ca {
    /// Makes the CA of a new cluster.
    ///
    /// # Errors
    /// [`IdentityError::Make`].
    pub fn new(cluster: ClusterId) -> Result<Self, IdentityError> {
        let key = KeyPair::generate_for(ALGORITHM)?;
        let certificate_pem = Self::params(cluster).self_signed(&key)?.pem();
        Ok(Self { cluster, key, certificate_pem })
    }

    /// A CA from what [`Ca::key_pem`] and [`Ca::certificate_pem`] gave.
    ///
    /// # Errors
    /// [`IdentityError::Make`]: not a private key.
    pub fn from_pem(cluster: ClusterId, key: &str, certificate: &str) -> Result<Self, IdentityError> {
        let key = KeyPair::from_pem(key)?;
        Ok(Self { cluster, key, certificate_pem: certificate.to_owned() })
    }

    /// The same for the same cluster, so that a CA needs nothing but its key to sign.
    fn params(cluster: ClusterId) -> CertificateParams {
        let mut name = DistinguishedName::new();
        name.push(DnType::CommonName, format!("XSAN cluster {cluster}"));
        let mut params = CertificateParams::default();
        params.distinguished_name = name;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    /// The private key; a secret.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// The certificate that all nodes trust; public.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Signs the public key of a node: PEM text of its certificate. That the node has the private half is proved by every
    /// TLS handshake, so the request needs no signature.
    ///
    /// # Errors
    /// [`IdentityError::PublicKey`], [`IdentityError::Make`].
    pub fn issue(&self, node: NodeId, public_key: &[u8]) -> Result<String, IdentityError> {
        self.issue_generation(node, public_key, 0)
    }

    /// As [`Ca::issue`], for a node that has rotated its certificate `generation` times.
    ///
    /// # Errors
    /// [`IdentityError::PublicKey`], [`IdentityError::Make`].
    pub fn issue_generation(&self, node: NodeId, public_key: &[u8], generation: u64) -> Result<String, IdentityError> {
        let public_key = PublicKey::from_point(public_key).ok_or(IdentityError::PublicKey)?;
        let mut names = vec![node_name(self.cluster, node)];
        if generation > 0 {
            names.push(format!("g{generation}.{}", names[0]));
        }
        let mut params = CertificateParams::new(names)?;
        let mut name = DistinguishedName::new();
        name.push(DnType::CommonName, format!("XSAN node {}", node.0));
        params.distinguished_name = name;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(Self::params(self.cluster), &self.key);
        Ok(params.signed_by(&public_key, &issuer)?.pem())
    }
}

/// A public key that a CA can sign.
#[derive(Debug)]
pub struct PublicKey([u8; PUBLIC_KEY_BYTES]);

impl PublicKey {
    /// `None` unless the bytes are an uncompressed point of P-256.
    pub fn from_point(point: &[u8]) -> Option<Self> {
        point.try_into().ok().map(Self).filter(|key| key.0[0] == 4)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        ALGORITHM
    }
}

/// A node's key, made on the node.
#[derive(Debug)]
pub struct NodeKey(KeyPair);

impl NodeKey {
    /// A new key.
    ///
    /// # Errors
    /// [`IdentityError::Make`].
    pub fn new() -> Result<Self, IdentityError> {
        Ok(Self(KeyPair::generate_for(ALGORITHM)?))
    }

    /// The public half, for [`Ca::issue`]: [`PUBLIC_KEY_BYTES`] bytes.
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// PEM text of the private key; a secret.
    pub fn pem(&self) -> String {
        self.0.serialize_pem()
    }
}

/// The clock for certificates: the world's, not the process's.
#[derive(Debug)]
struct Clock(Env);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        // Certificates are valid from 1975 on, and a clock without a battery starts in 1970.
        const YEAR_2020_MILLIS: u64 = 1_577_836_800_000;
        Some(UnixTime::since_unix_epoch(Duration::from_millis(self.0.wall_millis().max(YEAR_2020_MILLIS))))
    }
}

/// Both sides of TLS for one node: mutual, 1.3 only, one CA.
pub struct Tls {
    pub(crate) cluster: ClusterId,
    state: Mutex<State>,
    /// Increases with every change of `state`, so that connections need not lock it.
    revision: AtomicU64,
}

struct State {
    configs: Configs,
    minimum_generations: BTreeMap<NodeId, u64>,
}

/// The configurations for one certificate of this node.
#[derive(Clone)]
pub(crate) struct Configs {
    pub(crate) generation: u64,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    /// For hosts that have no certificate yet.
    pub(crate) join: Arc<ServerConfig>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({})", self.cluster)
    }
}

impl Tls {
    /// From PEM texts: the CA's certificate, this node's certificate and its private key.
    ///
    /// # Errors
    /// [`IdentityError`]: what is wrong with them.
    pub fn new(
        env: &Env,
        cluster: ClusterId,
        ca: &str,
        certificate: &str,
        key: &str,
    ) -> Result<Arc<Self>, IdentityError> {
        let pem = |what| move |source| IdentityError::Pem { what, source };
        let ca = CertificateDer::from_pem_slice(ca.as_bytes()).map_err(pem("CA certificate"))?;
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(pem("certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(pem("private key"))?;
        // A wrong file is found here, not by the first peer.
        let (_, generation) = certified(&certificate, cluster)?;
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone())?;
        let roots = Arc::new(roots);
        let mut client = client_builder(env)
            .with_root_certificates(Arc::clone(&roots))
            .with_client_auth_cert(vec![certificate.clone()], key.clone_key())?;
        // Connections are few and long-lived, so each one proves its certificate again.
        client.resumption = Resumption::disabled();
        let proof = |chain| CertifiedKey::from_der(chain, key.clone_key(), &provider()).map(SingleCertAndKey::from);
        // A joining host has no certificate. It checks the CA in the chain against its token.
        let mut join =
            server_config(env, WebPkiClientVerifier::no_client_auth(), proof(vec![certificate.clone(), ca])?);
        join.alpn_protocols = vec![JOIN_ALPN.to_vec()];
        let members = WebPkiClientVerifier::builder_with_provider(roots, provider()).build()?;
        let server = server_config(env, members, proof(vec![certificate])?);
        let configs = Configs { generation, client: Arc::new(client), server: Arc::new(server), join: Arc::new(join) };
        let state = Mutex::new(State { configs, minimum_generations: BTreeMap::new() });
        Ok(Arc::new(Self { cluster, state, revision: AtomicU64::new(1) }))
    }

    pub(crate) fn configs(&self) -> Configs {
        self.state.lock().configs.clone()
    }

    /// The generation of this node's certificate.
    pub fn generation(&self) -> u64 {
        self.state.lock().configs.generation
    }

    /// Uses the certificate and key of `new` from now on. Links connect again before they send anything else.
    pub fn replace_certificate(&self, new: &Self) {
        let configs = new.configs();
        self.state.lock().configs = configs;
        self.revision.fetch_add(1, Ordering::Release);
    }

    /// Refuses the earlier certificates of these nodes, also on connections that are already open.
    pub fn set_minimum_generations(&self, minimums: BTreeMap<NodeId, u64>) {
        let mut state = self.state.lock();
        if state.minimum_generations != minimums {
            state.minimum_generations = minimums;
            self.revision.fetch_add(1, Ordering::Release);
        }
    }

    /// The credentials of a connection that was made with `own`, and whose peer showed these verified certificates.
    pub(crate) fn credentials(
        self: &Arc<Self>,
        own: &Configs,
        certificates: Option<&[CertificateDer<'_>]>,
    ) -> Result<Credentials, IdentityError> {
        let certificate = certificates.and_then(<[_]>::first).ok_or(IdentityError::NoNode)?;
        let (peer, peer_generation) = certified(certificate, self.cluster)?;
        let (tls, own_generation) = (Arc::clone(self), own.generation);
        Ok(Credentials { tls, peer, peer_generation, own_generation, checked: (0, Validity::Current) })
    }
}

/// The certificates with which a connection was made.
pub(crate) struct Credentials {
    tls: Arc<Tls>,
    pub(crate) peer: NodeId,
    peer_generation: u64,
    own_generation: u64,
    /// The last result, and the revision for which it holds.
    checked: (u64, Validity),
}

/// What rotations mean for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    Current,
    /// This node has a newer certificate.
    OwnReplaced,
    /// The peer's certificate is refused.
    PeerRetired,
}

impl Credentials {
    pub(crate) fn validity(&mut self) -> Validity {
        let revision = self.tls.revision.load(Ordering::Acquire);
        if self.checked.0 != revision {
            let state = self.tls.state.lock();
            let validity = match state.minimum_generations.get(&self.peer) {
                Some(minimum) if self.peer_generation < *minimum => Validity::PeerRetired,
                _ if self.own_generation != state.configs.generation => Validity::OwnReplaced,
                _ => Validity::Current,
            };
            self.checked = (revision, validity);
        }
        self.checked.1
    }
}

/// The node and the generation that a certificate names.
pub(crate) fn certified(certificate: &CertificateDer<'_>, cluster: ClusterId) -> Result<(NodeId, u64), IdentityError> {
    let certificate = webpki::EndEntityCert::try_from(certificate).map_err(|_| IdentityError::NoNode)?;
    let node = certificate.valid_dns_names().find_map(|name| named_node(name, cluster)).ok_or(IdentityError::NoNode)?;
    let suffix = format!(".{}", node_name(cluster, node));
    let generation = |name: &str| name.strip_suffix(&suffix)?.strip_prefix('g')?.parse::<u64>().ok();
    let generation = certificate.valid_dns_names().find_map(generation);
    Ok((node, generation.unwrap_or(0)))
}

/// The beginning of every client's configuration.
pub(crate) fn client_builder(env: &Env) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(Clock(env.clone())));
    builder.with_protocol_versions(&[&TLS13]).expect("the provider supports TLS 1.3")
}

/// The name that the certificate of `node` must have.
pub(crate) fn server_name(cluster: ClusterId, node: NodeId) -> ServerName<'static> {
    ServerName::try_from(node_name(cluster, node)).expect("a DNS name")
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    ::ring::digest::digest(&::ring::digest::SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// AES-128 first: as safe here as AES-256, with ten rounds instead of fourteen for bytes that every guest write pays for.
/// Without AES instructions, ChaCha20 is several times faster. The client's order decides.
#[expect(deprecated, reason = "ring needs no second library of ciphers")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    let mut cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384];
    cipher_suites.insert(if has_aes_instructions() { 2 } else { 0 }, TLS13_CHACHA20_POLY1305_SHA256);
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
}

/// The methods of a verifier that check the handshake's signature. The peer shows a raw public key, or else a certificate.
macro_rules! verify_signatures {
    (raw_keys: $raw_keys:literal) => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            Err(TlsError::General("TLS 1.2 is not supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            shown: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            let algorithms = &provider().signature_verification_algorithms;
            if $raw_keys {
                let key = rustls::pki_types::SubjectPublicKeyInfoDer::from(shown.as_ref());
                rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
            } else {
                rustls::crypto::verify_tls13_signature(message, shown, signature, algorithms)
            }
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }

        fn requires_raw_public_keys(&self) -> bool {
            $raw_keys
        }
    };
}
pub(crate) use verify_signatures;

fn has_aes_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// A server that proves itself anew on every connection.
pub(crate) fn server_config(
    env: &Env,
    clients: Arc<dyn ClientCertVerifier>,
    own: impl ResolvesServerCert + 'static,
) -> ServerConfig {
    let builder = ServerConfig::builder_with_details(provider(), Arc::new(Clock(env.clone())));
    let builder = builder.with_protocol_versions(&[&TLS13]).expect("the provider supports TLS 1.3");
    let mut config = builder.with_client_cert_verifier(clients).with_cert_resolver(Arc::new(own));
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_name_is_read_back_from_its_certificate_and_only_in_its_cluster() {
        let (cluster, other) = (ClusterId(0xabc), ClusterId(0xabd));
        let ca = Ca::new(cluster).expect("made");
        // As after a restart: from what was stored.
        let ca = Ca::from_pem(cluster, &ca.key_pem(), ca.certificate_pem()).expect("read");
        let key = NodeKey::new().expect("made");
        let pem = ca.issue(NodeId(42), key.public()).expect("issued");
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
        assert_eq!(certified(&der, cluster).expect("named"), (NodeId(42), 0));
        assert!(certified(&der, other).is_err());
        let ca_der = CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("a certificate");
        assert!(certified(&ca_der, cluster).is_err(), "the CA is no node");
    }

    #[test]
    fn the_generation_is_a_second_name_of_the_certificate() {
        let (ca, key) = (Ca::new(ClusterId(1)).expect("made"), NodeKey::new().expect("made"));
        let pem = ca.issue_generation(NodeId(7), key.public(), 3).expect("issued");
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
        assert_eq!(certified(&der, ClusterId(1)).expect("named"), (NodeId(7), 3));
        let parsed = webpki::EndEntityCert::try_from(&der).expect("a certificate");
        let name = format!("n7.{}.xsan.internal", ClusterId(1));
        assert_eq!(parsed.valid_dns_names().collect::<Vec<_>>(), [name.clone(), format!("g3.{name}")]);
    }

    #[test]
    fn only_the_one_spelling_of_a_name_counts() {
        let cluster = ClusterId(1);
        assert_eq!(named_node(&node_name(cluster, NodeId(7)), cluster), Some(NodeId(7)));
        for wrong in ["n07", "n+7", "7", "n", "n7.n7", "n99999999999"] {
            assert_eq!(named_node(&format!("{wrong}.{cluster}.{SUFFIX}"), cluster), None, "{wrong}");
        }
    }

    #[test]
    fn what_is_no_public_key_is_not_signed() {
        let ca = Ca::new(ClusterId(1)).expect("made");
        for wrong in [&[][..], &[4; 64], &[2; 65]] {
            assert!(matches!(ca.issue(NodeId(1), wrong), Err(IdentityError::PublicKey)));
        }
    }
}
