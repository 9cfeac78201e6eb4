//! Reaches a daemon over HTTPS, directly or through a reverse proxy.

use super::{Client, ClientError, Transport, exchange, unreadable};
use crate::ApiError;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri};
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
/// Includes the lookup, which takes 10 s if only the third name server responds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A request may take long, so only the kernel's probes detect a host that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

struct Https {
    env: Env,
    url: Url,
    connector: TlsConnector,
}

struct Url {
    /// `HOST:PORT`.
    address: String,
    /// The host and the port as the URL has them.
    authority: HeaderValue,
    name: ServerName<'static>,
    /// The path below which a proxy serves the daemon, without a final slash.
    prefix: String,
}

impl Client {
    /// Creates a client of `https://HOST[:PORT][/PATH]` that trusts the CA certificates in `ca_pem`, without connecting. Its requests
    /// need [`Client::with_token`].
    ///
    /// # Errors
    /// The URL is invalid, or there is no usable certificate.
    pub fn https(env: Env, url: &str, ca_pem: &str) -> Result<Self, ApiError> {
        let invalid = |message: &str, next_step| ApiError::new(ErrorKind::Invalid, message, next_step);
        // The message does not quote the URL, which may contain a password.
        let parsed = parse_url(url).ok_or_else(|| {
            invalid("the URL of a daemon must have the form https://HOST:PORT[/PATH], without /v1", "")
        })?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map_while(Result::ok));
        if roots.is_empty() {
            return Err(invalid("the CA file contains no PEM certificate", "`xsan api-token ca` prints the cluster's"));
        }
        #[expect(deprecated, reason = "ring needs no second library of ciphers")]
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| ApiError::new(ErrorKind::Internal, error.to_string(), ""))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let transport = Https { env: env.clone(), url: parsed, connector: Arc::new(config).into() };
        Ok(Self::with_transport(env, url, Arc::new(transport)))
    }
}

fn parse_url(url: &str) -> Option<Url> {
    let url: Uri = url.parse().ok()?;
    let authority = url.authority().filter(|_| url.scheme_str() == Some("https") && url.query().is_none())?;
    // Requests add `/v1` themselves.
    let prefix = Some(url.path().trim_end_matches('/')).filter(|prefix| !prefix.ends_with("/v1"))?;
    let host = authority.host();
    let port = match authority.as_str().strip_prefix(host)? {
        "" => 443,
        port => port.strip_prefix(':')?.parse::<u16>().ok()?,
    };
    Some(Url {
        address: format!("{host}:{port}"),
        authority: authority.as_str().parse().ok()?,
        name: host.trim_matches(['[', ']']).to_owned().try_into().ok()?,
        prefix: prefix.to_owned(),
    })
}

impl Https {
    fn failure(&self, error: &io::Error) -> ApiError {
        let (kind, next_step) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => (ErrorKind::Invalid, "use a name of the certificate, or add this one to the host's `admin_names`"),
            Some(rustls::Error::InvalidCertificate(_)) => (
                ErrorKind::Invalid,
                "check that the CA file belongs to the host's certificate, and that this has not expired; after a host or a name \
                 was added, run `xsan api-token ca` again",
            ),
            _ => (
                ErrorKind::Unavailable,
                "check that the daemon runs and has this address as `admin_listen`; its log reports refused connections",
            ),
        };
        ApiError::new(kind, format!("cannot connect to https://{}: {error}", self.url.address), next_step)
    }

    /// Explains an error that a proxy has sent in place of the daemon. The daemon's errors are JSON, or have no body.
    fn proxy_failure(&self, response: &Response<Bytes>) -> Option<ApiError> {
        let is_json = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
        let (kind, next_step) = match response.status() {
            _ if is_json => return None,
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => (
                ErrorKind::Unavailable,
                "check that the daemon runs and that the proxy reaches it; the request may have taken effect",
            ),
            status if status.is_redirection() || status == StatusCode::NOT_FOUND && !response.body().is_empty() => (
                ErrorKind::Invalid,
                "check the path of the URL; a proxy must remove it from the requests that it forwards",
            ),
            _ => return None,
        };
        let (Url { address, prefix, .. }, status) = (&self.url, response.status());
        Some(ApiError::new(kind, format!("https://{address}{prefix} did not reach the admin API: {status}"), next_step))
    }
}

impl Transport for Https {
    fn send(&self, mut request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, ClientError>> {
        Box::pin(async move {
            let connect = async {
                let stream = Stream::connect_host(&self.url.address).await?;
                stream.keep_alive(KEEP_ALIVE);
                self.connector.connect(self.url.name.clone(), stream).await
            };
            let stream = self.env.timeout(CONNECT_TIMEOUT, connect).await;
            let stream = stream.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
            let stream = stream.map_err(|error| self.failure(&error))?;
            request.headers_mut().insert(HOST, self.url.authority.clone());
            let uri = format!("{}{}", self.url.prefix, request.uri());
            *request.uri_mut() = uri.parse().map_err(unreadable)?;
            let response = exchange(&self.env, TokioIo::new(stream), request).await?;
            match self.proxy_failure(&response) {
                Some(error) => Err(error.into()),
                None => Ok(response),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_url_has_only_a_host_a_port_and_a_path() {
        let parts =
            |url| super::parse_url(url).map(|url| format!("{} {:?} {}", url.address, url.authority, url.prefix));
        assert_eq!(parts("https://h1/").as_deref(), Some("h1:443 \"h1\" "));
        assert_eq!(parts("https://[::1]:7443/a/b/").as_deref(), Some("[::1]:7443 \"[::1]:7443\" /a/b"));
        for wrong in ["http://h1:1", "https://h1:70000", "https://h1:1@h1", "https://h1/v1", "https://h1?a", "https://"]
        {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }
}
