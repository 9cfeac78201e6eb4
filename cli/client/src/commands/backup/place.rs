//! Opens the repository that a command line names.

use crate::commands::{Failure, output};
use clap::Args;
use std::path::{Path, PathBuf};
use xsan_api::client::{Client, ClientError};
use xsan_api::{Name, RepositoryInfo, route};
use xsan_backup_client::{Catalog, Location, Place, Store, parse_place, read_key};
use xsan_env::os;

#[derive(Debug, Args)]
pub(super) struct KeyArgs {
    /// File with the encryption key. The first backup determines whether a repository is encrypted. Without the key,
    /// encrypted backups cannot be restored.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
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

/// The location and the key file of the repository with the name `text`, if the cluster has one.
pub(in crate::commands) async fn named(
    client: &Client,
    text: &str,
) -> Result<Option<(String, Option<String>)>, Failure> {
    if text.parse::<Name>().is_err() {
        return Ok(None);
    }
    let found: RepositoryInfo = match client.get(&route!("/v1/repositories/{}", text)).await {
        Ok(found) => found,
        // An older release has no named repositories, and refuses the route.
        Err(ClientError::Refused(error)) if matches!(error.kind.as_str(), "not_found" | "invalid") => {
            if !Path::new(text).is_dir() {
                output::remark(&format!(
                    "note: no repository is named {text} (see `xsan backup repository list`), so it is taken as a directory"
                ));
            }
            return Ok(None);
        }
        // Backups must be usable without their cluster.
        Err(_) if Path::new(text).is_dir() => return Ok(None),
        Err(error) => {
            return Err(Failure::from(error).and("to use a repository without its cluster, specify its location"));
        }
    };
    let Some(place) = found.place else {
        let message = format!("a tenant cannot open repository {text} directly");
        return Err(Failure::Usage(message, Some("use `xsan job backup` and `xsan job restore`".to_owned())));
    };
    let has_files = std::fs::read_dir(text).is_ok_and(|mut entries| entries.next().is_some());
    if has_files && std::fs::canonicalize(text).ok() != std::fs::canonicalize(&place).ok() {
        let message = format!("{text} is both a directory here and the name of the repository at {place}");
        return Err(Failure::Usage(message, Some(format!("specify ./{text} or {place}"))));
    }
    Ok(Some((place, found.key_file)))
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
