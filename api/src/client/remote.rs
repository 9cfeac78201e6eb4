//! Reaches a daemon over HTTPS.

use super::{Client, ClientError, Transport, exchange};
use crate::ApiError;
use hyper::body::Bytes;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsConnector;
use xsan_env::Env;
use xsan_env::net::Stream;
use xsan_env::runtime::BoxFuture;
use xsan_types::ErrorKind;

/// The time for the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request may take long, so only the kernel's probes detect a host that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

struct Https {
    env: Env,
    /// `HOST:PORT`.
    address: String,
    name: ServerName<'static>,
    connector: TlsConnector,
}

impl Client {
    /// Creates a client of `https://HOST:PORT` that trusts the CA certificates in `ca_pem`, without connecting. Its requests
    /// need [`Client::with_token`].
    ///
    /// # Errors
    /// The URL is invalid, or there is no usable certificate.
    pub fn https(env: Env, url: &str, ca_pem: &str) -> Result<Self, ApiError> {
        let invalid = |message: &str, next_step| ApiError::new(ErrorKind::Invalid, message, next_step);
        // The message does not quote the URL, which may contain a password.
        let (address, name) =
            parse_url(url).ok_or_else(|| invalid("the URL of a daemon must have the form https://HOST:PORT", ""))?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map_while(Result::ok));
        if roots.is_empty() {
            return Err(invalid("the CA file contains no PEM certificate", "`xsan api-token ca` prints the cluster's"));
        }
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| ApiError::new(ErrorKind::Internal, error.to_string(), ""))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let transport = Https { env: env.clone(), address, name, connector: Arc::new(config).into() };
        Ok(Self::with_transport(env, url, Arc::new(transport)))
    }
}

fn parse_url(url: &str) -> Option<(String, ServerName<'static>)> {
    let url: Uri = url.parse().ok()?;
    let authority = url
        .authority()
        .filter(|_| url.scheme_str() == Some("https") && url.path_and_query().is_none_or(|rest| rest == "/"))?;
    let host = authority.host();
    let port = match authority.as_str().strip_prefix(host)? {
        "" => 443,
        port => port.strip_prefix(':')?.parse::<u16>().ok()?,
    };
    Some((format!("{host}:{port}"), host.trim_matches(['[', ']']).to_owned().try_into().ok()?))
}

impl Https {
    fn failure(&self, error: &io::Error) -> ApiError {
        let (kind, next_step) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => (ErrorKind::Invalid, "use a name of the certificate, or add this one to the host's `admin_names`"),
            Some(rustls::Error::InvalidCertificate(_)) => (
                ErrorKind::Invalid,
                "check that the CA file belongs to the host's certificate, and that this has not expired",
            ),
            _ => (
                ErrorKind::Unavailable,
                "check that the daemon runs and has this address as `admin_listen`; its log reports refused connections",
            ),
        };
        ApiError::new(kind, format!("cannot connect to https://{}: {error}", self.address), next_step)
    }
}

impl Transport for Https {
    fn send(&self, mut request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, ClientError>> {
        Box::pin(async move {
            let connect = async {
                let stream = Stream::connect_host(&self.address).await?;
                stream.keep_alive(KEEP_ALIVE);
                self.connector.connect(self.name.clone(), stream).await
            };
            let stream = self.env.timeout(CONNECT_TIMEOUT, connect).await;
            let stream = stream.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
            let stream = stream.map_err(|error| self.failure(&error))?;
            request.headers_mut().extend(HeaderValue::from_str(&self.address).ok().map(|host| (HOST, host)));
            exchange(&self.env, TokioIo::new(stream), request).await
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_url_has_only_a_host_and_a_port() {
        let address = |url| super::parse_url(url).map(|(address, _)| address);
        assert_eq!(address("https://h1/").as_deref(), Some("h1:443"));
        assert_eq!(address("https://[::1]:7443").as_deref(), Some("[::1]:7443"));
        for wrong in ["http://h1:1", "https://h1:70000", "https://h1:1@h1", "https://h1/v1", "https://h1?a", "https://"]
        {
            assert_eq!(address(wrong), None, "{wrong}");
        }
    }
}
