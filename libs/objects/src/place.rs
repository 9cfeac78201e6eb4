//! The location of a store, as users write it, and how it is opened.

use crate::Objects;
use crate::lazy::Lazy;
use crate::os::{Directory, Threads};
use crate::progress::STALLED_AFTER;
use crate::remote::said;
use crate::s3::{self, Settings, Variables};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use xsan_env::{Env, quote};
use xsan_types::ErrorKind;

/// How long a store tries before it reports a failure.
#[derive(Clone, Copy)]
pub(crate) struct Patience {
    /// Retries of an S3 request.
    pub retries: u32,
    /// The time that an operation on a directory may make no progress.
    pub directory: Duration,
}

impl Patience {
    /// Outlasts the restart of a server, and the flush of a slow disk.
    pub const LONG: Self = Self { retries: 6, directory: Duration::from_secs(600) };
    /// For callers that retry by themselves.
    pub const SHORT: Self = Self { retries: 0, directory: STALLED_AFTER };
}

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
pub enum PlaceError {
    /// Another scheme than `s3://`.
    #[error("{0:?} is neither s3://BUCKET/PREFIX nor a directory; a network share must be mounted first")]
    Scheme(String),
    /// No bucket behind `s3://`.
    #[error("s3:// must be followed by a bucket name that consists of letters, digits, dots and hyphens")]
    Bucket,
    /// A variable that S3 needs is not set.
    #[error("{0} is not set: S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or an AWS profile with credentials")]
    Variable(&'static str),
    /// A variable has a value that cannot be right.
    #[error("{0} contains a space or another invalid character")]
    Character(&'static str),
    /// The address of the server is none.
    #[error("{0:?} is not a valid S3 endpoint: it must begin with http:// or https://")]
    Endpoint(String),
    /// A setting of S3, or a file that it names, is invalid or not supported.
    #[error("{problem}")]
    Setting {
        /// What is wrong.
        problem: String,
        /// What to do.
        advice: String,
    },
    /// The directory, or a file with settings, does not respond.
    #[error("{0}: the file system did not respond for {seconds} s", seconds = STALLED_AFTER.as_secs())]
    Stalled(Place),
    /// The store's library refused the settings, or the directory does not exist.
    #[error("{place}: {}", said(&**source))]
    Refused {
        /// The place.
        place: Place,
        /// Why.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl PlaceError {
    /// What the caller can do about it.
    pub fn kind(&self) -> ErrorKind {
        if matches!(self, Self::Stalled(_)) { ErrorKind::Unavailable } else { ErrorKind::Invalid }
    }

    /// What the user can do about it, unless the message says so.
    pub fn advice(&self) -> Option<String> {
        Some(match self {
            Self::Variable(name) => format!("export {name}=…"),
            Self::Endpoint(_) => "export AWS_ENDPOINT_URL=https://HOST:PORT".into(),
            Self::Setting { advice, .. } => advice.clone(),
            Self::Stalled(_) => "check the server of the mounted file system, and try again".into(),
            Self::Refused { place: Place::Directory(path), .. } => {
                format!(
                    "mount or restore the directory; only if it has never existed, create it: mkdir -p {}",
                    quote::shell(path)
                )
            }
            _ => return None,
        })
    }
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
        // `s3:bucket/prefix` and `host:/export` are not meant as relative paths.
        let is_remote = text.split_once(':').is_some_and(|(host, rest)| {
            host.eq_ignore_ascii_case("s3") || (!host.contains('/') && rest.starts_with('/'))
        });
        if text.is_empty() || text.contains("://") || is_remote {
            return Err(PlaceError::Scheme(text.to_owned()));
        }
        Ok(Self::Directory(text.into()))
    }
}

impl Place {
    /// Opens the store, with the environment and the AWS profile of this process. It sends no request to S3, and never blocks
    /// the caller's thread. Requests are retried for some minutes.
    ///
    /// # Errors
    /// The directory does not exist or does not respond, or the settings of S3 are wrong or missing.
    pub async fn open(&self, env: &Env) -> Result<Arc<dyn Objects>, PlaceError> {
        self.open_as(env, None, Patience::LONG).await
    }

    /// Like [`Place::open`], with `variables` in place of the environment.
    ///
    /// # Errors
    /// As [`Place::open`].
    pub async fn open_with(
        &self,
        env: &Env,
        variables: BTreeMap<String, String>,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        self.open_as(env, Some(Variables(variables)), Patience::LONG).await
    }

    /// A store that is opened on first use, and does not retry requests. For callers that must report a failure soon.
    pub fn open_lazily(&self, env: &Env) -> Arc<dyn Objects> {
        Arc::new(Lazy::new(env, self))
    }

    pub(crate) async fn open_as(
        &self,
        env: &Env,
        variables: Option<Variables>,
        patience: Patience,
    ) -> Result<Arc<dyn Objects>, PlaceError> {
        match self.clone() {
            Self::Directory(path) => {
                let directory = Directory::new(env, &path, patience.directory);
                directory.check().await.map_err(|error| self.refused(error))?;
                Ok(Arc::new(directory))
            }
            Self::S3 { bucket, prefix } => {
                let own_env = env.clone();
                let open = move |_: &dyn Fn()| {
                    let settings = Settings::load(variables.unwrap_or_else(Variables::of_process))?;
                    s3::open(&own_env, &bucket, &prefix, settings, patience.retries)
                };
                let opened = Threads::of_settings().run(env, STALLED_AFTER, open).await;
                Ok(Arc::new(opened.map_err(|error| self.refused(error))??))
            }
        }
    }

    pub(crate) fn refused(&self, error: io::Error) -> PlaceError {
        match error.kind() {
            io::ErrorKind::TimedOut => PlaceError::Stalled(self.clone()),
            _ => PlaceError::Refused { place: self.clone(), source: error.into() },
        }
    }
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
        for text in ["gs://b/p", "s3:b/p", "S3:/b", "nas:/export"] {
            assert!(matches!(text.parse::<Place>(), Err(PlaceError::Scheme(_))), "{text}");
        }
        assert_eq!(s3("b", "p").to_string(), "s3://b/p");
    }
}
