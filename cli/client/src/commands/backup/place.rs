//! Opens the repository that a command line names.

use crate::commands::repository::named;
use crate::commands::{Failure, output};
use clap::Args;
use std::path::{Path, PathBuf};
use xsan_api::Name;
use xsan_api::client::Client;
use xsan_backup_client::{Catalog, Location, Place, Store, parse_place, read_key};
use xsan_env::os;

// A command that has `--from` or `--to` for the place says so with `mut_arg`.
#[derive(Debug, Args)]
pub(super) struct Repository {
    /// The repository: its name, `s3://BUCKET/PREFIX` or a directory.
    #[arg(value_parser = |text: &str| parse_place(text).map(|_| text.to_owned()))]
    pub(super) place: String,
    /// File with the encryption key. The first backup determines whether a repository is encrypted. Without the key,
    /// encrypted backups cannot be restored.
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
}

impl Repository {
    pub(super) fn place(&self) -> Result<Place, Failure> {
        parse_place(&self.place).map_err(|error| Failure::usage(error, ""))
    }

    /// Replaces the name of a repository with its location, and with its key file unless one was specified, and connects.
    pub(super) async fn locate(&mut self, client: Option<&Client>) -> Result<Location, Failure> {
        if let Some(client) = client
            && let Some((place, key_file)) = named(client, &self.place).await?
        {
            (self.place, self.key_file) = (place, self.key_file.take().or(key_file.map(PathBuf::from)));
        } else if client.is_none() && self.place.parse::<Name>().is_ok() && !Path::new(&self.place).is_dir() {
            output::remark("note: no cluster was found, so the name of a repository cannot be looked up");
        }
        let (env, key_file) = (os::OsRuntime::current(), self.key_file.as_deref());
        Ok(Location::connect(env, self.place()?, key_file.map(read_key).transpose()?).await?.with_key_file(key_file))
    }

    /// Opens it, and lists its backups.
    pub(super) async fn read(&mut self, client: Option<&Client>) -> Result<(Store, Catalog), Failure> {
        let store = self.locate(client).await?.open().await?;
        let catalog = Catalog::read(&store).await?;
        Ok((store, catalog))
    }
}
