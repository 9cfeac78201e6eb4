//! Opens the repository that a command line names.

use crate::commands::repository::named;
use crate::commands::{Failure, output};
use clap::Args;
use std::path::{Path, PathBuf};
use xsan_api::Name;
use xsan_api::client::Client;
use xsan_backup_client::{Catalog, Location, Place, Store, parse_place, read_key};
use xsan_env::os;

#[derive(Debug, Args)]
pub(super) struct KeyArgs {
    /// File with the encryption key. The first backup determines whether a repository is encrypted. Without the key,
    /// encrypted backups cannot be restored.
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
}

/// A location, or the name of a repository until it is [resolved](resolve).
#[derive(Clone, Debug)]
pub(super) struct PlaceArg {
    text: String,
    place: Place,
}

impl std::str::FromStr for PlaceArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self { text: text.to_owned(), place: parse_place(text)? })
    }
}

impl std::ops::Deref for PlaceArg {
    type Target = Place;

    fn deref(&self) -> &Place {
        &self.place
    }
}

impl std::fmt::Display for PlaceArg {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.place.fmt(out)
    }
}

/// Replaces the name of a repository with its location, and with its key file unless one was specified.
pub(super) async fn resolve(client: Option<&Client>, place: &mut PlaceArg, key: &mut KeyArgs) -> Result<(), Failure> {
    let Some(client) = client else {
        if place.text.parse::<Name>().is_ok() && !Path::new(&place.text).is_dir() {
            output::remark("note: no cluster was found, so the name of a repository cannot be looked up");
        }
        return Ok(());
    };
    if let Some((location, key_file)) = named(client, &place.text).await? {
        *place = location.parse().map_err(|error| Failure::Usage(error, None))?;
        key.key_file = key.key_file.take().or(key_file.map(PathBuf::from));
    }
    Ok(())
}

pub(super) async fn locate(place: &Place, key: &KeyArgs) -> Result<Location, Failure> {
    let secret = key.key_file.as_deref().map(read_key).transpose()?;
    Ok(Location::connect(os::OsRuntime::current(), place.clone(), secret).await?.with_key_file(key.key_file.as_deref()))
}

/// Opens a repository and lists its backups.
pub(super) async fn read(place: &Place, key: &KeyArgs) -> Result<(Store, Catalog), Failure> {
    let store = locate(place, key).await?.open().await?;
    let catalog = Catalog::read(&store).await?;
    Ok((store, catalog))
}
