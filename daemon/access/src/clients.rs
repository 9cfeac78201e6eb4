//! Creates, lists and revokes NBD clients. Changes are added to a transaction.

use crate::authority::{Authority, parse_public_key};
use crate::records::{Certificate, Client, current_authority, fingerprint};
use raft_meta::{MetaState, Name, Transaction};
use xsan_api::{ClientCertificate, ClientInfo, CreateClient, IssuedCertificate, command};
use xsan_cluster::{ClusterError, refused};
use xsan_types::ErrorKind::{Exists, Invalid, NotFound};

/// Clients of a cluster.
pub const CLIENTS_MAX: usize = 4096;
/// Valid certificates of a client.
pub const CERTIFICATES_MAX: usize = 4;
/// The state of a client whose certificates are from before a recovery.
pub(crate) const INVALID: &str = "invalid";

pub(crate) fn find(view: &MetaState, name: &str) -> Result<Client, ClusterError> {
    let name: Name = name.parse()?;
    view.record(None, name.as_str())?.ok_or_else(|| unknown(name.as_str()))
}

/// The error for a client that does not exist.
pub fn unknown(name: &str) -> ClusterError {
    refused(NotFound, format!("client {name:?} does not exist"), "see `xsan client list`")
}

fn describe(view: &MetaState, name: &str, client: &Client) -> ClientInfo {
    let show = |certificate: &Certificate| ClientCertificate {
        fingerprint: data_encoding::HEXLOWER.encode(&certificate.fingerprint),
        issued_millis: certificate.issued_millis,
    };
    let certificates: Vec<_> = client.valid(view).map(show).collect();
    let state = match (certificates.is_empty(), client.certificates.is_empty()) {
        (false, _) => "active",
        (true, true) => "revoked",
        (true, false) => INVALID,
    };
    ClientInfo { name: name.to_owned(), state: state.to_owned(), certificates }
}

/// All clients, by name.
pub fn list(view: &MetaState) -> Result<Vec<ClientInfo>, ClusterError> {
    view.records::<Client>(None).map(|(name, client)| Ok(describe(view, name, &client?))).collect()
}

/// Creates a client with a random `id`.
///
/// # Errors
/// It exists; the name or the key is invalid; there are too many.
pub fn create(
    view: &MetaState,
    changes: &mut Transaction,
    request: &CreateClient,
    id: u64,
    now_millis: u64,
) -> Result<IssuedCertificate, ClusterError> {
    let name: Name = request.name.parse()?;
    if view.record::<Client>(None, name.as_str())?.is_some() {
        let next = format!("for a new certificate, run `{}`", command!("client rotate {}", name));
        return Err(refused(Exists, format!("client {:?} already exists", name.as_str()), next));
    }
    if view.records::<Client>(None).count() >= CLIENTS_MAX {
        let message = format!("a cluster can have at most {CLIENTS_MAX} clients");
        return Err(refused(Invalid, message, "delete unused ones with `xsan client delete`"));
    }
    issue(view, changes, name.as_str(), Client { id, certificates: Vec::new() }, &request.public_key, now_millis)
}

/// Issues another certificate. The client's valid ones stay valid.
///
/// # Errors
/// The client does not exist or has too many certificates; the key is invalid.
pub fn rotate(
    view: &MetaState,
    changes: &mut Transaction,
    name: &str,
    public_key: &str,
    now_millis: u64,
) -> Result<IssuedCertificate, ClusterError> {
    let client = find(view, name)?;
    let certificates: Vec<_> = client.valid(view).cloned().collect();
    if certificates.len() >= CERTIFICATES_MAX {
        let message = format!("client {name} already has {CERTIFICATES_MAX} valid certificates");
        return Err(refused(Invalid, message, format!("run `{}` first", command!("client retire {}", name))));
    }
    issue(view, changes, name, Client { id: client.id, certificates }, public_key, now_millis)
}

fn issue(
    view: &MetaState,
    changes: &mut Transaction,
    name: &str,
    mut client: Client,
    public_key: &str,
    issued_millis: u64,
) -> Result<IssuedCertificate, ClusterError> {
    let signer = Authority::of(view)?;
    let certificate = signer.issue_client(name, &parse_public_key(public_key)?)?;
    let authority = current_authority(view).unwrap_or_default();
    client.certificates.push(Certificate { fingerprint: fingerprint(certificate.der()), authority, issued_millis });
    changes.put(view, None, name, &client);
    let client = describe(view, name, &client);
    Ok(IssuedCertificate { certificate: certificate.pem(), authority: signer.certificate.pem(), client })
}

/// Revokes all but the `keep` newest certificates of a client. Its grants remain.
pub fn revoke(
    view: &MetaState,
    changes: &mut Transaction,
    name: &str,
    keep: usize,
) -> Result<ClientInfo, ClusterError> {
    let mut client = find(view, name)?;
    client.certificates.drain(..client.certificates.len().saturating_sub(keep));
    changes.put(view, None, name, &client);
    Ok(describe(view, name, &client))
}

/// Deletes a client. Its grants then match nobody, and are dropped at the next change of their volume's grants.
pub fn delete(view: &MetaState, changes: &mut Transaction, name: &str) -> Result<(), ClusterError> {
    find(view, name)?;
    changes.delete::<Client>(view, None, name);
    Ok(())
}
