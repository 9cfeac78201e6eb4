//! Where objects lie, as users write it, and how S3 is reached.

use crate::remote::said;
use crate::{Connector, Objects, Remote};
use hyper::Uri;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use xsan_env::Env;

/// A minute in all: a server that restarts ends no work.
const S3_RETRIES: u32 = 6;

/// Where objects lie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// `s3://bucket/prefix`.
    S3 {
        /// The bucket, which must exist.
        bucket: String,
        /// What all names begin with; may be empty.
        prefix: String,
    },
    /// A directory, which must exist.
    Directory(PathBuf),
}

/// Why a place cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlaceError {
    /// Another scheme than `s3://`.
    #[error("{0:?} is neither s3://BUCKET/PREFIX nor a directory")]
    Scheme(String),
    /// No bucket behind `s3://`.
    #[error("s3:// must be followed by a bucket name that consists of letters, digits, dots and hyphens")]
    Bucket,
    /// A variable that S3 needs is not set.
    #[error("{0} is not set: S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
    Variable(&'static str),
    /// A variable has a value that cannot be right.
    #[error("{0} contains a space or another invalid character")]
    Character(&'static str),
    /// The address of the server is none.
    #[error("{0:?} is not a valid S3 endpoint: it must begin with http:// or https://")]
    Endpoint(String),
    /// The store's library refused the settings, or the directory does not exist.
    #[error("{place}: {}", said(&**source))]
    Refused {
        /// The place.
        place: Place,
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
            Self::Directory(path) => write!(f, "{}", path.display()),
        }
    }
}

impl FromStr for Place {
    type Err = PlaceError;

    fn from_str(text: &str) -> Result<Self, PlaceError> {
        if let Some(rest) = text.strip_prefix("s3://") {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            let can_be = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
            if bucket.is_empty() || !bucket.chars().all(can_be) {
                return Err(PlaceError::Bucket);
            }
            return Ok(Self::S3 { bucket: bucket.to_owned(), prefix: prefix.trim_matches('/').to_owned() });
        }
        if text.is_empty() || text.contains("://") {
            return Err(PlaceError::Scheme(text.to_owned()));
        }
        Ok(Self::Directory(text.into()))
    }
}

/// How S3 is reached. Nothing is looked up elsewhere: no metadata of a cloud's machine is ever asked for credentials.
#[derive(Clone)]
pub struct S3Settings {
    /// `http://` or `https://`, host and port; without it Amazon's for the region.
    pub endpoint: Option<String>,
    /// Part of signatures.
    pub region: String,
    /// Who asks.
    pub access_key: String,
    /// The secret of that.
    pub secret_key: String,
    /// Of credentials for a time.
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

    /// `object_store` panics at an address that is none.
    fn checked(self) -> Result<Self, PlaceError> {
        let is_address = |text: &str| {
            let address = text.parse::<Uri>().ok();
            address.is_some_and(|address| matches!(address.scheme_str(), Some("http" | "https")))
        };
        match self.endpoint {
            Some(endpoint) if !is_address(&endpoint) => Err(PlaceError::Endpoint(endpoint)),
            _ => Ok(self),
        }
    }
}

impl Place {
    /// The objects there. Asks the store nothing yet.
    ///
    /// # Errors
    /// When the directory does not exist, or the settings of S3 are wrong or missing.
    pub fn objects(
        &self,
        env: &Env,
        s3: impl FnOnce() -> Result<S3Settings, PlaceError>,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        self.open(env, s3, S3_RETRIES)
    }

    /// The same for those who try again by themselves, and want to know soon that they must.
    ///
    /// # Errors
    /// As [`Place::objects`].
    pub fn objects_at_once(
        &self,
        env: &Env,
        s3: impl FnOnce() -> Result<S3Settings, PlaceError>,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        self.open(env, s3, 0)
    }

    fn open(
        &self,
        env: &Env,
        s3: impl FnOnce() -> Result<S3Settings, PlaceError>,
        s3_retries: u32,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        let refused = |source| PlaceError::Refused { place: self.clone(), source };
        let (store, retries): (Arc<dyn ObjectStore>, u32) = match self {
            Self::Directory(path) => {
                let store = LocalFileSystem::new_with_prefix(path).map_err(|e| refused(e.into()))?;
                (Arc::new(store.with_fsync(true).with_automatic_cleanup(true)), 0)
            }
            Self::S3 { bucket, prefix } => {
                let store = s3_store(env, bucket, &s3()?.checked()?).map_err(refused)?;
                (Arc::new(PrefixStore::new(store, prefix.as_str())), s3_retries)
            }
        };
        Ok(Arc::new(Remote::new(store, env.clone(), retries)))
    }
}

fn s3_store(
    env: &Env,
    bucket: &str,
    settings: &S3Settings,
) -> Result<impl ObjectStore, Box<dyn std::error::Error + Send + Sync>> {
    let is_plain = settings.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    let mut builder = AmazonS3Builder::new()
        .with_http_connector(Connector::new(env.clone(), !is_plain)?)
        .with_bucket_name(bucket)
        .with_region(&settings.region)
        .with_access_key_id(&settings.access_key)
        .with_secret_access_key(&settings.secret_key)
        .with_retry(RetryConfig { max_retries: 3, ..RetryConfig::default() })
        .with_allow_http(is_plain);
    if let Some(token) = &settings.session_token {
        builder = builder.with_token(token);
    }
    if let Some(endpoint) = &settings.endpoint {
        builder = builder.with_endpoint(endpoint.trim_end_matches('/'));
    }
    Ok(builder.build()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_read_as_users_write_them() {
        let s3 = |bucket: &str, prefix: &str| Place::S3 { bucket: bucket.into(), prefix: prefix.into() };
        assert_eq!("s3://b/p/q/".parse::<Place>().unwrap(), s3("b", "p/q"));
        assert_eq!("s3://b".parse::<Place>().unwrap(), s3("b", ""));
        assert_eq!("/mnt/nas".parse::<Place>().unwrap(), Place::Directory("/mnt/nas".into()));
        assert!(matches!("s3:///p".parse::<Place>(), Err(PlaceError::Bucket)));
        assert!(matches!("s3://my bucket/p".parse::<Place>(), Err(PlaceError::Bucket)));
        assert!(matches!("gs://b/p".parse::<Place>(), Err(PlaceError::Scheme(_))));
        assert_eq!(s3("b", "p").to_string(), "s3://b/p");
    }

    #[test]
    fn credentials_come_from_the_environment_and_from_nowhere_else() {
        let variables = |name: &str| match name {
            "AWS_ACCESS_KEY_ID" => Some("id".to_owned()),
            "AWS_SECRET_ACCESS_KEY" => Some("hidden\r".to_owned()),
            "AWS_ENDPOINT_URL" => Some("http://127.0.0.1:1".to_owned()),
            "AWS_REGION" => Some(String::new()),
            _ => None,
        };
        let settings = S3Settings::from_variables(variables).unwrap();
        assert_eq!((settings.region.as_str(), settings.endpoint.as_deref()), ("us-east-1", Some("http://127.0.0.1:1")));
        assert!(!format!("{settings:?}").contains("hidden"));
        assert_eq!(settings.secret_key, "hidden");
        assert!(matches!(S3Settings::from_variables(|_| None), Err(PlaceError::Variable("AWS_ACCESS_KEY_ID"))));
        let odd = S3Settings::from_variables(|_| Some("http://a b".to_owned()));
        assert!(matches!(odd, Err(PlaceError::Character(_))));
        for address in ["127.0.0.1:9000", "localhost", "ftp://host", "https://"] {
            let settings = S3Settings { endpoint: Some(address.to_owned()), ..settings.clone() };
            assert!(matches!(settings.checked(), Err(PlaceError::Endpoint(_))), "{address}");
        }
    }
}
