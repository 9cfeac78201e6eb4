//! Opens the repository that a command line names.

use crate::commands::Failure;
use clap::Args;
use std::path::PathBuf;
use xsan_backup_client::{Catalog, Location, Place, Store, read_key};
use xsan_env::os;

#[derive(Debug, Args)]
pub(super) struct KeyArgs {
    /// File with the encryption key. The first backup determines whether a repository is encrypted. Without the key,
    /// encrypted backups cannot be restored.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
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
