//! The certificate of the HTTPS listener. It is replaced while the listener runs, and an idle host does not poll for changes.

mod authority;

pub use authority::{constrained_authority, default_names};

use self::authority::issue;
use crate::site::View;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::NoServerSessionStorage;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_cluster::report::{CertificateReport, CertificateState};
use xsan_env::Mutex;
use xsan_env::{Env, Moment, input};

/// A new connection looks for a changed certificate if the last look is this old.
const RELOAD_AFTER: Duration = Duration::from_secs(1);

/// Where the certificate comes from.
#[derive(Clone, Debug)]
pub enum Source {
    /// The cluster's CA issues it for these host names and addresses. Its key exists only in memory.
    Cluster(Vec<String>),
    /// PEM files of the administrator.
    Files {
        /// The certificate, followed by any intermediate ones.
        chain: PathBuf,
        /// The private key.
        key: PathBuf,
    },
}

/// A certificate and its key in PEM: those of the files, or those of the CA.
#[derive(Clone, PartialEq, Eq)]
struct Pem {
    certificate: String,
    key: String,
}

#[derive(Default)]
struct Loaded {
    checked: Option<Moment>,
    current: Option<(Pem, Arc<ServerConfig>)>,
    /// The last error, so that it is logged once.
    error: Option<String>,
}

/// The current certificate.
pub struct Certificate {
    env: Env,
    source: Source,
    view: View,
    loaded: Mutex<Loaded>,
}

impl Certificate {
    /// A certificate that is loaded when it is needed. Connections fail for as long as that is impossible.
    pub fn new(env: Env, source: Source, view: View) -> Self {
        Self { env, source, view, loaded: Mutex::default() }
    }

    /// Otherwise it needs the cluster's CA, which a new host does not have yet.
    pub(crate) fn is_from_files(&self) -> bool {
        matches!(self.source, Source::Files { .. })
    }

    /// The configuration for a new connection. A failed reload keeps the previous one.
    pub(crate) async fn config(&self) -> Option<Arc<ServerConfig>> {
        let now = self.env.now();
        let is_due = {
            let checked = &mut self.loaded.lock().checked;
            checked.take_if(|checked| now.since(*checked) >= RELOAD_AFTER);
            let is_due = checked.is_none();
            checked.get_or_insert(now);
            is_due
        };
        if is_due {
            let error = self.reload().await.err().map(|error| error.to_string());
            let previous = std::mem::replace(&mut self.loaded.lock().error, error.clone());
            if let Some(error) = error.filter(|error| Some(error) != previous.as_ref()) {
                tracing::warn!(error, "cannot load the HTTPS certificate; the previous one, if any, stays in use");
            }
        }
        self.loaded.lock().current.as_ref().map(|(_, config)| Arc::clone(config))
    }

    async fn reload(&self) -> Result<(), ClusterError> {
        let view = (self.view)();
        let pem = match self.source.clone() {
            Source::Files { chain, key } => self.env.blocking(move || read(&chain, &key)).await?,
            Source::Cluster(_) => {
                let missing = || ClusterError::Invalid("this host has not received the cluster's CA yet".into());
                let authority = view.hosts.authority.as_ref().ok_or_else(missing)?;
                Pem { certificate: authority.certificate.clone(), key: authority.key.clone() }
            }
        };
        if self.loaded.lock().current.as_ref().is_some_and(|(current, _)| *current == pem) {
            return Ok(());
        }
        let config = match &self.source {
            Source::Files { chain, key } => server_config(&pem).map_err(|error| mismatch(chain, key, &*error)),
            Source::Cluster(names) => issue(view.cluster, &pem.key, names)
                .and_then(|issued| server_config(&issued))
                .map_err(|error| format!("cannot issue a certificate: {error}")),
        };
        self.loaded.lock().current = Some((pem, Arc::new(config.map_err(ClusterError::Invalid)?)));
        tracing::info!("loaded the HTTPS certificate");
        Ok(())
    }
}

/// Checks the files of a certificate as the listener would. It blocks.
pub fn examine(chain: &Path, key: &Path) -> CertificateReport {
    let periods = || -> Result<Vec<(u64, u64)>, String> {
        let pem = read(chain, key).map_err(|error| error.to_string())?;
        server_config(&pem).map_err(|error| mismatch(chain, key, &*error))?;
        // Clients need every certificate of the chain.
        let certificates = CertificateDer::pem_slice_iter(pem.certificate.as_bytes()).map_while(Result::ok);
        let periods: Option<_> = certificates.map(|certificate| validity(&certificate)).collect();
        periods.ok_or_else(|| format!("{} has a malformed certificate", chain.display()))
    };
    let state = periods().map_or_else(CertificateState::Unusable, CertificateState::Loaded);
    CertificateReport { path: chain.display().to_string(), state }
}

/// The first and the last moment in which a certificate is valid, in milliseconds since 1970.
fn validity(der: &[u8]) -> Option<(u64, u64)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let period = certificate.validity();
    Some([period.not_before, period.not_after].map(|time| u64::try_from(time.timestamp()).unwrap_or(0) * 1000).into())
}

fn mismatch(chain: &Path, key: &Path, error: &dyn Error) -> String {
    format!("{} and {} are not a certificate and its key: {error}", chain.display(), key.display())
}

fn read(chain: &Path, key: &Path) -> Result<Pem, ClusterError> {
    let read = |path: &Path| input::read_pem(path).map_err(ClusterError::io(format!("cannot read {}", path.display())));
    Ok(Pem { certificate: read(chain)?, key: read(key)? })
}

fn server_config(pem: &Pem) -> Result<ServerConfig, Box<dyn Error>> {
    let chain = CertificateDer::pem_slice_iter(pem.certificate.as_bytes()).collect::<Result<_, _>>()?;
    // The parser's message could quote the key.
    let key = PrivateKeyDer::from_pem_slice(pem.key.as_bytes()).map_err(|_| "no unencrypted private key was found")?;
    #[expect(deprecated, reason = "ring needs no second library of ciphers")]
    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "it builds a runtime and writes real files")]
mod tests {
    use super::*;
    use crate::site::Site;
    use axum::Router;
    use axum::routing::get;
    use raft_meta::MetaState;
    use xsan_api::client::Client;
    use xsan_env::{Listener, OsRuntime};
    use xsan_types::ClusterId;
    use xsan_wire::Ca;

    #[test]
    fn both_encodings_of_a_date_are_read() {
        let mut params = rcgen::CertificateParams::default();
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(2000, 1, 1), rcgen::date_time_ymd(2100, 1, 1));
        let certificate = params.self_signed(&rcgen::KeyPair::generate().expect("a key")).expect("signed");
        assert_eq!(validity(certificate.der()), Some((946_684_800_000, 4_102_444_800_000)));
        assert_eq!(validity(&certificate.der()[..100]), None);
    }

    #[tokio::test]
    async fn replaced_files_are_used_without_a_restart_and_broken_ones_are_not() {
        let (env, cluster) = (OsRuntime::current(), ClusterId(1));
        let dir = tempfile::tempdir().expect("a directory");
        let (chain, key) = (dir.path().join("chain.pem"), dir.path().join("key.pem"));
        let [old, new] = [(); 2].map(|()| Ca::new(cluster).expect("a CA"));
        let [old_pem, new_pem] =
            [&old, &new].map(|ca| issue(cluster, &ca.key_pem(), &["127.0.0.1".into()]).expect("issued"));
        let state = Arc::new(MetaState::new(cluster, false));
        let view: View = Arc::new(move || Arc::clone(&state));
        let certificate =
            Certificate::new(env.clone(), Source::Files { chain: chain.clone(), key: key.clone() }, view.clone());
        assert!(certificate.reload().await.is_err(), "the files are missing");
        std::fs::write(&chain, &old_pem.certificate).expect("written");
        std::fs::write(&key, &old_pem.key).expect("written");
        certificate.reload().await.expect("loaded");
        // Halfway through the replacement, the key belongs to the other certificate.
        std::fs::write(&chain, &new_pem.certificate).expect("written");
        let listener = Listener::tcp(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let url = format!("https://{}", listener.tcp_address().expect("an address"));
        let clock = Arc::new(|| xsan_cluster::clock::ClusterTime::of_clock(0));
        let site = Site::new(env.clone(), view, clock, Router::new().route("/v1/a", get(async || "1")), Router::new());
        drop(env.spawn("site", crate::listener::serve_site(listener, site, Some(certificate))));
        let is_trusted = async |ca: &Ca| {
            Client::https(env.clone(), &url, ca.certificate_pem())
                .expect("a client")
                .send("GET", "/v1/a", Vec::new())
                .await
                .is_ok()
        };
        assert!(is_trusted(&old).await && !is_trusted(&new).await);
        std::fs::write(&key, &new_pem.key).expect("written");
        let reloaded = async {
            while !is_trusted(&new).await {
                env.sleep(RELOAD_AFTER / 4).await;
            }
        };
        env.timeout(Duration::from_secs(60), reloaded).await.expect("the new certificate is used");
        assert!(!is_trusted(&old).await);
    }
}
