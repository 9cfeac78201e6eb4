//! The cluster's CA as clients of HTTPS see it, and the certificates that it issues (docs/design/security.md#remote-administration).

use super::Pem;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use rustls::pki_types::ServerName;
use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;
use xsan_cluster::ClusterError;
use xsan_types::ClusterId;

/// The names of a host without any setting. `address` is `HOST:PORT`.
pub fn default_names(address: &str, host: &str) -> [String; 5] {
    let advertised = address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
    [advertised, host, "localhost", "127.0.0.1", "::1"].map(str::to_owned)
}

/// One malformed name would make a verifier reject the entire chain.
fn usable(names: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let names = names.into_iter().filter(|name| !name.ends_with('.') && ServerName::try_from(name.as_str()).is_ok());
    names.map(|name| name.to_ascii_lowercase()).collect()
}

fn named(mut params: CertificateParams, name: &str) -> CertificateParams {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params
}

fn authority(cluster: ClusterId) -> CertificateParams {
    named(CertificateParams::default(), &format!("XSAN cluster {cluster}"))
}

/// The certificate is for servers only and names no node, so other hosts do not accept it.
pub(super) fn issue(cluster: ClusterId, ca_key: &str, names: &[String]) -> Result<Pem, Box<dyn Error>> {
    let mut params = named(CertificateParams::new(Vec::from_iter(usable(names.to_vec())))?, "XSAN admin API");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.signed_by(&key, &Issuer::new(authority(cluster), KeyPair::from_pem(ca_key)?))?;
    Ok(Pem { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn constraints(names: &BTreeSet<String>) -> NameConstraints {
    let permit = |name: &String| match name.parse::<IpAddr>() {
        Ok(ip) => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(ip, if ip.is_ipv4() { 32 } else { 128 })),
        Err(_) => GeneralSubtree::DnsName(name.clone()),
    };
    // A name also permits all names below it, and a host can be named like a top-level domain, such as `cloud`.
    let below = names.iter().filter(|name| name.parse::<IpAddr>().is_err()).map(|name| format!(".{name}"));
    let excluded = below.filter(|suffix| names.iter().all(|name| !name.ends_with(suffix)));
    NameConstraints {
        permitted_subtrees: names.iter().map(permit).collect(),
        excluded_subtrees: excluded.map(GeneralSubtree::DnsName).collect(),
    }
}

/// A certificate of the CA, in PEM, that is valid only for servers with these names. They must include a host name and an IP
/// address, as [`default_names`] does: a kind of name without a constraint is not limited.
///
/// `serial` is random, because browsers refuse two certificates with the same issuer and number.
pub fn constrained_authority(
    cluster: ClusterId,
    ca_key: &str,
    names: impl IntoIterator<Item = String>,
    serial: u64,
) -> Result<String, ClusterError> {
    let mut params = authority(cluster);
    params.serial_number = Some(serial.max(1).into());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.name_constraints = Some(constraints(&usable(names)));
    let signed = KeyPair::from_pem(ca_key).and_then(|key| params.self_signed(&key));
    Ok(signed.map_err(|error| ClusterError::Invalid(format!("cannot sign with the cluster's CA: {error}")))?.pem())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::RootCertStore;
    use rustls::client::verify_server_cert_signed_by_trust_anchor as verify;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};
    use std::time::Duration;

    #[test]
    fn the_exported_ca_vouches_only_for_the_names_of_the_cluster() {
        let cluster = ClusterId(1);
        let key = xsan_wire::Ca::new(cluster).expect("a CA").key_pem();
        let own = [default_names("192.0.2.1:7400", "Cloud"), default_names("[2001:db8::2]:7400", "2")].concat();
        let own = [own, vec!["example.org".to_owned(), "h1.example.org".to_owned()]].concat();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
        let mut roots = RootCertStore::empty();
        roots.add(der(&constrained_authority(cluster, &key, own.clone(), 7).expect("signed"))).expect("a root");
        let is_trusted = |names: &[String]| {
            let leaf = der(&issue(cluster, &key, names).expect("issued").certificate);
            #[expect(deprecated, reason = "ring needs no second library of ciphers")]
            let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
            let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
            verify(&(&leaf).try_into().expect("a certificate"), &roots, &[], now, algorithms).is_ok()
        };
        assert!(is_trusted(&own));
        for other in ["bank.example.com", "bank.cloud", "a.h1.example.org", "192.0.2.2", "2001:db8::3"] {
            assert!(!is_trusted(&[other.to_owned()]), "{other}");
        }
    }
}
