//! Public items of earlier releases. For S3 they use explicit settings only: no profile, proxy or CA bundle.

use crate::os::{Directory, check_root};
use crate::place::Patience;
use crate::{Objects, Place, PlaceError, StoreError, Unfinished, s3};
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector};
use std::sync::Arc;
use std::{fmt, io};
use xsan_env::Env;

/// XSAN's HTTP client, for a store of the crate `object_store`.
#[derive(Debug)]
pub struct Connector(s3::Client);

impl Connector {
    /// With the system's CA certificates, or without TLS.
    ///
    /// # Errors
    /// The system has no CA certificates.
    pub fn new(env: Env, with_tls: bool) -> io::Result<Self> {
        s3::Client::new(&env, None, None, with_tls).map(Self)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        self.0.connect(options)
    }
}

/// Explicit settings of S3.
#[derive(Clone)]
pub struct S3Settings {
    /// `http://` or `https://`, host and port. The default is Amazon's endpoint for the region.
    pub endpoint: Option<String>,
    /// The region in signatures.
    pub region: String,
    /// The ID of the access key.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
    /// The token of temporary credentials.
    pub session_token: Option<String>,
}

impl fmt::Debug for S3Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "S3Settings({:?}, {}, {})", self.endpoint, self.region, self.access_key)
    }
}

impl S3Settings {
    /// From the variables that AWS's own programs read.
    ///
    /// # Errors
    /// When there are no credentials, or a value cannot be right.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Self, PlaceError> {
        let value = |name| variable(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
        let first = |names: &[&'static str]| match names.iter().find_map(|&name| Some((name, value(name)?))) {
            // They go into headers as they are.
            Some((name, value)) if !value.chars().all(|char| char.is_ascii_graphic()) => {
                Err(PlaceError::Character(name))
            }
            found => Ok(found.map(|(_, value)| value)),
        };
        let needed = |name: &'static str| first(&[name])?.ok_or(PlaceError::Variable(name));
        Ok(Self {
            endpoint: first(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])?,
            region: first(&["AWS_REGION", "AWS_DEFAULT_REGION"])?.unwrap_or_else(|| "us-east-1".to_owned()),
            access_key: needed("AWS_ACCESS_KEY_ID")?,
            secret_key: needed("AWS_SECRET_ACCESS_KEY")?,
            session_token: first(&["AWS_SESSION_TOKEN"])?,
        })
    }
}

impl Place {
    /// Like [`Place::open`], with explicit settings. Blocks while it checks a directory or reads certificates.
    ///
    /// # Errors
    /// The directory does not exist, or the settings of S3 are wrong or missing.
    pub fn objects(
        &self,
        env: &Env,
        s3: impl FnOnce() -> Result<S3Settings, PlaceError>,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        self.open_blocking(env, s3, Patience::LONG)
    }

    /// The same without retries.
    ///
    /// # Errors
    /// As [`Place::objects`].
    pub fn objects_at_once(
        &self,
        env: &Env,
        s3: impl FnOnce() -> Result<S3Settings, PlaceError>,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        self.open_blocking(env, s3, Patience::SHORT)
    }

    fn open_blocking(
        &self,
        env: &Env,
        settings: impl FnOnce() -> Result<S3Settings, PlaceError>,
        patience: Patience,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        Ok(match self {
            Self::Directory(path) => {
                check_root(path).map_err(|error| self.refused(error))?;
                Arc::new(Directory::new(env, path, patience.directory))
            }
            Self::S3 { bucket, prefix } => {
                Arc::new(s3::open(env, bucket, prefix, settings()?.into(), patience.retries)?)
            }
        })
    }
}

/// Removes all stale temporary files below a prefix, whatever their names, and returns their size.
pub(crate) async fn remove_unfinished<O: Objects + ?Sized>(objects: &O, prefix: String) -> Result<u64, StoreError> {
    let mut files = objects.list_unfinished(prefix).await?;
    files.retain(Unfinished::is_stale);
    let bytes = files.iter().map(|file| file.bytes).sum();
    objects.delete(files.into_iter().map(|file| file.name).collect()).await.map(|()| bytes)
}

/// Removes all temporary files below a prefix that have no writer, and returns the objects that are being written.
pub(crate) async fn remove_abandoned<O: Objects + ?Sized>(
    objects: &O,
    prefix: String,
) -> Result<Vec<String>, StoreError> {
    let files = objects.list_unfinished(prefix).await?;
    let (running, abandoned): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| file.idle.is_none());
    objects.delete(abandoned.into_iter().map(|file| file.name).collect()).await?;
    Ok(running.into_iter().map(|file| file.object).collect())
}
