//! Connects a mapping to its daemon, and never to another volume of the same name.

use crate::io_error;
use crate::mapping::{ExportName, Mapping, Source};
use crate::relay::Obstacle;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use xsan_api::client::Client;
use xsan_api::{ApiError, FencedClients, command};
use xsan_env::{Env, Stream, input};
use xsan_gateway::client::{ClientError, Description, Negotiation};
use xsan_gateway::gate::{DEVICE_SUFFIX, READ_ONLY_SUFFIX};
use xsan_gateway::nbd::proto::{handshake_flag, option, option_reply};
use xsan_types::ErrorKind;

/// The time for everything but opening the volume, which waits for the cluster.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// A request may take long, so only the kernel's probes detect a host that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Every host's certificate has this name.
const SERVER_NAME: &str = "nbd.xsan.internal";

/// A connection, with or without TLS.
pub trait Channel: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Channel for T {}

/// Why a volume was not opened, for the relay and for the operator.
pub type Failure = (Obstacle, ApiError);

fn unreachable(cause: impl std::fmt::Display) -> Failure {
    let message = format!("cannot reach the daemon: {cause}");
    (Obstacle::Unreachable, ApiError::new(ErrorKind::Unavailable, message, "check that it runs; see `xsan health`"))
}

fn refused(kind: ErrorKind, message: String, advice: &str) -> Failure {
    (Obstacle::Refused, ApiError::new(kind, message, advice))
}

fn fenced(name: &ExportName, message: &str) -> Failure {
    let advice = format!("unmount the device, and run `{}`", command!("volume unmap {}", name));
    (Obstacle::Fenced, ApiError::new(ErrorKind::Fenced, message, &advice))
}

fn failure(name: &ExportName, error: ClientError) -> Failure {
    match error {
        // The daemon adds the command that admits a fenced address or certificate again.
        ClientError::Refused { message, .. } if message.contains(FencedClients::REFUSAL) => fenced(name, &message),
        ClientError::Refused { kind: option_reply::ERR_UNKNOWN, .. } => refused(
            ErrorKind::NotFound,
            format!("{name} does not exist, or this client has no grant for it"),
            "see `xsan volume list`, `xsan volume trash`, `xsan snapshot list` and `xsan grant list`",
        ),
        ClientError::Refused { message, .. } => refused(ErrorKind::Unavailable, message, ""),
        error => unreachable(std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string)),
    }
}

/// Reads the files for each connection, so that a rotated certificate is used.
fn tls_connector(dir: &Path) -> Result<TlsConnector, ApiError> {
    let read = |file: &str| {
        input::read_pem(dir.join(file)).map_err(io_error(format!("cannot read {file} in {}", dir.display())))
    };
    let (authority, certificate, key) = (read("ca-cert.pem")?, read("client-cert.pem")?, read("client-key.pem")?);
    let certificates =
        |pem: &str| CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect::<Vec<_>>();
    let invalid = |error: &dyn std::fmt::Display| {
        let message = format!("the certificates in {} are not usable: {error}", dir.display());
        ApiError::new(ErrorKind::Invalid, message, "`xsan client create` writes them")
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(&authority));
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| invalid(&error))?;
    #[expect(deprecated, reason = "ring needs no second library of ciphers")]
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_root_certificates(roots).with_client_auth_cert(certificates(&certificate), key));
    Ok(Arc::new(config.map_err(|error| invalid(&error))?).into())
}

async fn negotiate(source: &Source, tls: Option<TlsConnector>) -> Result<Negotiation<Box<dyn Channel>>, ClientError> {
    let stream = match source {
        Source::Node { dir } => Stream::connect_unix(dir.join("nbd.sock")).await?,
        Source::Network { address, .. } => Stream::connect_host(address).await?,
    };
    stream.keep_alive(KEEP_ALIVE);
    let flags = handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES;
    let mut negotiation = Negotiation::start(Box::new(stream) as Box<dyn Channel>, flags.into()).await?;
    let Some(tls) = tls else { return Ok(negotiation) };
    negotiation.must(option::STARTTLS, &[]).await?;
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    Ok(Negotiation::resume(Box::new(tls.connect(name, negotiation.into_inner()).await?)))
}

/// Connects, and asks about an export without opening it.
async fn inquire(
    env: &Env,
    source: &Source,
    name: &ExportName,
) -> Result<(Negotiation<Box<dyn Channel>>, Description), Failure> {
    let tls = match source {
        Source::Network { tls_dir: Some(dir), .. } => {
            Some(tls_connector(dir).map_err(|error| (Obstacle::Refused, error))?)
        }
        _ => None,
    };
    let ask = async {
        let mut negotiation = negotiate(source, tls).await?;
        let export = negotiation.info(option::INFO, &name.to_string()).await?;
        Ok((negotiation, export))
    };
    let answer = env.timeout(HANDSHAKE_TIMEOUT, ask).await.ok_or_else(|| unreachable("it does not respond"))?;
    answer.map_err(|error| failure(name, error))
}

fn identity_of(export: &Description) -> Result<&str, Failure> {
    let foreign = || refused(ErrorKind::Invalid, "the server is not an XSAN daemon".to_owned(), "check its address");
    export.description.as_deref().filter(|text| text.starts_with("XSAN ")).ok_or_else(foreign)
}

/// The identity of the volume or snapshot that has this name now.
pub async fn identify(env: &Env, source: &Source, name: &ExportName) -> Result<String, Failure> {
    identity_of(&inquire(env, source, name).await?.1).map(str::to_owned)
}

/// Opens the volume of a mapping. `predecessors` are the processes that have served its device before this one.
pub async fn connect(
    env: &Env,
    name: &ExportName,
    mapping: &Mapping,
    predecessors: &[String],
) -> Result<(Box<dyn Channel>, Description), Failure> {
    let check = |export: &Description| {
        let message = format!("the name {name} now belongs to another volume or snapshot");
        let advice = format!(
            "if the mapped one is in the trash, restore it under that name; otherwise run `{}`",
            command!("volume unmap {} --force", name)
        );
        (identity_of(export)? == mapping.identity)
            .then_some(())
            .ok_or_else(|| refused(ErrorKind::NotFound, message, &advice))
    };
    // Before it is opened too: that could take another volume from its guest.
    let (mut negotiation, export) = inquire(env, &mapping.source, name).await?;
    check(&export)?;
    let access = if mapping.read_only { READ_ONLY_SUFFIX } else { "" };
    let opened = negotiation.info(option::GO, &format!("{name}{access}{DEVICE_SUFFIX}")).await;
    let export = opened.map_err(|error| failure(name, error))?;
    check(&export)?;
    // The daemon knows only this process. A fence after this check includes it, because it is attached now.
    if is_any_fenced(env, name, mapping, predecessors).await? {
        return Err(fenced(name, FencedClients::REFUSAL));
    }
    Ok((negotiation.into_inner(), export))
}

/// Whether the daemon has fenced one of these mappers.
pub(crate) async fn is_any_fenced(
    env: &Env,
    name: &ExportName,
    mapping: &Mapping,
    mappers: &[String],
) -> Result<bool, Failure> {
    let (Source::Node { dir }, false) = (&mapping.source, mappers.is_empty() || mapping.read_only) else {
        return Ok(false);
    };
    let client = Client::new(env.clone(), dir.join("admin.sock"));
    let FencedClients { processes } = client.fenced_clients(name.volume()).await.map_err(unreachable)?;
    Ok(mappers.iter().any(|process| processes.contains(process)))
}
