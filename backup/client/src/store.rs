//! Opens a repository, and adds advice to its errors.

use crate::{Commands, Error, error};
use jiff::Timestamp;
use std::path::Path;
use std::sync::Arc;
use xsan_api::text::time_of;
use xsan_backup::Error as RepositoryError;
use xsan_backup::{List, Objects, Place, Repository, UserKey};
use xsan_env::{Env, input, quote};
use xsan_types::ErrorKind;

/// Any file can serve as a key, so this is larger than the limit for other small files.
const KEY_FILE_BYTES_MAX: u64 = 64 << 20;
const CREATE_KEY: &str = "create a key: head -c 32 /dev/urandom | base64 >";
const LOCK_PERMISSIONS: &str = "give the credentials s3:ListBucketVersions, s3:GetObjectVersion, s3:GetObjectRetention and \
                                s3:PutObjectRetention, and run the command again";
/// Follows the prefix of a bucket, and precedes a time.
const AS_OF: &str = "?as-of=";

/// Parses a location. A directory becomes absolute, so that it has the same name wherever the command runs.
pub fn parse_place(text: &str) -> Result<Place, String> {
    if let Some((location, time)) = text.split_once(AS_OF) {
        let Place::S3 { bucket, prefix } = parse_place(location)? else {
            return Err("only a bucket with versioning can be read as of an earlier time".into());
        };
        let time = parse_time(time).ok_or("as-of needs a time with a zone, such as 2026-01-31T23:59:00Z")?;
        return Ok(with_time(bucket, &prefix, time));
    }
    let place = text.parse::<Place>().map_err(|error| error.to_string())?;
    let Place::Directory(path) = place else { return Ok(place) };
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    // This removes a trailing slash.
    Ok(Place::Directory(path.components().collect()))
}

/// Milliseconds since 1970.
fn parse_time(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

/// The time stays a part of the prefix until [`Location::connect`], so that messages and named repositories keep it.
fn with_time(bucket: String, prefix: &str, millis: u64) -> Place {
    let time =
        i64::try_from(millis).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok()).unwrap_or_default();
    Place::S3 { bucket, prefix: format!("{prefix}{AS_OF}{time:.0}") }
}

/// A place without its time, and that time, if it has one.
pub(crate) fn split_time(place: &Place) -> Option<(Place, u64)> {
    let Place::S3 { bucket, prefix } = place else { return None };
    let (prefix, time) = prefix.split_once(AS_OF)?;
    Some((Place::S3 { bucket: bucket.clone(), prefix: prefix.to_owned() }, parse_time(time)?))
}

/// Reads a key file. This call blocks.
pub fn read_key(path: &Path) -> Result<UserKey, Error> {
    let shown = path.display();
    let bytes = input::read(path, KEY_FILE_BYTES_MAX).map_err(|cause| {
        error(xsan_env::error::kind(&cause), format!("key file {shown}: {cause}"), "check the path of the key file")
    })?;
    let next = format!("{CREATE_KEY} {}", quote::shell(path));
    UserKey::new(&bytes).ok_or_else(|| error(ErrorKind::Invalid, format!("key file {shown} is empty"), &next))
}

/// A place that has a repository, or where one can be created.
pub struct Location {
    env: Env,
    pub(crate) place: Place,
    /// The objects at the place.
    pub objects: Arc<dyn Objects>,
    key: Option<UserKey>,
    commands: Commands,
}

/// An open repository.
#[derive(Clone)]
pub struct Store {
    /// Where it is.
    pub place: Place,
    /// Its operations. [`Store::error`] converts their errors.
    pub repository: Repository,
    /// The commands that messages about it suggest.
    pub commands: Commands,
    /// Runs what hashes and decrypts.
    pub env: Env,
}

impl Location {
    /// Prepares access to a place. Credentials come from the environment.
    pub async fn connect(env: Env, place: Place, key: Option<UserKey>) -> Result<Self, Error> {
        let commands = Commands::new(&place, None);
        let (plain, time) = split_time(&place).unzip();
        let opened = plain.as_ref().unwrap_or(&place).open(&env).await;
        let mut objects = opened.map_err(|cause| describe(&place, &commands, &cause.into()))?;
        if let Some((versions, time)) = objects.versions().zip(time) {
            objects = xsan_backup::as_of(versions, time);
        }
        Ok(Self::with_objects(env, place, objects, key))
    }

    /// A place whose objects the caller provides.
    #[must_use]
    pub fn with_objects(env: Env, place: Place, objects: Arc<dyn Objects>, key: Option<UserKey>) -> Self {
        Self { commands: Commands::new(&place, None), env, place, objects, key }
    }

    /// Sets the path that the key was read from, for the commands that messages suggest.
    #[must_use]
    pub fn with_key_file(self, path: Option<&Path>) -> Self {
        Self { commands: Commands::new(&self.place, path), ..self }
    }

    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Opens the repository, which must exist.
    pub async fn open(&self) -> Result<Store, Error> {
        self.store(Repository::open(self.env.clone(), Arc::clone(&self.objects), self.key.clone()).await).await
    }

    /// Fails if the repository is hidden by delete markers, and says how to read it.
    pub async fn check_not_deleted(&self) -> Result<(), Error> {
        let Place::S3 { bucket, prefix } = &self.place else { return Ok(()) };
        let Ok(Some(at)) = xsan_backup::deleted_at(&*self.objects).await else { return Ok(()) };
        let text =
            format!("{}: the repository was deleted at {}, but the bucket has older versions", self.place, time_of(at));
        let list = self.commands.at(&with_time(bucket.clone(), prefix, at.saturating_sub(1000))).list();
        let next = format!(
            "read it as of a time before the deletion began, for example with `{list}`; send new backups to another prefix"
        );
        Err(error(ErrorKind::NotFound, text, &next))
    }

    /// Fails unless the place is a bucket with Object Lock.
    pub async fn check_can_lock(&self) -> Result<(), Error> {
        let versions = xsan_backup::lockable(&*self.objects).await;
        versions.map(drop).map_err(|cause| describe(&self.place, &self.commands, &cause))
    }

    /// Opens the repository if it exists.
    pub async fn find(&self) -> Result<Option<Store>, Error> {
        match Repository::open(self.env.clone(), Arc::clone(&self.objects), self.key.clone()).await {
            Err(RepositoryError::NoRepository) => Ok(None),
            opened => self.store(opened).await.map(Some),
        }
    }

    /// Creates the repository, or opens it if it exists.
    pub async fn create(&self) -> Result<Store, Error> {
        if self.key.as_ref().is_some_and(UserKey::is_blank) {
            let blank = || error(ErrorKind::Invalid, "the key file contains no text", &format!("{CREATE_KEY} FILE"));
            return self.find().await?.ok_or_else(blank);
        }
        self.store(Repository::create(self.env.clone(), Arc::clone(&self.objects), self.key.clone()).await).await
    }

    async fn store(&self, opened: Result<Repository, RepositoryError>) -> Result<Store, Error> {
        if matches!(opened, Err(RepositoryError::NoRepository | RepositoryError::HeadMissing)) {
            self.check_not_deleted().await?;
        }
        let repository = opened.map_err(|cause| describe(&self.place, &self.commands, &cause))?;
        Ok(Store { place: self.place.clone(), repository, commands: self.commands.clone(), env: self.env.clone() })
    }
}

impl Store {
    /// The commands that also read deleted and replaced objects, if this is a bucket whose repository locks them.
    pub async fn with_locked_versions(&self) -> Option<Commands> {
        let Place::S3 { bucket, prefix } = &self.place else { return None };
        self.repository.lock_settings().await.ok()?.policy?;
        Some(self.commands.at(&with_time(bucket.clone(), prefix, self.env.wall_millis())))
    }

    /// Whether it is read as of an earlier time.
    pub fn is_read_only(&self) -> bool {
        split_time(&self.place).is_some()
    }

    /// All backups of volumes.
    pub async fn list(&self) -> Result<List, Error> {
        self.repository.list().await.map_err(|cause| self.error(&cause))
    }

    /// Adds the location and advice to an error of the repository.
    pub fn error(&self, cause: &RepositoryError) -> Error {
        describe(&self.place, &self.commands, cause)
    }
}

fn describe(place: &Place, commands: &Commands, cause: &RepositoryError) -> Error {
    let text = match cause {
        RepositoryError::Place(_) => cause.to_string(),
        _ => format!("{place}: {cause}"),
    };
    error(cause.kind(), text, &next_step(place, commands, cause))
}

fn next_step(place: &Place, commands: &Commands, cause: &RepositoryError) -> String {
    use RepositoryError as E;
    match cause {
        E::Place(cause) => cause.advice().unwrap_or_default(),
        E::NoRepository | E::HeadMissing if split_time(place).is_some() => {
            "check the location, and choose a time after a backup ended and before the deletion began".into()
        }
        E::Store(_) | E::NoObjectLock(_) if split_time(place).is_some() && cause.kind() == ErrorKind::Invalid => {
            "as-of only reads, and needs a bucket with versioning and the permissions s3:ListBucketVersions and s3:GetObjectVersion".into()
        }
        E::NotLocked(_, cause) => match &**cause {
            E::Store(cause) if cause.kind == ErrorKind::Invalid => LOCK_PERMISSIONS.into(),
            cause => next_step(place, commands, cause),
        },
        E::NoObjectLock(_) => {
            "use an S3 bucket with Object Lock enabled, and credentials with s3:GetBucketObjectLockConfiguration".into()
        }
        E::LockNotEnforced => "upgrade the server, or use one that enforces Object Lock".into(),
        E::LockUnconfirmed(_) => LOCK_PERMISSIONS.into(),
        E::NoLockPolicy | E::LockPolicyUnreadable => format!("set it with `{} --period DURATION`", commands.lock()),
        E::ClocksDiffer => "correct the clock that is wrong, and run the command again".into(),
        E::NoRepository => {
            format!("check the location and that it is mounted; `{}` creates a repository", commands.create("VOLUME"))
        }
        E::HeadMissing => {
            "put that object back, for example by completing the copy of the repository; for new backups, choose an empty location"
                .into()
        }
        E::Store(cause) if cause.is_bad_listing() => {
            "check that the endpoint is an S3 server that supports ListObjectsV2, and that no proxy alters its responses".into()
        }
        E::KeyNeeded => "specify the key with --key-file FILE".into(),
        E::KeyWrong => {
            "specify the key file that was used for the first backup; the backups cannot be read without it".into()
        }
        E::KeyUnused => {
            "for encrypted backups, choose another, empty location; the existing backups can be read without a key"
                .into()
        }
        E::Unknown(_) => format!("list the backups with `{}`", commands.list()),
        E::Damaged { .. } | E::NeedsMissing => format!("`{}` shows which backups are affected", commands.verify()),
        E::Source(_) | E::Target(_) => "check the cluster with `xsan health`".into(),
        E::GivenUp(_) | E::KeptMissing(_) => "run the command again".into(),
        _ if cause.is_archived() => {
            "retrieve the repository's objects from the archive, and exclude them from the bucket's lifecycle rule"
                .into()
        }
        _ => match cause.kind() {
            ErrorKind::NoSpace => "free some space in the repository and run the command again".into(),
            ErrorKind::Unavailable | ErrorKind::Closed => {
                "run the command again when the repository is reachable".into()
            }
            ErrorKind::Invalid if matches!(cause, E::Store(_)) => not_allowed(place),
            _ => String::new(),
        },
    }
}

/// The advice for a request that the store has refused.
fn not_allowed(place: &Place) -> String {
    match place {
        Place::Directory(path) => {
            format!("give this user read and write access; check with: ls -ld {}", quote::shell(path))
        }
        Place::S3 { bucket, .. } => format!(
            "check that bucket {bucket} exists, and that the endpoint, region and credentials allow listing, reading, \
             writing and deleting its objects"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_name() {
        let here = std::env::current_dir().unwrap();
        assert_eq!(parse_place("nas/"), Ok(Place::Directory(here.join("nas"))));
        assert_eq!(parse_place("/mnt/nas//x/"), parse_place("/mnt/nas/x"));
        assert!(parse_place("gs://bucket").is_err());
    }
}
