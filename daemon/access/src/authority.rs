//! The NBD authority. It has the key of the cluster's CA and another subject, so neither accepts the certificates of the other.

use raft_meta::{Command, MetaError, MetaState};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::fmt;
use std::sync::Arc;
use xsan_cluster::{ClusterError, Member, refused};
use xsan_env::Env;
use xsan_types::ErrorKind;
use xsan_wire::identity::PublicKey;

/// A name in every host's certificate, for clients that dial a name which the host cannot know.
const COMMON_SERVER_NAME: &str = "nbd.xsan.internal";
/// The DER encoding of a P-256 public key up to its point.
const P256_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// Parses a client's public key.
///
/// # Errors
/// It is not a P-256 key in PEM.
pub fn parse_public_key(pem: &str) -> Result<PublicKey, ClusterError> {
    let der = SubjectPublicKeyInfoDer::from_pem_slice(pem.as_bytes()).ok();
    der.and_then(|der| PublicKey::from_point(der.as_ref().strip_prefix(P256_PREFIX)?)).ok_or_else(|| {
        let message = "the public key is not an ECDSA P-256 key in PEM".to_owned();
        refused(ErrorKind::Invalid, message, "use `xsan client create`, which creates the key")
    })
}

fn failed(error: impl fmt::Display) -> ClusterError {
    refused(ErrorKind::Internal, format!("cannot issue a certificate: {error}"), "see `xsan health`")
}

/// Creates the CA of a cluster that has none, because its nodes share a process.
pub async fn ensure_authority(member: &Member) -> Result<(), ClusterError> {
    let view = member.view();
    if member.own().is_some() || view.hosts.authority.is_some() {
        return Ok(());
    }
    let ca = xsan_wire::Ca::new(view.cluster).map_err(failed)?;
    let authority = raft_meta::hosts::Authority { certificate: ca.certificate_pem().to_owned(), key: ca.key_pem() };
    match member.consensus.propose(Command::SetAuthority(authority)).await {
        Ok(_) | Err(MetaError::AuthorityKnown) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[derive(Debug)]
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) certificate: Certificate,
}

impl Authority {
    pub(crate) fn of(view: &MetaState) -> Result<Self, ClusterError> {
        let cluster_ca = view.hosts.authority.as_ref().ok_or_else(|| failed("the cluster has no CA"))?;
        let key = KeyPair::from_pem(&cluster_ca.key).map_err(failed)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(DnType::CommonName, &format!("XSAN NBD {}", view.cluster));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(failed)?;
        Ok(Self { issuer: Issuer::new(params, key), certificate })
    }

    pub(crate) fn issue_client(&self, name: &str, key: &PublicKey) -> Result<Certificate, ClusterError> {
        // Not a common name, which some clients would take for the name of a server.
        let subject = subject(DnType::OrganizationalUnitName, name);
        self.issue(subject, Vec::new(), ExtendedKeyUsagePurpose::ClientAuth, key).map_err(failed)
    }

    /// There is no key usage, because QEMU would require `keyEncipherment`, which an ECDSA key must not have.
    fn issue(
        &self,
        subject: DistinguishedName,
        names: Vec<String>,
        purpose: ExtendedKeyUsagePurpose,
        key: &impl PublicKeyData,
    ) -> Result<Certificate, rcgen::Error> {
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = subject;
        params.is_ca = IsCa::ExplicitNoCa;
        params.extended_key_usages = vec![purpose];
        params.use_authority_key_identifier_extension = true;
        params.signed_by(key, &self.issuer)
    }

    /// The configuration for one handshake of a host that has these names and addresses.
    pub(crate) fn server_config(self, env: &Env, names: Vec<String>) -> Result<Arc<ServerConfig>, ClusterError> {
        let client_ca = self.certificate.der().clone();
        let certificates = Arc::new(ServerCertificates { authority: self, names });
        xsan_gateway::tls::gate_config(env, certificates, client_ca).map_err(failed)
    }
}

fn subject(kind: DnType, value: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "XSAN");
    name.push(kind, value);
    name
}

/// Issues a host's certificate once the name that the client expects is known.
#[derive(Debug)]
struct ServerCertificates {
    authority: Authority,
    names: Vec<String>,
}

impl ResolvesServerCert for ServerCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let names = self.names.iter().map(String::as_str).chain(hello.server_name()).chain([COMMON_SERVER_NAME]);
        let names = names.filter(|name| name.is_ascii()).map(str::to_owned).collect();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).ok()?;
        let subject = subject(DnType::CommonName, "XSAN NBD server");
        let certificate = self.authority.issue(subject, names, ExtendedKeyUsagePurpose::ServerAuth, &key).ok()?;
        let key = rustls::crypto::ring::sign::any_ecdsa_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into())).ok()?;
        Some(Arc::new(CertifiedKey::new(vec![certificate.der().clone()], key)))
    }
}
