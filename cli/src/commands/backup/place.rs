//! Opens the repository that a command line names, and says what to do when something is wrong with it.

use crate::commands::{Failure, refused};
use clap::Args;
use std::path::PathBuf;
use std::sync::Arc;
use xsan_api::kind_name;
use xsan_backup::{Error, Objects, Place, PlaceError, Repository, S3Settings, UserKey};
use xsan_env::{input, os, quote};
use xsan_types::ErrorKind;

/// Any file can serve as a key, so this is larger than the limit for other small files.
const KEY_FILE_BYTES_MAX: u64 = 64 << 20;

/// A location as an argument of a suggested command.
pub(super) fn quoted(place: &Place) -> String {
    quote::shell(place.to_string())
}

/// Of a command line. A directory always has the same name, wherever the command is given.
pub(super) fn place(text: &str) -> Result<Place, String> {
    let place = text.parse::<Place>().map_err(|error| error.to_string())?;
    let Place::Directory(path) = place else { return Ok(place) };
    let path = std::path::absolute(path).map_err(|error| error.to_string())?;
    // Without a slash at its end.
    Ok(Place::Directory(path.components().collect()))
}

#[derive(Debug, Args)]
pub(super) struct KeyArgs {
    /// File with the encryption key. The first backup determines whether a repository is encrypted. Without the key,
    /// encrypted backups cannot be restored.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// A place where a repository is, or may be made.
pub(super) struct Store {
    objects: Arc<dyn Objects>,
    key: Option<UserKey>,
}

impl Store {
    pub fn at(place: &Place, key: &KeyArgs) -> Result<Self, Failure> {
        let key = key.key_file.as_ref().map(read_key).transpose()?;
        let variable = |name: &str| std::env::var(name).ok();
        let objects = place.objects(&os::OsRuntime::current(), || S3Settings::from_variables(variable));
        Ok(Self { objects: objects.map_err(|error| failure(place, &error.into()))?, key })
    }

    pub async fn open(&self) -> Result<Repository, Error> {
        Repository::open(os::OsRuntime::current(), Arc::clone(&self.objects), self.key.clone()).await
    }

    pub async fn create(&self) -> Result<Repository, Error> {
        Repository::create(os::OsRuntime::current(), Arc::clone(&self.objects), self.key.clone()).await
    }
}

/// The repository at a place, which must be there.
pub(super) async fn open(place: &Place, key: &KeyArgs) -> Result<Repository, Failure> {
    Store::at(place, key)?.open().await.map_err(|error| failure(place, &error))
}

fn read_key(path: &PathBuf) -> Result<UserKey, Failure> {
    let shown = path.display();
    let bytes = input::read(path, KEY_FILE_BYTES_MAX).map_err(|error| {
        let kind = kind_name(xsan_env::error::kind(&error));
        refused(kind, format!("key file {shown}: {error}"), "check the path of the key file")
    })?;
    let next = format!("create a key: head -c 32 /dev/urandom | base64 > {}", quote::shell(path));
    UserKey::new(&bytes).ok_or_else(|| Failure::Usage(format!("key file {shown} is empty"), Some(next)))
}

/// What went wrong with the backups at a place, and what to type.
pub(super) fn failure(place: &Place, error: &Error) -> Failure {
    let text = match error {
        Error::Place(_) => error.to_string(),
        _ => format!("{place}: {error}"),
    };
    refused(kind_name(error.kind()), text, &next_step(place, error))
}

fn next_step(place: &Place, error: &Error) -> String {
    match error {
        Error::Place(PlaceError::Variable(name)) => format!("export {name}=…"),
        Error::Place(PlaceError::Endpoint(_)) => "export AWS_ENDPOINT_URL=https://HOST:PORT".into(),
        Error::Place(PlaceError::Refused { place: Place::Directory(path), .. }) => {
            format!("mount the directory, or create it: mkdir -p {}", quote::shell(path))
        }
        Error::NoRepository => {
            "check the location and that it is mounted; `xsan backup create VOLUME --to PLACE` creates a repository"
                .into()
        }
        Error::KeyNeeded => "specify the key with --key-file FILE".into(),
        Error::KeyWrong => {
            "specify the key file that was used for the first backup; the backups cannot be read without it".into()
        }
        Error::KeyUnused => "omit --key-file, or choose another location for encrypted backups".into(),
        Error::Unknown(_) => format!("list the backups with `xsan backup list {}`", quoted(place)),
        Error::Damaged { .. } => {
            format!("`xsan backup verify {} --full` shows which backups are affected", quoted(place))
        }
        Error::Source(_) | Error::Target(_) => "check the cluster with `xsan health`".into(),
        Error::GivenUp(_) => "run the command again".into(),
        _ => match error.kind() {
            ErrorKind::NoSpace => "free some space in the repository and run the command again".into(),
            ErrorKind::Unavailable | ErrorKind::Closed => {
                "run the command again when the repository is reachable".into()
            }
            ErrorKind::Invalid if matches!(error, Error::Store(_)) => not_allowed(place),
            _ => String::new(),
        },
    }
}

/// The store has refused who asks, or what it was asked for.
fn not_allowed(place: &Place) -> String {
    match place {
        Place::Directory(path) => {
            format!("give this user read and write access; check with: ls -ld {}", quote::shell(path))
        }
        Place::S3 { bucket, .. } => format!(
            "check that bucket {bucket} exists, and that AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and \
             AWS_ENDPOINT_URL allow listing, reading, writing and deleting its objects"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_name() {
        let here = std::env::current_dir().unwrap();
        assert_eq!(place("nas/"), Ok(Place::Directory(here.join("nas"))));
        assert_eq!(place("/mnt/nas//x/"), place("/mnt/nas/x"));
        assert!(place("gs://bucket").is_err());
    }
}
